"""``unique_key``: at most one unfinished job per topic and key."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import combinations
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Enqueued, InvalidJob, Job, testing
from tests.support.catalogs import run_sql
from tests.support.commands import invoke, invoke_json
from tests.support.databases import has_lock_waiter
from tests.support.entry_points import EntryPoint, via_add, via_enqueue_many
from tests.support.producer_app import unique_job
from tests.support.queues import add_jobs
from tests.support.recording import committed_jobs
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually, job_row

KEYS = ("idempotency_key", "unique_key", "debounce_key")


FINISH = "UPDATE job SET state = 'done', updated_at = now() WHERE state = 'pending'"


def via_merge(session: Session, job: Job) -> Enqueued:
    merged = session.merge(job)
    session.flush()
    return Enqueued(merged.id, bool(merged.created))


@pytest.mark.parametrize(
    "enqueue",
    [
        via_add,
        pytest.param(brooq.enqueue, marks=pytest.mark.extended),
        pytest.param(via_enqueue_many, marks=pytest.mark.extended),
        pytest.param(via_merge, marks=pytest.mark.extended),
    ],
)
def test_only_unfinished_jobs_hold_their_key(engine: Engine, session: Session, enqueue: EntryPoint) -> None:
    for state in ("pending", "processing", "failed"):
        insert_jobs(engine, "done", unique_key=f"'{state}'")
        (job_id,) = insert_jobs(engine, state, unique_key=f"'{state}'")
        assert enqueue(session, unique_job(key=state)) == (job_id, False)
        assert enqueue(session, Job("other", unique_key=state)).created
    for state in ("done", "dead", "canceled"):
        insert_jobs(engine, state, count=2, unique_key=f"'{state}'")
        new = enqueue(session, unique_job(key=state))
        assert new.created
        assert enqueue(session, unique_job(key=state)) == (new.id, False)


def test_duplicates_neither_write_nor_lock_nor_wait(engine: Engine, session: Session) -> None:
    (job_id,) = add_jobs(engine, unique_job("first"))
    version = text("SELECT xmin::text, xmax::text, ctid::text, payload FROM job")
    before = session.execute(version).all()

    with ExitStack() as stack:
        for _ in range(3):
            producer = stack.enter_context(Session(engine))
            producer.execute(text("SET LOCAL lock_timeout = '1ms'"))
            assert via_add(producer, unique_job("second", priority=2)) == (job_id, False)
            assert producer.scalar(text("SELECT pg_current_xact_id_if_assigned()")) is None
        assert session.execute(version).all() == before


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("psycopg2", marks=pytest.mark.extended)])
def test_kinds_of_keys_are_separate_within_a_batch(database_url: URL, driver: str) -> None:
    engine = create_engine(database_url.set(drivername=f"postgresql+{driver}"), poolclass=NullPool)
    keys: list[dict[str, Any]] = [{name: "k"} for name in KEYS]

    with engine.begin() as connection:
        results = brooq.enqueue_many(connection, [Job("t", n, **key) for n, key in enumerate([*keys, {}, *keys])])

    assert [result.created for result in results] == [True] * 4 + [False] * 3
    assert [result.id for result in results[4:]] == [result.id for result in results[:3]]
    assert [job.payload for job in committed_jobs(engine)] == [0, 1, 6, 3]


def test_cancel_frees_the_key_until_a_rollback(engine: Engine, session: Session) -> None:
    (job_id,) = add_jobs(engine, unique_job())
    with session.begin_nested() as savepoint:
        brooq.cancel(session, job_id)
        assert via_add(session, unique_job()).created
        savepoint.rollback()

    assert via_add(session, unique_job()) == (job_id, False)


def test_replay_is_a_duplicate_too(engine: Engine, session: Session) -> None:
    (dead_id,) = insert_jobs(engine, "dead", unique_key="'k'")
    (holder,) = add_jobs(engine, unique_job())

    assert brooq.replay(session, dead_id) == (holder, False)


@pytest.mark.parametrize(("first", "second"), list(combinations(KEYS, 2)))
def test_job_has_at_most_one_key(first: str, second: str) -> None:
    one: dict[str, Any] = {first: "a"}
    other: dict[str, Any] = {second: "b"}
    task = brooq.Queue().task("t", **one)(lambda: None)
    job = task.job()
    message = " and ".join(sorted([first, second])) + " are mutually exclusive"

    with pytest.raises(InvalidJob, match=message):
        Job("t", **one, **other)
    with pytest.raises(InvalidJob, match=message):
        setattr(job, second, "b")
    with pytest.raises(InvalidJob, match=message):
        task.using(**other).job()
    with pytest.raises(brooq.ConfigError, match=message):
        brooq.Queue().task("t", **one, **other)(lambda: None)

    assert (getattr(job, first), getattr(job, second)) == ("a", None)
    assert getattr(task.using(**dict.fromkeys(one), **other).job(), second) == "b"


def test_task_builds_its_key(session: Session) -> None:
    @brooq.Queue().task(unique_key="{user_id}:{kind}")
    def export(user_id: int, kind: str = "csv") -> None: ...

    session.add(export.job(7))

    testing.assert_enqueued(session, export, key="7:csv")
    testing.assert_not_enqueued(session, export, key=None)
    assert export.using(unique_key="other").job(7).unique_key == "other"


def test_expired_job_gives_up_its_key(engine: Engine, session: Session) -> None:
    for state in ("pending", "failed"):
        (expired,) = insert_jobs(engine, state, unique_key=f"'{state}'", expires_at="now() - interval '1h'")
        new = via_add(session, unique_job(key=state))
        assert new.created
        assert via_add(session, unique_job(key=state)) == (new.id, False)
        session.commit()
        assert job_row(engine, expired)["state"] == "canceled"
        assert job_row(engine, expired)["last_error"].startswith("Expired")


@pytest.mark.extended
def test_expired_job_keeps_its_key_while_it_is_running_or_locked(engine: Engine, session: Session) -> None:
    states = "processing", "failed", "pending"
    ids = [insert_jobs(engine, state, unique_key=f"'{state}'", expires_at="now()")[0] for state in states]

    with engine.begin() as other:
        other.execute(text("SELECT FROM job WHERE state = 'failed' FOR UPDATE"))
        running, locked, new = brooq.enqueue_many(session, [unique_job(key=state) for state in states])

    assert [running, locked, new.created] == [(ids[0], False), (ids[1], False), True]


@contextmanager
def interleaved(
    session: Session, before_lookup: Callable[[], object], before_insert: Callable[[], object] = lambda: None
) -> Iterator[None]:
    """Call the functions before each statement of *session* that looks up or inserts jobs."""

    def call(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        if "LATERAL" in statement:
            before_lookup()
        elif statement.startswith("INSERT INTO job"):
            before_insert()

    event.listen(session.connection(), "before_cursor_execute", call)
    yield
    event.remove(session.connection(), "before_cursor_execute", call)


def test_kinds_of_keys_are_locked_in_one_order(engine: Engine, session: Session) -> None:
    def enqueue_both() -> None:
        add_jobs(engine, unique_job(), Job("t", idempotency_key="k"))

    brooq.enqueue(session, Job("t", idempotency_key="k"))
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(enqueue_both)
        eventually(lambda: has_lock_waiter(engine))
        assert brooq.enqueue(session, unique_job()).created
        session.commit()
        other.result()


@pytest.mark.extended
@pytest.mark.parametrize("enqueue", [via_add, via_enqueue_many])
def test_duplicate_can_be_enqueued_again_after_rollback(engine: Engine, session: Session, enqueue: EntryPoint) -> None:
    add_jobs(engine, unique_job("first"))
    job = unique_job("second")
    assert not enqueue(session, job).created
    session.rollback()
    run_sql(engine, FINISH)

    assert enqueue(session, job).created
    session.commit()
    assert [job.payload for job in committed_jobs(engine)] == ["first", "second"]


def test_insert_is_retried_if_the_job_ends(engine: Engine, session: Session) -> None:
    add_jobs(engine, unique_job())

    with interleaved(session, before_lookup=lambda: run_sql(engine, FINISH)):
        assert via_add(session, unique_job()).created


def test_producer_that_loses_every_race_gets_a_result(engine: Engine, session: Session) -> None:
    rivals: list[UUID] = []

    with interleaved(session, lambda: run_sql(engine, FINISH), lambda: rivals.extend(add_jobs(engine, unique_job()))):
        assert via_add(session, unique_job()) == (rivals[-1], False)


def test_batch_does_not_return_to_an_earlier_key(engine: Engine, session: Session) -> None:
    """Another batch, which has taken the key "a" meanwhile, could be waiting for "b"."""
    (job_id,) = add_jobs(engine, unique_job(key="a"))

    with interleaved(session, before_lookup=lambda: run_sql(engine, FINISH)):
        first, second = brooq.enqueue_many(session, [unique_job(key="a"), unique_job(key="b")])

    assert (first, second.created) == ((job_id, False), True)


@pytest.mark.extended
def test_custom_unique_index_is_not_taken_for_a_race(engine: Engine, session: Session) -> None:
    insert_jobs(engine, "done", unique_key="'k'")
    session.execute(text("CREATE UNIQUE INDEX one_a_topic ON job (topic)"))

    with pytest.raises(brooq.BrooqError, match="custom unique indexes"):
        brooq.enqueue(session, unique_job())


@pytest.mark.extended
def test_repeatable_read(engine: Engine) -> None:
    (job_id,) = add_jobs(engine, unique_job())
    with Session(engine.execution_options(isolation_level="REPEATABLE READ")) as session:
        assert brooq.enqueue(session, unique_job()) == (job_id, False)
        run_sql(engine, "UPDATE job SET attempts = 1")
        with pytest.raises(DBAPIError, match="could not serialize"):
            brooq.enqueue(session, unique_job())
        session.rollback()

        assert brooq.enqueue(session, unique_job()) == (job_id, False)
        run_sql(engine, FINISH)
        new = brooq.enqueue(session, unique_job())
        assert new.created
        assert brooq.enqueue(session, unique_job()) == (new.id, False)


@pytest.mark.extended
def test_commands_enqueue_show_and_find_the_key(engine: Engine) -> None:
    insert_jobs(engine, "done", unique_key="'k'")
    (idempotent_id,) = insert_jobs(engine, "done", idempotency_key="'k'")

    (job_id,) = {invoke("enqueue", "t", "--unique-key", "k", url=engine.url).out.strip() for _ in range(2)}

    assert invoke_json(engine.url, "show", job_id)["unique_key"] == "k"
    assert "unique key" in invoke("show", job_id, url=engine.url).out
    for topic in ([], ["--topic", "t"]):
        found = invoke_json(engine.url, "jobs", "--key", "k", *topic)
        assert {job["id"] for job in found} == {job_id, str(idempotent_id)}


@pytest.mark.extended
def test_producer_without_update_privilege_gets_the_expired_job(engine: Engine, other_role: Engine) -> None:
    (job_id,) = insert_jobs(engine, "pending", unique_key="'k'", expires_at="now()")

    with other_role.begin() as connection:
        assert brooq.enqueue(connection, unique_job()) == (job_id, False)
