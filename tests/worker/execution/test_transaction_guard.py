"""Application code that ends the worker's transaction, or writes outside it through its session, fails the job."""

from __future__ import annotations

import itertools
import threading
import warnings
from pathlib import Path
from typing import Any, cast

import pytest
from psycopg.sql import SQL
from sqlalchemy import Engine, NullPool, create_engine, event, insert, select, text
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_rows, create_probe_table
from tests.support.session_actions import WRITES, connect, run_actions, sql
from tests.support.transaction_cases import Action, Note, divide_by_zero, in_savepoint, raising, steps, swallowing
from tests.support.waiting import WAIT_TIMEOUT, eventually

INSERT = "INSERT INTO probe (n) VALUES (1)"
MISUSED = "TransactionMisused"
all_drivers = pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg_async", "asyncpg"])


def begin_and_write(session: Session) -> None:
    with session.begin():
        session.execute(text(INSERT))


ENDINGS: dict[str, Action] = {
    "rollback": Session.rollback,
    "close": Session.close,
    "invalidate": Session.invalidate,
    "connection.rollback": lambda session: session.connection().rollback(),
}
COMMITS: dict[str, Action] = {
    "nothing": steps(),
    "commit": Session.commit,
    "connection.commit": lambda session: session.connection().commit(),
    "transaction.commit": lambda session: cast("Any", session.get_transaction()).commit(),
}


def work_after_ending() -> tuple[dict[str, Action], dict[str, str]]:
    """Return actions that end the transaction, write again and try to commit, and the error that each must cause."""
    actions = {"begin": steps(Session.rollback, begin_and_write)}
    expected = {"begin": MISUSED}
    for (first, ending), (second, commit) in itertools.product(ENDINGS.items(), COMMITS.items()):
        name = f"{first}, {second}"
        actions[name] = steps(sql(INSERT), ending, sql(INSERT), commit)
        actions[f"{name}, raise"] = steps(sql(INSERT), ending, sql(INSERT), swallowing(commit), raising(KeyError()))
        expected |= {name: MISUSED, f"{name}, raise": "KeyError"}
    return actions, expected


@pytest.mark.extended
@all_drivers
def test_work_after_a_rollback_is_never_committed(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    create_probe_table(engine)
    actions, expected = work_after_ending()

    assert run_actions(engine, make_queue, driver, actions) == expected
    assert count_rows(engine) == 0


@pytest.mark.extended
def test_work_of_a_callback_after_a_rollback_is_never_committed(engine: Engine, make_queue: MakeQueue) -> None:
    create_probe_table(engine)
    actions, expected = work_after_ending()

    assert run_actions(engine, make_queue, "psycopg", actions, in_callback=True) == expected
    assert count_rows(engine) == 0


@pytest.mark.extended
@all_drivers
def test_work_after_a_rollback_needs_no_second_connection_and_ignores_autocommit(
    engine: Engine, make_queue: MakeQueue, driver: str
) -> None:
    create_probe_table(engine)
    actions, expected = work_after_ending()
    options = {"isolation_level": "AUTOCOMMIT", "pool_size": 1, "max_overflow": 0, "pool_timeout": 5}

    assert run_actions(engine, make_queue, driver, actions, engine_options=options) == expected
    assert count_rows(engine) == 0


@pytest.mark.extended
def test_rollback_by_a_listener_of_the_last_flush_is_reported(engine: Engine, make_queue: MakeQueue) -> None:
    Note.metadata.create_all(engine)

    def add_note(session: Session) -> None:
        event.listen(session, "after_flush", lambda *_: session.connection().rollback())
        session.add(Note(n=1))

    with warnings.catch_warnings(action="ignore"):
        assert run_actions(engine, make_queue, "psycopg", {"flush": add_note}) == {"flush": MISUSED}


@pytest.mark.extended
@pytest.mark.parametrize("rolls_back", ["before the timeout", "after the timeout"])
def test_abandoned_handler_keeps_no_locks_of_a_later_transaction(
    engine: Engine, make_queue: MakeQueue, rolls_back: str
) -> None:
    queue = make_queue(engine, max_attempts=1, attempt_timeout="1s", max_execution_timeout="1s")
    has_tried, release = threading.Event(), threading.Event()

    @queue.task(transactional=True)
    def hang(session: Session) -> None:
        if rolls_back == "after the timeout":
            swallowing(sql("SELECT pg_sleep(600)"))(session)
        session.rollback()
        swallowing(sql("SELECT pg_advisory_xact_lock(1)"))(session)
        has_tried.set()
        release.wait(WAIT_TIMEOUT)

    add_jobs(engine, hang.job())
    with queue, engine.connect() as connection:
        try:
            assert has_tried.wait(WAIT_TIMEOUT)
            eventually(lambda: connection.scalar(text("SELECT pg_try_advisory_xact_lock(1)")), timeout=20)
        finally:
            release.set()


@pytest.mark.extended
def test_closed_connection_of_an_abandoned_handler_is_not_aborted(engine: Engine, make_queue: MakeQueue) -> None:
    pool = create_engine(engine.url, pool_size=1, max_overflow=0)
    limits: dict[str, Any] = {"attempt_timeout": "1s", "max_execution_timeout": "1s"}
    queue = make_queue(engine, options={"session_factory": sessionmaker(pool)}, max_attempts=1, **limits)
    has_closed, release = threading.Event(), threading.Event()

    @queue.task(transactional=True)
    def hang(session: Session) -> None:
        session.connection().close()
        has_closed.set()
        release.wait(WAIT_TIMEOUT)

    add_jobs(engine, hang.job())
    with queue:
        assert has_closed.wait(WAIT_TIMEOUT)
        with pool.connect() as connection:
            eventually(all_settled(engine))
            release.set()
            assert connection.scalar(text("SELECT 1 FROM pg_sleep(0.2)")) == 1
    pool.dispose()


@pytest.mark.extended
@all_drivers
def test_handler_can_use_savepoints_settings_and_the_driver(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    create_probe_table(engine)
    actions: dict[str, Action] = {
        "savepoint": steps(sql("SAVEPOINT a"), sql(INSERT), sql("ROLLBACK TO a")),
        "nested": steps(in_savepoint(sql(INSERT)), in_savepoint(divide_by_zero)),
        "isolation": sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"),
        "driver": lambda session: session.connection().connection.cursor().execute(INSERT),
        "nothing": steps(),
    }

    results = run_actions(engine, make_queue, driver, actions, engine_options={"poolclass": NullPool})

    assert results == dict.fromkeys(actions, "done")
    assert count_rows(engine) == 2


@pytest.mark.extended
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
        "connection, after a rollback": steps(Session.rollback, sql(INSERT), COMMITS["connection.commit"]),
    }
    actions = {name: steps(sql(INSERT), swallowing(ending)) for name, ending in endings.items()}

    assert run_actions(engine, make_queue, "psycopg", actions) == dict.fromkeys(actions, MISUSED)
    assert count_rows(engine) == 0


@pytest.mark.extended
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


@pytest.mark.extended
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
    }

    results = run_actions(engine, make_queue, driver, actions, binds={Note: connect(empty_engine.url, driver)})

    assert results == dict.fromkeys(actions, MISUSED)
    assert count_rows(empty_engine, "note") == 0


@pytest.mark.extended
def test_callback_cannot_write_to_sqlite(engine: Engine, make_queue: MakeQueue, tmp_path: Path) -> None:
    other = create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=NullPool)
    Note.metadata.create_all(other)
    actions = WRITES | {"read": sql("SELECT * FROM note", Note)}

    results = run_actions(engine, make_queue, "psycopg", actions, in_callback=True, binds={Note: other})

    assert results == dict.fromkeys(WRITES, MISUSED) | {"read": "done"}
    assert count_rows(other, "note") == 0


@pytest.mark.extended
def test_drain_reports_misuse_like_worker(engine: Engine, make_queue: MakeQueue) -> None:
    create_probe_table(engine)
    Note.metadata.create_all(engine)
    other = create_engine(engine.url, poolclass=NullPool)
    endings = [sql(f"{INSERT}; COMMIT"), *work_after_ending()[0].values()]
    expected = [MISUSED, *work_after_ending()[1].values(), *[MISUSED] * len(WRITES), ""]
    actions = [*endings, *WRITES.values(), sql("TABLE note", Note)]
    queue = make_queue(engine, max_attempts=1, options={"session_factory": sessionmaker(engine, binds={Note: other})})

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        actions[claim.payload](session)

    with testing.rolled_back(queue, other) as session:
        session.add_all(brooq.Job("t", n) for n in range(len(actions)))
        records = testing.drain(session, queue)

    assert [(record.error or "").partition(":")[0] for record in records] == expected
    assert count_rows(engine) == 0
