"""``unique_key``: at most one unfinished job per topic and key."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import combinations
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Enqueued, InvalidJob, Job, testing
from tests.support.entry_points import EntryPoint, via_add, via_enqueue_many
from tests.support.producer_app import unique_job
from tests.support.queues import add_jobs
from tests.support.recording import committed_jobs
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row

KEYS = ("idempotency_key", "unique_key", "debounce_key")


def via_merge(session: Session, job: Job) -> Enqueued:
    merged = session.merge(job)
    session.flush()
    return Enqueued(merged.id, bool(merged.created))


# -- duplicates


@pytest.mark.parametrize(
    "enqueue",
    [
        via_add,
        brooq.enqueue,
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


# -- arguments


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


# -- expiry


def test_expired_job_gives_up_its_key(engine: Engine, session: Session) -> None:
    for state in ("pending", "failed"):
        (expired,) = insert_jobs(engine, state, unique_key=f"'{state}'", expires_at="now() - interval '1h'")
        new = via_add(session, unique_job(key=state))
        assert new.created
        assert via_add(session, unique_job(key=state)) == (new.id, False)
        session.commit()
        assert job_row(engine, expired)["state"] == "canceled"
        assert job_row(engine, expired)["last_error"].startswith("Expired")


def test_expired_job_keeps_its_key_while_it_is_running_or_locked(engine: Engine, session: Session) -> None:
    states = "processing", "failed", "pending"
    ids = [insert_jobs(engine, state, unique_key=f"'{state}'", expires_at="now()")[0] for state in states]

    with engine.begin() as other:
        other.execute(text("SELECT FROM job WHERE state = 'failed' FOR UPDATE"))
        running, locked, new = brooq.enqueue_many(session, [unique_job(key=state) for state in states])

    assert [running, locked, new.created] == [(ids[0], False), (ids[1], False), True]
