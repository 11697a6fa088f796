"""Application code that ends the worker's transaction, or writes outside it through its session, fails the job."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import pytest
from psycopg.sql import SQL
from sqlalchemy import Engine, NullPool, create_engine, insert, select, text
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.queues import MakeQueue, count_rows, create_probe_table
from tests.support.session_actions import WRITES, connect, run_actions, sql
from tests.support.sync_async import MakeHarness
from tests.support.transaction_cases import Action, Note, divide_by_zero, in_savepoint, raising, swallowing

pytestmark = pytest.mark.extended


INSERT = "INSERT INTO probe (n) VALUES (1)"
MISUSED = "TransactionMisused"
all_drivers = pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg_async", "asyncpg"])


def raw_sql(statement: str) -> Action:
    return lambda session: session.connection().connection.cursor().execute(statement)


def raw_commit(session: Session) -> None:
    session.connection().connection.commit()


def steps(*actions: Action) -> Action:
    return lambda session: [action(session) for action in actions]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_transaction_ended_by_sql_is_reported(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    create_probe_table(engine)
    endings = ("COMMIT", "rollback", " /* comment */ end", "ABORT WORK", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN")
    rejected = {"prepare": steps(sql(INSERT), swallowing(sql("PREPARE TRANSACTION 'x'")))}
    for ending in endings:
        rejected[f"{ending} first"] = sql(ending)
        rejected[f"{ending} last"] = steps(sql(INSERT), sql(ending))
        rejected[f"{ending}, write"] = steps(sql(ending), swallowing(sql(INSERT)))
        rejected[f"{ending}, raise"] = steps(sql(ending), raising(brooq.RetryLater("1s")))
        rejected[f"{ending}, chain"] = steps(sql(ending), lambda _: brooq.current_claim().chain(brooq.Job("u")))
    allowed = {
        "savepoint": steps(sql("SAVEPOINT a"), sql(INSERT), sql("ROLLBACK TO a")),
        "isolation": sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"),
        "nothing": steps(),
    }

    results = run_actions(engine, make_queue, driver, rejected | allowed)

    assert results == dict.fromkeys(rejected, MISUSED) | dict.fromkeys(allowed, "done")


@all_drivers
def test_commit_on_the_driver_is_reported_without_the_mark(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    create_probe_table(engine)

    def commit_behind_the_session(session: Session) -> None:
        result: Any = session.execute(text(INSERT))
        result.connection.connection.commit()

    actions = {"return": commit_behind_the_session, "raise": steps(commit_behind_the_session, raising(KeyError()))}

    assert run_actions(engine, make_queue, driver, actions) == dict.fromkeys(actions, MISUSED)


def test_handler_can_execute_sql_composed_by_the_driver(engine: Engine, make_queue: MakeQueue) -> None:
    statement: Any = SQL("SELECT {}").format(1)
    actions: dict[str, Action] = {"composed": lambda session: session.connection().exec_driver_sql(statement)}

    assert run_actions(engine, make_queue, "psycopg", actions) == {"composed": "done"}


def test_commit_is_refused_on_every_route(engine: Engine, make_queue: MakeQueue) -> None:
    create_probe_table(engine)
    endings: dict[str, Action] = {
        "class": Session.commit,
        "connection, as in a mapper event": lambda s: cast("Any", s.execute(text(INSERT))).connection.commit(),
        "transaction": lambda session: cast("Any", session.get_transaction()).commit(),
        "savepoint": steps(Session.begin_nested, lambda session: cast("Any", session.get_transaction()).commit()),
        "rollback": steps(
            lambda session: cast("Any", session.get_transaction()).rollback(), sql(INSERT), Session.commit
        ),
    }
    actions = {name: steps(sql(INSERT), swallowing(ending)) for name, ending in endings.items()}

    assert run_actions(engine, make_queue, "psycopg", actions) == dict.fromkeys(actions, MISUSED)
    assert count_rows(engine) == 0


def test_ended_transaction_is_reported_without_client_checks(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.db.connection.CLIENT_CHECK_INTERVAL", -1)  # rejected, as on Windows
    actions = {
        "ended": sql("COMMIT AND CHAIN"),
        "ended, progress": steps(sql("COMMIT AND CHAIN"), lambda _: brooq.current_claim().progress(1)),
        "intact": sql("SELECT 1"),
        "intact, progress": steps(sql("SELECT 1"), lambda _: brooq.current_claim().progress(1)),
    }

    assert list(run_actions(engine, make_queue, "psycopg", actions).values()) == [MISUSED, MISUSED, "done", "done"]


@all_drivers
def test_transaction_ended_through_driver_is_reported(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    create_probe_table(engine)
    rejected = {
        "commit": steps(sql(INSERT), raw_commit),
        "rollback": steps(sql(INSERT), lambda session: session.connection().connection.rollback()),
        "commit, write": steps(sql(INSERT), raw_commit, sql(INSERT)),
        "commit, raise": steps(sql(INSERT), raw_commit, raising(brooq.RetryLater("1s"))),
        "driver only": steps(raw_sql(INSERT), raw_commit),
        "new transaction": steps(sql(INSERT), raw_sql("ROLLBACK AND CHAIN")),
    }
    others = {
        "write": steps(raw_sql(INSERT), sql("SET LOCAL timezone = 'Asia/Tokyo'"), in_savepoint(divide_by_zero)),
        "raise": steps(raw_sql(INSERT), swallowing(divide_by_zero), raising(KeyError())),
    }

    results = run_actions(engine, make_queue, driver, rejected | others)

    assert results == dict.fromkeys(rejected, MISUSED) | {"write": "done", "raise": "KeyError"}


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_second_database_is_read_only(engine: Engine, empty_engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    Note.metadata.create_all(empty_engine)
    with empty_engine.begin() as connection:
        connection.execute(insert(Note).values(n=0))
        connection.execute(text("CREATE FUNCTION write() RETURNS void LANGUAGE sql AS 'INSERT INTO note VALUES (5)'"))
    writes = WRITES | {
        "function": sql("SELECT write()", Note),
        "text with a result": sql("INSERT INTO note (n) VALUES (7) RETURNING n", Note),
        "text with DDL": sql("DROP TABLE note", Note),
    }
    reads: dict[str, Action] = {
        "read": lambda session: session.get(Note, 0),
        "lock": lambda session: session.execute(select(Note).with_for_update()),
        "failed read": swallowing(sql("SELECT 1/0", Note)),
    }

    results = run_actions(engine, make_queue, driver, writes | reads, binds={Note: connect(empty_engine.url, driver)})

    assert results == dict.fromkeys(writes, MISUSED) | dict.fromkeys(reads, "done")
    assert count_rows(empty_engine, "note") == 1


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg_async"])
def test_commit_does_not_hide_write_to_second_database(
    engine: Engine, empty_engine: Engine, make_queue: MakeQueue, driver: str
) -> None:
    Note.metadata.create_all(empty_engine)
    actions = {
        "connection": steps(
            sql("WITH added AS (INSERT INTO note (n) VALUES (1) RETURNING n) TABLE added", Note),
            lambda session: session.connection(bind_arguments={"mapper": Note}).commit(),
        ),
        "text": steps(
            sql("WITH added AS (INSERT INTO note (n) VALUES (2) RETURNING n) TABLE added", Note), sql("COMMIT", Note)
        ),
    }

    results = run_actions(engine, make_queue, driver, actions, binds={Note: connect(empty_engine.url, driver)})

    assert results == dict.fromkeys(actions, MISUSED)
    with empty_engine.connect() as connection:
        assert connection.scalars(select(Note.n)).all() == [2]  # SQL text is only detected


@pytest.mark.parametrize(
    ("make_harness", "rolls_back"), [("sync", False), ("sync", True), ("async", True)], indirect=["make_harness"]
)
def test_committed_writes_are_not_repeated_after_an_exception(make_harness: MakeHarness, rolls_back: bool) -> None:
    def handle(_: brooq.Claim, session: Session) -> None:
        try:
            steps(sql(INSERT), sql("COMMIT"), raising(ConnectionError()))(session)
        finally:
            if rolls_back:
                session.rollback()

    harness = make_harness()
    create_probe_table(harness.engine)
    harness.transactional("t", handle)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    row = harness.wait_for_state(job_id, "dead")
    assert (row["attempts"], count_rows(harness.engine, "probe")) == (1, 1)


def test_callback_cannot_write_to_sqlite(engine: Engine, make_queue: MakeQueue, tmp_path: Path) -> None:
    other = create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=NullPool)
    Note.metadata.create_all(other)
    actions = WRITES | {"read": sql("SELECT * FROM note", Note)}

    results = run_actions(engine, make_queue, "psycopg", actions, in_callback=True, binds={Note: other})

    assert results == dict.fromkeys(WRITES, MISUSED) | {"read": "done"}
    assert count_rows(other, "note") == 0


def test_drain_reports_misuse_like_worker(engine: Engine, make_queue: MakeQueue) -> None:
    create_probe_table(engine)
    Note.metadata.create_all(engine)
    other = create_engine(engine.url, poolclass=NullPool)
    endings = [sql(f"{INSERT}; COMMIT"), steps(sql(INSERT), raw_commit), steps(raw_sql(INSERT), raw_commit)]
    actions = [*endings, *WRITES.values(), sql("TABLE note", Note)]
    queue = make_queue(engine, max_attempts=1, options={"session_factory": sessionmaker(engine, binds={Note: other})})

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        actions[claim.payload](session)

    with testing.rolled_back(queue, other) as session:
        session.add_all(brooq.Job("t", n) for n in range(len(actions)))
        records = testing.drain(session, queue)

    assert [(record.error or "").partition(":")[0] for record in records] == [MISUSED] * (len(actions) - 1) + [""]
    assert count_rows(engine) == 0
