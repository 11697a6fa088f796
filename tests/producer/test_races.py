"""Concurrent producers with the same key create one row, and each gets the correct result."""

from __future__ import annotations

import random
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Enqueued, Job
from tests.support.databases import has_lock_waiter
from tests.support.entry_points import via_add, via_enqueue_many
from tests.support.producer_app import enqueue_and_commit, keyed_job
from tests.support.recording import committed_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually


def start_race(
    engine: Engine, pool: ThreadPoolExecutor, first: Session, entry_point: Any
) -> tuple[Enqueued, Future[Enqueued]]:
    """Insert a key in *first*, and start a second producer that blocks on it."""
    result = brooq.enqueue(first, keyed_job())
    second = pool.submit(enqueue_and_commit, engine, entry_point)
    eventually(lambda: has_lock_waiter(engine))
    return result, second


@pytest.mark.parametrize("entry_point", [via_add, pytest.param(via_enqueue_many, marks=pytest.mark.extended)])
def test_second_producer_inserts_if_first_rolls_back(
    engine: Engine, session: Session, pool: ThreadPoolExecutor, entry_point: Any
) -> None:
    _, second = start_race(engine, pool, session, entry_point)
    session.rollback()

    assert second.result().created
    assert [row.id for row in committed_jobs(engine)] == [second.result().id]


@pytest.mark.parametrize("entry_point", [via_add, pytest.param(via_enqueue_many, marks=pytest.mark.extended)])
def test_second_producer_gets_existing_job_if_first_commits(
    engine: Engine, session: Session, pool: ThreadPoolExecutor, entry_point: Any
) -> None:
    first, second = start_race(engine, pool, session, entry_point)
    session.commit()

    assert second.result() == (first.id, False)
    assert [row.id for row in committed_jobs(engine)] == [first.id]


def test_insert_is_retried_if_conflicting_row_is_deleted(engine: Engine) -> None:
    enqueue_and_commit(engine, brooq.enqueue)

    def delete_first(_conn: Any, _cursor: Any, statement: str, *_: Any) -> None:
        if "LATERAL" in statement and deletions:
            deletions.pop()
            with engine.begin() as other:
                other.execute(text("DELETE FROM job"))

    deletions = [1]
    event.listen(engine, "before_cursor_execute", delete_first)
    result = enqueue_and_commit(engine, brooq.enqueue)

    assert result.created
    assert [row.id for row in committed_jobs(engine)] == [result.id]


def test_cancel_waits_for_uncommitted_outcome(engine: Engine, session: Session, pool: ThreadPoolExecutor) -> None:
    job_id = brooq.enqueue(session, Job("t")).id
    session.commit()
    session.execute(text("UPDATE job SET state = 'done'"))

    def cancel() -> bool:
        with Session(engine) as other, other.begin():
            return brooq.cancel(other, job_id)

    canceling = pool.submit(cancel)
    eventually(lambda: has_lock_waiter(engine))
    session.commit()

    assert canceling.result() is False
    assert [row.state for row in committed_jobs(engine)] == ["done"]


@pytest.mark.extended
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


@pytest.mark.extended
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
