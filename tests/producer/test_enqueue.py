"""The rows and results that enqueuing produces."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, PayloadError
from tests.support.entry_points import (
    EntryPoint,
    commit,
    committed_probes,
    create_probe_table,
    insert_probe,
    invalid_job,
    via_enqueue_many,
)
from tests.support.recording import capture_commits, committed_jobs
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


def test_rollback_discards_job(engine: Engine, session: Session) -> None:
    brooq.enqueue(session, Job("t"))
    brooq.enqueue_many(session, [Job("t")])
    session.rollback()

    assert committed_jobs(engine) == []


def test_available_at_uses_database_clock(engine: Engine, session: Session) -> None:
    timestamp = datetime.now(UTC) + timedelta(days=3)
    now = session.scalar(text("SELECT now()"))
    jobs = [Job("t"), Job("t", delay=timedelta(minutes=5)), Job("t", available_at=timestamp), Job("t", delay="0")]

    ids = [brooq.enqueue(session, job).id for job in jobs]
    session.commit()

    written_at = job_row(engine, ids[1])["updated_at"]
    expected = [now, written_at + timedelta(minutes=5), timestamp, now]
    assert [job_row(engine, job_id)["available_at"] for job_id in ids] == expected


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


@pytest.mark.parametrize(
    ("session_like", "entry_point"),
    [
        ("session", brooq.enqueue),
        ("connection", via_enqueue_many),
        pytest.param("savepoint", brooq.enqueue, marks=pytest.mark.extended),
    ],
    indirect=["session_like"],
)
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


def test_keys_are_scoped_by_topic_and_empty_means_none(engine: Engine, session: Session) -> None:
    keys = [("t", "K"), ("u", "K"), ("t", ""), ("t", ""), ("t", None), ("t", " "), ("t", " ")]

    results = [brooq.enqueue(session, Job(topic, idempotency_key=key)) for topic, key in keys]
    session.commit()

    assert [result.created for result in results] == [True] * 6 + [False]
    assert [row.idempotency_key for row in committed_jobs(engine)] == ["K", "K", None, None, None, " "]


@pytest.mark.parametrize(
    "state",
    [
        "done",
        pytest.param("dead", marks=pytest.mark.extended),
        pytest.param("canceled", marks=pytest.mark.extended),
        pytest.param("failed", marks=pytest.mark.extended),
    ],
)
def test_key_deduplicates_in_any_state(engine: Engine, session: Session, state: str) -> None:
    first = brooq.enqueue(session, Job("t", idempotency_key="K"))
    session.execute(text("UPDATE job SET state = :state"), {"state": state})
    session.commit()

    assert brooq.enqueue(session, Job("t", idempotency_key="K")) == (first.id, False)
    assert [row.state for row in committed_jobs(engine)] == [state]


@pytest.mark.parametrize(
    ("session_like", "entry_point", "key"),
    [
        ("session", brooq.enqueue, None),
        ("connection", brooq.enqueue, "K"),
        pytest.param("savepoint", via_enqueue_many, "K", marks=pytest.mark.extended),
        pytest.param("autocommit", via_enqueue_many, None, marks=pytest.mark.extended),
    ],
    indirect=["session_like"],
)
def test_same_object_twice_is_one_job(session_like: Any, entry_point: EntryPoint, key: str | None) -> None:
    brooq.enqueue_many(session_like, [Job("t"), Job("other", idempotency_key=key), Job("t", idempotency_key="another")])
    job = Job("t", idempotency_key=key)
    original_id = job.id  # enqueuing may replace job.id

    assert entry_point(session_like, job) == (original_id, True)
    assert entry_point(session_like, job) == (original_id, False)
    assert brooq.enqueue_many(session_like, [job, job]) == [(original_id, False)] * 2
    session_like.execute(text("SELECT 1"))


def test_first_job_with_same_key_wins(engine: Engine, session: Session) -> None:
    second, first = Job("t", 2, idempotency_key="K"), Job("t", 1, idempotency_key="K")
    plain = Job("t")

    results = brooq.enqueue_many(session, [plain, first, second, plain, first])
    session.commit()

    assert [(item.id == first.id, item.created) for item in results[1:3]] == [(True, True), (True, False)]
    assert results[3:] == [(plain.id, False), (first.id, False)]
    assert [row.payload for row in committed_jobs(engine)] == [1, {}]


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


@pytest.mark.parametrize(
    "session_like",
    [
        "session",
        pytest.param("connection", marks=pytest.mark.extended),
        pytest.param("autocommit", marks=pytest.mark.extended),
    ],
    indirect=True,
)
def test_invalid_job_undoes_earlier_batches(engine: Engine, session_like: Any, small_batches: None) -> None:
    create_probe_table(engine)
    brooq.enqueue_many(session_like, [Job("before")])
    insert_probe(session_like, 1)

    def late() -> Iterator[Job]:
        for n in range(950):
            yield Job("t", idempotency_key=str(n) if n % 3 else None)
        yield invalid_job()

    with pytest.raises(PayloadError):
        brooq.enqueue_many(session_like, late())
    assert session_like.execute(text("SELECT count(*) FROM job WHERE topic = 't'")).scalar_one() == 0
    insert_probe(session_like, 2)
    commit(session_like)

    assert committed_probes(engine) == {1, 2}
    assert [row.topic for row in committed_jobs(engine)] == ["before"]


@pytest.mark.parametrize(
    "session_like",
    [
        "session",
        pytest.param("connection", marks=pytest.mark.extended),
        pytest.param("autocommit", marks=pytest.mark.extended),
        pytest.param("host", marks=pytest.mark.extended),
    ],
    indirect=True,
)
def test_copy_conflict_falls_back_to_insert(engine: Engine, session_like: Any) -> None:
    jobs = [Job("t") for _ in range(300)]
    with Session(engine) as earlier, earlier.begin():
        brooq.enqueue_many(earlier, jobs[150:151])

    results = brooq.enqueue_many(session_like, jobs)
    again = brooq.enqueue_many(session_like, jobs)
    session_like.execute(text("SELECT 1"))
    commit(session_like)

    assert [n for n, result in enumerate(results) if not result.created] == [150]
    assert again == [(job.id, False) for job in jobs]
    assert len(committed_jobs(engine)) == 300


def test_created_at_follows_enqueue_order_of_keyed_jobs(session: Session) -> None:
    # Both the ids and the idempotency keys sort the other way.
    jobs = [Job("t", n, concurrency_key="c", idempotency_key=str(9 - n) if n % 2 else None) for n in range(6, 0, -1)]
    session.add_all([*reversed(jobs[1:]), Job("other", expires="1h")])
    session.flush()
    brooq.enqueue(session, jobs[0])

    order = session.scalars(text("SELECT payload FROM job WHERE topic = 't' ORDER BY created_at, id"))
    assert list(order) == [1, 2, 3, 4, 5, 6]


def test_savepoint_rollback_discards_copied_jobs(engine: Engine, session: Session) -> None:
    savepoint = session.begin_nested()
    brooq.enqueue_many(session, [Job("gone") for _ in range(200)])
    savepoint.rollback()
    with session.begin_nested():
        brooq.enqueue_many(session, [Job("kept") for _ in range(200)])

    with capture_commits() as commits:
        session.commit()

    assert {row.topic for row in committed_jobs(engine)} == {"kept"}
    assert [dict(changes.counts) for changes in commits] == [{("kept", True): 200}]
