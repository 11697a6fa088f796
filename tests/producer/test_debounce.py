"""``debounce_key``: at most one never-claimed job per topic and key, and a run after the last enqueue."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, event, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer.insert import COPY_THRESHOLD
from tests.support.catalogs import run_sql
from tests.support.entry_points import EntryPoint, via_add
from tests.support.producer_app import debounced_job
from tests.support.queues import MakeQueue, add_jobs, all_settled, fast_config
from tests.support.recording import capture_notifications, committed_jobs
from tests.support.waiting import eventually, job_row

EXPIRED_CLAIM = "UPDATE job SET state = 'processing', locked_by = 'w', claimed_at = now(), locked_until = now()"


def commit(engine: Engine, job: Job) -> brooq.Enqueued:
    with engine.begin() as connection:
        return brooq.enqueue(connection, job)


def payloads(session: Session) -> list[Any]:
    return list(session.scalars(select(Job.payload).order_by(Job.id)))


@pytest.mark.parametrize("enqueue", [via_add, pytest.param(brooq.enqueue, marks=pytest.mark.extended)])
def test_enqueue_updates_waiting_job(engine: Engine, session: Session, enqueue: EntryPoint) -> None:
    first = commit(engine, debounced_job(1, delay="1m", expires="1h", headers={"a": "1"}))

    second = enqueue(session, debounced_job(2, delay="2m", expires="2h", headers={"b": "2"}))
    session.commit()

    job = session.scalars(select(Job)).one()
    assert (first, second) == ((job.id, True), (job.id, False))
    assert (job.payload, dict(job.headers)) == (2, {"b": "2"})
    assert job.updated_at > job.created_at
    assert job.available_at == job.updated_at + timedelta(minutes=2)
    assert job.expires_at == job.updated_at + timedelta(hours=2)


@pytest.mark.parametrize(("max_delay", "minutes"), [pytest.param(None, 10, marks=pytest.mark.extended), ("3m", 3)])
def test_max_delay_counts_from_first_enqueue(engine: Engine, max_delay: str | None, minutes: int) -> None:
    commit(engine, debounced_job(delay="1m", max_delay=max_delay))
    run_sql(engine, "UPDATE job SET created_at = created_at - interval '570 seconds'")

    row = job_row(engine, commit(engine, debounced_job(delay="1m", max_delay=max_delay)).id)

    assert row["available_at"] - row["created_at"] == timedelta(minutes=minutes)


@pytest.mark.parametrize("key", [None, pytest.param("k", marks=pytest.mark.extended)])
@pytest.mark.parametrize("is_one_flush", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_debounced_job_has_its_place_in_the_fifo_order(session: Session, key: str | None, is_one_flush: bool) -> None:
    for n, topic in enumerate("ttut"):  # the members of a Limit have one order
        session.add(Job(topic, n, concurrency_key=key, debounce_key="d" if n == 1 else None))
        if not is_one_flush:
            session.flush()

    assert list(session.scalars(select(Job.payload).order_by(Job.created_at, Job.id))) == [0, 1, 2, 3]


@pytest.mark.extended
@pytest.mark.parametrize("is_one_call", [False, True])
def test_bulk_jobs_stay_behind_debounced_jobs(engine: Engine, is_one_call: bool) -> None:
    first = [Job("t", 0), Job("t", 1, debounce_key="z"), Job("t", 2, debounce_key="a")]
    rest = [Job("t", n) for n in range(3, 3 + COPY_THRESHOLD)]

    with engine.begin() as connection:
        for jobs in [first + rest] if is_one_call else [first, rest]:
            brooq.enqueue_many(connection, jobs)

        order = connection.scalars(select(Job.payload).order_by(Job.created_at, Job.id)).all()
    assert order == list(range(3 + COPY_THRESHOLD))


@pytest.mark.extended
def test_job_from_a_flush_listener_stays_behind_a_debounced_job(session: Session) -> None:
    first = Job("t", 0, debounce_key="d")
    brooq.enqueue(session, first)
    event.listen(session, "before_flush", lambda *_: brooq.enqueue(session, Job("t", 1)), once=True)

    first.priority = 1
    session.flush()

    assert list(session.scalars(select(Job.payload).order_by(Job.created_at, Job.id))) == [0, 1]


@pytest.mark.extended
def test_job_from_a_flush_listener_stays_behind_the_jobs_of_that_flush(session: Session) -> None:
    first = Job("t", 0)
    brooq.enqueue(session, first)
    first.priority = 1  # with another change, the jobs are inserted at the end of the flush
    session.add_all([Job("t", 1), Job("t", 2, debounce_key="d")])
    event.listen(session, "before_flush", lambda *_: session.add(Job("t", 3)), once=True)

    session.flush()

    assert list(session.scalars(select(Job.payload).order_by(Job.created_at, Job.id))) == [0, 1, 2, 3]


@pytest.mark.extended
def test_debounced_job_does_not_reorder_the_other_jobs_of_its_transaction(engine: Engine) -> None:
    with Session(engine, autoflush=False) as session:
        brooq.enqueue(session, Job("other", 0, debounce_key="d"))
        session.add(Job("t", 1))
        brooq.enqueue(session, Job("t", 2))
        session.flush()

        assert list(session.scalars(select(Job.payload).order_by(Job.created_at, Job.id))) == [0, 1, 2]


@pytest.mark.extended
def test_duplicate_does_not_bring_forward_a_job_of_its_long_transaction(session: Session) -> None:
    began_at = session.scalar(text("SELECT now() FROM pg_sleep(0.1)"))

    for _ in range(2):
        brooq.enqueue(session, Job("t", debounce_key="d", delay="50ms", max_delay="50ms"))

    assert session.scalar(select(Job.available_at)) >= began_at + timedelta(milliseconds=150)


@pytest.mark.extended
def test_available_at_postpones_a_job_of_the_same_transaction(session: Session) -> None:
    for year in (2100, 2101):
        session.add(Job("t", debounce_key="d", available_at=datetime(year, 1, 1, tzinfo=UTC)))
        session.flush()

    assert session.scalar(select(Job.available_at)) == datetime(2101, 1, 1, tzinfo=UTC)


@pytest.mark.extended
def test_available_at_has_no_default_limit(engine: Engine) -> None:
    commit(engine, debounced_job())
    later = datetime(2100, 1, 1, tzinfo=UTC)

    assert job_row(engine, commit(engine, debounced_job(available_at=later)).id)["available_at"] == later


def test_last_job_of_batch_wins(database_url: URL) -> None:
    with Session(create_engine(database_url.set(drivername="postgresql+psycopg2"), poolclass=NullPool)) as session:
        jobs = [
            debounced_job(1),
            debounced_job(2, "a"),
            Job("other", 3, debounce_key="k"),
            Job("reindex", 4),
            debounced_job(5),
        ]
        session.add_all(jobs)
        session.flush()

        assert [job.created for job in jobs] == [True, True, True, True, False]
        assert (jobs[0].payload, jobs[0].id) == (5, jobs[4].id)
        assert payloads(session) == [5, 2, 3, 4]


@pytest.mark.extended
def test_savepoint_rollback_restores_payload(session: Session) -> None:
    first = debounced_job(1)
    session.add_all([first, debounced_job(2)])
    savepoint = session.begin_nested()
    brooq.enqueue(session, debounced_job(3))
    assert first.payload == 3

    savepoint.rollback()

    assert (first.payload, payloads(session)) == (2, [2])


@pytest.mark.extended
def test_job_added_during_flush_is_debounced(session: Session) -> None:
    first = debounced_job(1)
    session.add(first)
    session.commit()
    event.listen(session, "before_flush", lambda *_: session.add(debounced_job(2)), once=True)

    first.priority = 1
    session.commit()

    assert payloads(session) == [2]


def test_same_object_is_enqueued_once(engine: Engine) -> None:
    job = debounced_job()
    first = commit(engine, job)
    run_sql(engine, EXPIRED_CLAIM)

    assert commit(engine, job) == (first.id, False)


@pytest.mark.extended
def test_requeued_job_does_not_collide_with_successor(engine: Engine) -> None:
    first = commit(engine, debounced_job(1))
    run_sql(engine, EXPIRED_CLAIM)
    second = commit(engine, debounced_job(2, delay="1h"))

    with closing(brooq.Queue(engine, fast_config())) as queue:
        queue.register("reindex", lambda claim: None)
        queue.start()
        eventually(lambda: job_row(engine, first.id)["state"] == "done")

    assert second.created
    assert job_row(engine, second.id)["state"] == "pending"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"debounce_key": "k", "idempotency_key": "k"}, "mutually exclusive"),
        ({"max_delay": "1m"}, "pass a debounce_key"),
        ({"debounce_key": 7}, "debounce_key must be a string or None, got 7"),
        ({"debounce_key": "k", "max_delay": "soon"}, "invalid max_delay"),
    ],
)
def test_invalid_options(options: dict[str, Any], message: str) -> None:
    with pytest.raises(brooq.InvalidJob, match=message):
        Job("reindex", **options)


@pytest.mark.extended
def test_same_objects_can_be_enqueued_again_after_rollback(engine: Engine, session: Session) -> None:
    commit(engine, debounced_job(1))
    jobs = [debounced_job(2), debounced_job(3)]
    with engine.connect() as connection:
        brooq.enqueue_many(connection, jobs)
        connection.rollback()
        brooq.enqueue_many(connection, jobs)
        connection.commit()

    assert payloads(session) == [3]


def test_update_of_due_job_notifies(engine: Engine) -> None:
    run_sql(engine, "INSERT INTO job (topic, debounce_key) VALUES ('due', 'k'), ('later', 'k')")

    with capture_notifications(engine.url) as notifications:
        add_jobs(engine, Job("due", debounce_key="k"), Job("later", debounce_key="k", delay="1h"))
        assert notifications() == ["due"]


@pytest.mark.parametrize(
    ("enqueue", "exists"), [(via_add, False), pytest.param(brooq.enqueue, True, marks=pytest.mark.extended)]
)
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


@pytest.mark.extended
def test_same_debounced_object_is_enqueued_once_under_serializable(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    task = queue.task("t", debounce_key="k")(lambda: None)
    first = queue.enqueue(job := task.job())
    with queue:
        eventually(all_settled(engine))

    with engine.execution_options(isolation_level="SERIALIZABLE").begin() as connection:
        assert brooq.enqueue(connection, job) == (first.id, False)


@pytest.mark.extended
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
        pytest.param("starved", {"delay": "1s"}, marks=pytest.mark.extended),
        pytest.param("starved", {}, marks=pytest.mark.extended),
        pytest.param("not late", {"delay": "1s", "max_delay": "1m"}, marks=pytest.mark.extended),
        pytest.param("not late", {}, marks=pytest.mark.extended),
        ("not locked", {"delay": "1s"}),
        pytest.param("paused", {"delay": "1s", "max_delay": "1m"}, marks=pytest.mark.extended),
    ],
)
def test_only_starved_job_gives_up_its_key(engine: Engine, session: Session, options: Any, case: str) -> None:
    add_jobs(engine, Job("t", debounce_key="k", **options))
    run_sql(engine, f"UPDATE job SET created_at = now() {'+' if case == 'not late' else '-'} interval '1 hour'")
    if case == "paused":
        brooq.pause(session, "t")
        session.commit()

    if case == "not locked":
        add_jobs(engine, Job("t", "second", debounce_key="k", **options))
    else:
        enqueue_behind_another_producer(engine, **options)
    add_jobs(engine, Job("t", "third", debounce_key="k", **options))

    assert [job.payload for job in committed_jobs(engine)] == (["second", "third"] if case == "starved" else ["third"])


@pytest.mark.extended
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
