"""Idempotency, unique and debounce keys under contention, at strict isolation levels, and with other features."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, create_engine, event, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Enqueued, Job
from tests.support.catalogs import run_sql
from tests.support.commands import invoke, invoke_json
from tests.support.databases import has_lock_waiter
from tests.support.entry_points import EntryPoint, via_add, via_enqueue_many
from tests.support.producer_app import Entry, Order, debounced_job, enqueue_and_commit, keyed_job, unique_job
from tests.support.queues import MakeQueue, add_jobs, all_settled, fast_config
from tests.support.recording import committed_jobs
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


def test_new_object_can_wait_for_id_of_idempotent_job(shop: Engine, session: Session) -> None:
    session.add(entry := Entry())
    entry.job_id = brooq.enqueue(session, Job("t", idempotency_key="k")).id
    session.commit()


@pytest.mark.parametrize("by_id", [False, True])
def test_parent_of_referenced_job_keeps_its_order(shop: Engine, session: Session, by_id: bool) -> None:
    fifo = [Job("fifo", n, concurrency_key="c", idempotency_key=str(n)) for n in range(2)]
    session.add_all([*fifo, Order(job=Job("child", depends_on=[fifo[1].id if by_id else fifo[1]]))])
    session.flush()

    assert list(session.scalars(select(Job.payload).filter_by(topic="fifo").order_by(Job.created_at))) == [0, 1]


def test_child_can_have_id_of_referenced_duplicate(shop: Engine, session: Session) -> None:
    (stored,) = add_jobs(shop, Job("t", idempotency_key="k"))
    duplicate = Job("t", idempotency_key="k")
    session.add_all([Order(job=duplicate), Job("child", depends_on=[duplicate.id])])
    session.flush()

    assert session.scalars(text("SELECT parent_id FROM brooq_dependency")).one() == stored


@pytest.mark.parametrize("error", [brooq.JobNotFound, brooq.InvalidJob])
def test_invalid_graph_with_key_leaves_transaction_usable(shop: Engine, session: Session, error: Any) -> None:
    parent = Job("t", idempotency_key="k")  # its child has the same key, so they are a cycle
    child = Job("t", idempotency_key="k", depends_on=[parent.id if error is brooq.JobNotFound else parent])
    session.add_all([Order(), child])
    with pytest.raises(error):
        session.flush()

    session.expunge(child)
    session.commit()
    assert len(session.scalars(select(Order)).all()) == 1


@pytest.mark.parametrize(("enqueue", "exists"), [(via_add, False), (brooq.enqueue, True)])
def test_different_debounce_keys_serialize(engine: Engine, enqueue: EntryPoint, exists: bool) -> None:
    if exists:
        add_jobs(engine, *(Job("t", debounce_key=key, delay="1m") for key in "abcd"))
    strict = engine.execution_options(isolation_level="SERIALIZABLE")
    with Session(strict) as first, Session(strict) as second:
        for number, (session, key) in enumerate(zip((first, second, first, second), "abcd", strict=True)):
            enqueue(session, Job("t", number, debounce_key=key, delay="1m"))
        first.commit()
        second.commit()

    assert [job.payload for job in committed_jobs(engine)] == [0, 1, 2, 3]


def test_same_debounced_object_is_enqueued_once_under_serializable(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    task = queue.task("t", debounce_key="k")(lambda: None)
    first = queue.enqueue(job := task.job())
    with queue:
        eventually(all_settled(engine))

    with engine.execution_options(isolation_level="SERIALIZABLE").begin() as connection:
        assert brooq.enqueue(connection, job) == (first.id, False)


def test_run_follows_last_commit_of_each_key(engine: Engine) -> None:
    keys, producers = range(20), 4
    run_sql(engine, "CREATE TABLE edit (key int)")
    seen: set[tuple[int, int]] = set()

    def reindex(claim: brooq.Claim) -> None:
        with engine.connect() as connection:
            seen.add((claim.payload, connection.scalar(text(f"SELECT count(*) FROM edit WHERE key = {claim.payload}"))))

    def produce(_: int) -> None:
        for key in keys:
            with Session(engine) as session, session.begin():
                brooq.enqueue(session, debounced_job(key, str(key)))
                session.execute(text(f"INSERT INTO edit SELECT {key} FROM pg_sleep(0.005)"))

    with closing(brooq.Queue(engine, fast_config())) as queue, ThreadPoolExecutor(producers) as pool:
        queue.register("reindex", reindex)
        queue.start()
        list(pool.map(produce, range(producers)))
        eventually(lambda: all((key, producers) in seen for key in keys))


LOCK_WAITS = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def enqueue_behind_another_producer(engine: Engine, **options: Any) -> None:
    with Session(engine) as first, ThreadPoolExecutor(1) as pool, engine.connect() as observer:
        brooq.enqueue(first, Job("t", "first", debounce_key="k", **options))
        second = pool.submit(add_jobs, engine, Job("t", "second", debounce_key="k", **options))
        observer.execution_options(isolation_level="AUTOCOMMIT")
        eventually(lambda: observer.scalar(text(LOCK_WAITS)))
        first.commit()
        second.result()


@pytest.mark.parametrize(
    ("case", "options"),
    [
        ("starved", {"delay": "1s", "max_delay": "1m"}),
        ("starved", {"delay": "1s"}),
        ("starved", {}),
        ("not overdue", {"delay": "1s", "max_delay": "1m"}),
        ("not overdue", {}),
        ("not locked", {"delay": "1s"}),
        ("paused", {"delay": "1s", "max_delay": "1m"}),
    ],
)
def test_only_starved_job_gives_up_its_key(engine: Engine, session: Session, options: Any, case: str) -> None:
    add_jobs(engine, Job("t", debounce_key="k", **options))
    run_sql(engine, f"UPDATE job SET created_at = now() {'+' if case == 'not overdue' else '-'} interval '1 hour'")
    if case == "paused":
        brooq.pause(session, "t")
        session.commit()

    if case == "not locked":
        add_jobs(engine, Job("t", "second", debounce_key="k", **options))
    else:
        enqueue_behind_another_producer(engine, **options)
    add_jobs(engine, Job("t", "third", debounce_key="k", **options))

    assert [job.payload for job in committed_jobs(engine)] == (["second", "third"] if case == "starved" else ["third"])


def test_debouncing_needs_privileges_only_on_job(database_url: URL, engine: Engine) -> None:
    role = f"producer_{database_url.database}"
    run_sql(engine, f"CREATE ROLE {role}; GRANT SELECT, INSERT, UPDATE ON job TO {role}")
    producer = create_engine(database_url, connect_args={"options": f"-c role={role}"})
    try:
        add_jobs(producer, Job("t", debounce_key="k"))
        run_sql(engine, "UPDATE job SET created_at = now() - interval '1 hour'")
        with Session(engine) as first, ThreadPoolExecutor() as pool:
            brooq.enqueue(first, Job("t", debounce_key="k"))
            second = pool.submit(add_jobs, producer, Job("t", "second", debounce_key="k"))
            with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as observer:
                eventually(lambda: second.done() or observer.scalar(text(LOCK_WAITS)))
            first.commit()
            second.result()
    finally:
        producer.dispose()
        run_sql(engine, f"DROP OWNED BY {role}; DROP ROLE {role}")

    assert [(job.payload, job.debounce_key) for job in committed_jobs(engine)] == [("second", None)]


def test_bulk_inserts_with_shared_keys_do_not_deadlock(engine: Engine, pool: ThreadPoolExecutor) -> None:
    barrier = threading.Barrier(2)

    def enqueue(seed: int) -> list[Enqueued]:
        keys = [str(n) for n in range(3_000)]
        random.Random(seed).shuffle(keys)
        barrier.wait(WAIT_TIMEOUT)
        with Session(engine) as session, session.begin():
            if seed % 2:
                return brooq.enqueue_many(session, map(keyed_job, keys))
            session.add_all(map(keyed_job, keys))
            return []

    for turn in range(3):
        calls = [pool.submit(enqueue, 2 * turn + n) for n in range(2)]
        for call in calls:
            call.result()
        assert len(committed_jobs(engine)) == 3_000
        with engine.begin() as connection:
            connection.execute(text("DELETE FROM job"))


@pytest.mark.parametrize(
    ("level", "entry_point"),
    [("REPEATABLE READ", via_add), ("SERIALIZABLE", brooq.enqueue), ("REPEATABLE READ", via_enqueue_many)],
)
def test_key_committed_after_snapshot_raises_serialization_failure(
    database_url: URL, engine: Engine, level: Any, entry_point: Any
) -> None:
    strict = create_engine(database_url, isolation_level=level)
    with Session(strict) as session:
        session.execute(text("SELECT 1 FROM job"))
        other = enqueue_and_commit(engine, brooq.enqueue)

        job = keyed_job()
        with pytest.raises(DBAPIError) as caught:
            entry_point(session, job)
        assert caught.value.orig.sqlstate == "40001"  # type: ignore[union-attr]
        session.rollback()

        assert entry_point(session, job) == (other.id, False)
    strict.dispose()


FINISH = "UPDATE job SET state = 'done', updated_at = now() WHERE state = 'pending'"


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


def test_custom_unique_index_is_not_taken_for_a_race(engine: Engine, session: Session) -> None:
    insert_jobs(engine, "done", unique_key="'k'")
    session.execute(text("CREATE UNIQUE INDEX one_a_topic ON job (topic)"))

    with pytest.raises(brooq.BrooqError, match="custom unique indexes"):
        brooq.enqueue(session, unique_job())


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


def test_commands_enqueue_show_and_find_the_key(engine: Engine) -> None:
    insert_jobs(engine, "done", unique_key="'k'")
    (idempotent_id,) = insert_jobs(engine, "done", idempotency_key="'k'")

    (job_id,) = {invoke("enqueue", "t", "--unique-key", "k", url=engine.url).out.strip() for _ in range(2)}

    assert invoke_json(engine.url, "show", job_id)["unique_key"] == "k"
    assert "unique key" in invoke("show", job_id, url=engine.url).out
    for topic in ([], ["--topic", "t"]):
        found = invoke_json(engine.url, "jobs", "--key", "k", *topic)
        assert {job["id"] for job in found} == {job_id, str(idempotent_id)}


def test_producer_without_update_privilege_gets_the_expired_job(engine: Engine, other_role: Engine) -> None:
    (job_id,) = insert_jobs(engine, "pending", unique_key="'k'", expires_at="now()")

    with other_role.begin() as connection:
        assert brooq.enqueue(connection, unique_job()) == (job_id, False)
