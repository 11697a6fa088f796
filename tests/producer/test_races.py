"""Concurrent producers with the same key create one row, and each gets the correct result."""

from __future__ import annotations

from collections.abc import Callable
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
from tests.support.producer_app import Order, enqueue_and_commit, keyed_job, listen_once
from tests.support.recording import committed_jobs
from tests.support.waiting import eventually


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


def add_with_other_changes(session: Session, jobs: list[Job]) -> None:
    session.add_all([Order(), *jobs])


def enqueue_as_parents(session: Session, jobs: list[Job]) -> None:
    brooq.enqueue(session, Job("child", depends_on=jobs))


def add_in_several_statements(session: Session, jobs: list[Job]) -> None:
    for job in jobs:
        job.payload = "x" * 2**20
    session.add_all(jobs)


def enqueue_after_commit(session: Session, jobs: list[Job]) -> None:
    listen_once(session, "after_commit", lambda: brooq.enqueue_many(session, jobs))


@pytest.mark.parametrize(
    ("key", "insert"),
    [
        ("idempotency_key", Session.add_all),
        ("debounce_key", brooq.enqueue_many),
        pytest.param("unique_key", brooq.enqueue_many, marks=pytest.mark.extended),
        pytest.param("unique_key", add_with_other_changes, marks=pytest.mark.extended),
        pytest.param("idempotency_key", enqueue_as_parents, marks=pytest.mark.extended),
        pytest.param("idempotency_key", add_in_several_statements, marks=pytest.mark.extended),
        pytest.param("idempotency_key", enqueue_after_commit, marks=pytest.mark.extended),
    ],
)
def test_bulk_inserts_with_shared_keys_do_not_deadlock(
    shop: Engine, session: Session, pool: ThreadPoolExecutor, key: str, insert: Callable[[Session, list[Job]], object]
) -> None:
    """While the bulk insert waits for its smallest key, it must not hold the others."""

    def job(value: str) -> Job:
        options: dict[str, Any] = {key: value}
        return Job("t", **options)

    def insert_unsorted() -> None:
        with Session(shop) as other, other.begin():
            insert(other, [job("b"), job("a"), job("c")])

    brooq.enqueue(session, job("a"))
    bulk = pool.submit(insert_unsorted)
    eventually(lambda: has_lock_waiter(shop))
    created = [brooq.enqueue(session, job(value)).created for value in "bc"]
    session.commit()
    bulk.result()

    assert created == [True, True]
    assert [row.topic for row in committed_jobs(shop)].count("t") == 3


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
