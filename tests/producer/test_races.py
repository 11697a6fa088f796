"""Concurrent producers with the same key create one row, and each gets the correct result."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Enqueued, Job
from tests.support.databases import has_lock_waiter
from tests.support.entry_points import via_add, via_enqueue_many
from tests.support.producer_app import enqueue_and_commit, keyed_job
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
