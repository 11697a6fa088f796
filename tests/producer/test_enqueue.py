"""The rows and results that enqueuing produces."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, event, inspect, text
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer import insert
from tests.support.entry_points import (
    ENTRY_POINTS,
    SESSION_ENTRY_POINTS,
    EntryPoint,
    commit,
    committed_probes,
    insert_probe,
)
from tests.support.recording import capture_statements, committed_jobs
from tests.support.waiting import job_row


def test_enqueue_inserts_row_with_defaults(engine: Engine, session: Session) -> None:
    job = Job("email.send", {"to": "ada"})

    result = brooq.enqueue(session, job)
    session.commit()

    found = job_row(engine, result.id)
    assert result == (job.id, True)
    assert found["topic"] == "email.send"
    assert found["payload"] == {"to": "ada"}
    assert (found["state"], found["attempts"], found["requeues"], found["priority"]) == ("pending", 0, 0, 0)
    assert found["available_at"] == found["created_at"] == found["updated_at"]
    untouched = ("claimed_at", "locked_by", "locked_until", "last_error", "result", "idempotency_key", "meta")
    assert [found[name] for name in untouched] == [None] * 7


def test_enqueued_job_is_persistent_and_loaded(engine: Engine, session: Session) -> None:
    job = Job("t", delay="1h", priority=2)
    columns = inspect(Job).columns

    with capture_statements(engine) as statements:
        brooq.enqueue(session, job)
        values = {column.key: getattr(job, column.key) for column in columns}

    assert inspect(job).persistent
    assert len(statements) == 1
    session.commit()
    assert values == job_row(engine, job.id)


def test_rollback_discards_job(engine: Engine, session: Session) -> None:
    brooq.enqueue(session, Job("t"))
    brooq.enqueue_many(session, [Job("t")])
    session.rollback()

    assert committed_jobs(engine) == []


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_available_at_uses_database_clock(engine: Engine, session: Session, entry_point: EntryPoint) -> None:
    timestamp = datetime.now(UTC) + timedelta(days=3)
    now = session.scalar(text("SELECT now()"))
    jobs = [Job("t"), Job("t", delay=timedelta(minutes=5)), Job("t", available_at=timestamp), Job("t", delay="0")]

    ids = [entry_point(session, job).id for job in jobs]
    session.commit()

    written_at = job_row(engine, ids[1])["updated_at"]
    expected = [now, written_at + timedelta(minutes=5), timestamp, now]
    assert [job_row(engine, job_id)["available_at"] for job_id in ids] == expected


def test_session_binds_are_respected(engine: Engine) -> None:
    with Session(binds={Job: engine}) as session, session.begin():
        session.add(Job("added"))
        brooq.enqueue(session, Job("enqueued"))
        brooq.enqueue_many(session, [Job("many")])

    assert {row.topic for row in committed_jobs(engine)} == {"added", "enqueued", "many"}


def test_all_entry_points_insert_same_row(session: Session) -> None:
    timestamp = datetime(2030, 1, 1, tzinfo=UTC)

    def variants(topic: str) -> list[Job]:
        return [
            Job(topic),
            Job(topic, {"a": [1, None]}, available_at=timestamp),
            Job(topic, None, delay="1h", priority=-2),
            Job(topic, "text", idempotency_key="d", priority=1),
            Job(topic, 5, idempotency_key=""),
            Job(topic, idempotency_key=" ", delay="1h"),
        ]

    for job in variants("single"):
        brooq.enqueue(session, job)
    session.add_all(variants("added"))
    brooq.enqueue_many(session, [*variants("many"), *(Job("filler") for _ in range(1_000))])
    brooq.enqueue_many(session.connection(), variants("bare"))
    for job in variants("late"):  # added by a flush listener
        event.listen(session, "before_flush", lambda *_, late=job: session.add(late), once=True)
        session.add(Job("trigger"))
        session.flush()
    session.commit()

    # A delay counts from the statement that wrote it, whose time is in updated_at.
    row = """
        SELECT to_jsonb(job) - 'id' - 'topic' - 'available_at' - 'updated_at', available_at - updated_at
        FROM job WHERE topic = :topic ORDER BY id
    """
    topics = ("single", "added", "many", "bare", "late")
    written = [session.execute(text(row), {"topic": topic}).all() for topic in topics]
    assert len(written[0]) == 6
    assert all(row == written[0] for row in written)


def test_extra_columns_are_inserted(engine: Engine, session: Session) -> None:
    history = [Job("t"), Job("t", idempotency_key="k")]
    for job in history:
        job.state = brooq.JobState("done")
        job.attempts = 3
        job.result = {"sum": 1}
        job.created_at = datetime(2020, 1, 1, tzinfo=UTC)
    session.add_all([*history, Job("t")])
    session.flush()
    assert all(job.updated_at > job.created_at for job in history)
    session.commit()

    for job in history:
        found = job_row(engine, job.id)
        assert (found["state"], found["attempts"], found["result"]) == ("done", 3, {"sum": 1})
        assert found["created_at"] == job.created_at == datetime(2020, 1, 1, tzinfo=UTC)
        assert found["updated_at"] == job.updated_at > job.created_at


def test_extra_columns_are_inserted_in_bulk(engine: Engine, session: Session) -> None:
    history = [Job("t") for _ in range(insert.COPY_THRESHOLD)]
    for job in history:
        job.attempts = 3
    brooq.enqueue_many(session, history)
    session.commit()

    assert [row.attempts for row in committed_jobs(engine)] == [3] * len(history)


@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_duplicate_key_returns_existing_job(probe_engine: Engine, session_like: Any, entry_point: EntryPoint) -> None:
    with Session(probe_engine) as earlier, earlier.begin():
        first = brooq.enqueue(earlier, Job("t", {"n": 1}, idempotency_key="K"))

    insert_probe(session_like, 1)
    again = Job("t", {"n": 2}, idempotency_key="K")
    second = entry_point(session_like, again)
    session_like.execute(text("SELECT 1"))
    insert_probe(session_like, 2)
    assert second == (first.id, False) == (again.id, again.created)
    commit(session_like)

    assert committed_probes(probe_engine) == {1, 2}
    assert [row.payload for row in committed_jobs(probe_engine)] == [{"n": 1}]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_duplicate_key_leaves_other_objects_pending(database_url: URL, driver: str) -> None:
    engine = make_engine(database_url, driver)
    with Session(engine) as session, session.begin():
        first = brooq.enqueue(session, Job("t", idempotency_key="K"))

    with Session(engine, autoflush=False) as session, session.begin():
        other = Job("other")
        session.add(other)
        second = brooq.enqueue(session, Job("t", idempotency_key="K"))
        assert other in session.new

    assert second == (first.id, False)
    assert len(committed_jobs(engine)) == 2
    engine.dispose()


def make_engine(url: URL, driver: str) -> Engine:
    """Return an engine on the test's database with another driver."""
    return create_engine(url.set(drivername=f"postgresql+{driver}"))


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_job_options_work_with_each_driver(database_url: URL, driver: str) -> None:
    engine = make_engine(database_url, driver)
    tricky = {"percent": "100% %s %(x)s", "quote": 'it\'s "q" \\u0000 \\', "ü": ["\U0001f600", None, 1.5, True]}
    with Session(engine) as session, session.begin():
        jobs = [
            Job("t", tricky, delay="90s"),
            Job("t", available_at=datetime(2040, 1, 1, tzinfo=UTC)),
            Job("t", idempotency_key="% 'k' :x"),
        ]
        results = brooq.enqueue_many(session, jobs)
        assert brooq.enqueue(session, Job("t", idempotency_key="% 'k' :x")) == (results[2].id, False)
        assert brooq.cancel(session, results[0].id)
        assert brooq.replay(session, results[0].id).created
        assert not brooq.replay(session, str(results[0].id)).created

    first, _, third, again = committed_jobs(engine)
    assert first.payload == again.payload == tricky
    assert timedelta(seconds=90) <= first.available_at - first.created_at
    assert first.available_at - first.updated_at <= timedelta(seconds=90)
    assert third.idempotency_key == "% 'k' :x"
    engine.dispose()


def test_keys_are_scoped_by_topic_and_empty_means_none(engine: Engine, session: Session) -> None:
    keys = [("t", "K"), ("u", "K"), ("t", ""), ("t", ""), ("t", None), ("t", " "), ("t", " ")]

    results = [brooq.enqueue(session, Job(topic, idempotency_key=key)) for topic, key in keys]
    session.commit()

    assert [result.created for result in results] == [True] * 6 + [False]
    assert [row.idempotency_key for row in committed_jobs(engine)] == ["K", "K", None, None, None, " "]


@pytest.mark.parametrize("autoflush", [True, False])
def test_autoflush_inserts_added_jobs_first(engine: Engine, autoflush: bool) -> None:
    with Session(engine, autoflush=autoflush) as session:
        for entry_point in ENTRY_POINTS:
            session.add(Job("t", idempotency_key="K"))
            assert entry_point(session, Job("t", idempotency_key="K")).created is not autoflush
            session.rollback()


@pytest.mark.parametrize("state", ["done", "dead", "canceled", "failed"])
def test_key_deduplicates_in_any_state(engine: Engine, session: Session, state: str) -> None:
    first = brooq.enqueue(session, Job("t", idempotency_key="K"))
    session.execute(text("UPDATE job SET state = :state"), {"state": state})
    session.commit()

    assert brooq.enqueue(session, Job("t", idempotency_key="K")) == (first.id, False)
    assert [row.state for row in committed_jobs(engine)] == [state]


@pytest.mark.parametrize("key", [None, "K"])
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_same_object_twice_is_one_job(session_like: Any, entry_point: EntryPoint, key: str | None) -> None:
    brooq.enqueue_many(session_like, [Job("t"), Job("other", idempotency_key=key), Job("t", idempotency_key="another")])
    job = Job("t", idempotency_key=key)
    original_id = job.id  # enqueuing may replace job.id

    assert entry_point(session_like, job) == (original_id, True)
    assert entry_point(session_like, job) == (original_id, False)
    assert brooq.enqueue_many(session_like, [job, job]) == [(original_id, False)] * 2
    session_like.execute(text("SELECT 1"))


def test_key_match_takes_precedence_over_id_match(session: Session) -> None:
    existing = [("other", "K"), ("t", "another"), ("t", None), ("t", "K")]
    rows = [brooq.enqueue(session, Job(topic, idempotency_key=key)).id for topic, key in existing]
    job = Job("t", idempotency_key="K")
    job.id = rows[2]  # also exists, but with another key

    assert brooq.enqueue(session, job) == (rows[3], False)


@pytest.mark.parametrize("unset", [lambda job: delattr(job, "id"), lambda job: setattr(job, "id", None)])
@pytest.mark.parametrize("key", [None, "K"])
@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_missing_id_is_generated(
    engine: Engine, session: Session, entry_point: EntryPoint, key: str | None, unset: Callable[[Job], None]
) -> None:
    job = Job("t", idempotency_key=key)
    unset(job)

    result = entry_point(session, job)
    session.commit()

    assert result == (job.id, True)
    assert [row.id for row in committed_jobs(engine)] == [job.id]


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_deleted_attributes_get_defaults(engine: Engine, session: Session, entry_point: EntryPoint) -> None:
    job = Job("t", 1, priority=2)
    del job.payload, job.priority
    entry_point(session, job)
    session.commit()

    assert [(row.payload, row.priority) for row in committed_jobs(engine)] == [({}, 0)]


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_missing_meta_is_sql_null(session: Session, entry_point: EntryPoint) -> None:
    entry_point(session, Job("t"))
    brooq.enqueue_many(session, [Job("t"), Job("t", idempotency_key="K")])
    brooq.enqueue_many(session, [Job("t") for _ in range(insert.COPY_THRESHOLD)])

    assert session.scalar(text("SELECT count(*) FROM job WHERE meta IS NOT NULL")) == 0  # not JSON null either


def test_detached_job_is_not_inserted_again(engine: Engine, session: Session) -> None:
    with Session(engine) as earlier, earlier.begin():
        job = Job("t")
        job_id = brooq.enqueue(earlier, job).id

    assert brooq.enqueue(session, job) == (job_id, False)
    assert job in session


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_job_of_another_session_is_rejected(engine: Engine, session: Session, entry_point: EntryPoint) -> None:
    with Session(engine) as other:
        job = Job("t")
        other.add(job)
        with capture_statements(engine) as statements, pytest.raises(InvalidRequestError, match="already attached"):
            entry_point(session, job)

    assert statements == []


def test_enqueue_many_uses_few_statements_and_keeps_order(engine: Engine, session: Session) -> None:
    brooq.enqueue(session, Job("t", idempotency_key="7"))
    jobs = [Job("t", n, idempotency_key=str(n) if n % 2 else None) for n in range(2_500)]

    with capture_statements(engine) as statements:
        results = brooq.enqueue_many(session, (job for job in jobs))
    session.commit()

    assert len(statements) == 5  # SAVEPOINT and RELEASE for COPY, two INSERTs for keyed jobs, one lookup
    assert [result.id for result in results] == [job.id for job in jobs]
    assert [n for n, result in enumerate(results) if not result.created] == [7]
    assert all(inspect(job).transient for job in jobs)
    assert len(committed_jobs(engine)) == 2_500


def test_first_job_with_same_key_wins(engine: Engine, session: Session) -> None:
    second, first = Job("t", 2, idempotency_key="K"), Job("t", 1, idempotency_key="K")
    plain = Job("t")

    results = brooq.enqueue_many(session, [plain, first, second, plain, first])
    session.commit()

    assert [(item.id == first.id, item.created) for item in results[1:3]] == [(True, True), (True, False)]
    assert results[3:] == [(plain.id, False), (first.id, False)]
    assert [row.payload for row in committed_jobs(engine)] == [1, {}]


def test_empty_iterable_sends_no_sql(engine: Engine, session: Session) -> None:
    with capture_statements(engine) as statements:
        assert brooq.enqueue_many(session, []) == []

    assert statements == []


@pytest.mark.parametrize("autoflush", [True, False])
def test_enqueue_many_accepts_pending_jobs(engine: Engine, autoflush: bool) -> None:
    with Session(engine, autoflush=autoflush) as session, session.begin():
        added, keyed, other = Job("t"), Job("t", idempotency_key="K"), Job("t")
        session.add_all([added, keyed])
        duplicate = Job("t", idempotency_key="K")
        results = brooq.enqueue_many(session, [other, added, duplicate, added, keyed])
        expected = [(other.id, True), (added.id, True), (keyed.id, False), (added.id, False), (keyed.id, True)]

    assert results == expected
    assert len(committed_jobs(engine)) == 3
