"""Bulk cancel and replay: rejected and locked jobs, copied columns and hooks."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, event, text
from sqlalchemy.exc import IntegrityError

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.admin.bulk import BulkResult, IdList, cancel_jobs, replay_jobs, select_jobs
from sqlalchemy_brooq.admin.jobs import JobQuery
from sqlalchemy_brooq.states import Enqueued, JobState
from tests.support.commands import invoke
from tests.support.graphs import resolve
from tests.support.operations import cancel, replay
from tests.support.queues import count_by_state, count_rows, transactions_on
from tests.support.recording import capture_notifications
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row

pytestmark = pytest.mark.extended


DEAD = JobQuery(states=frozenset({JobState.DEAD}))


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "CHUNK_SIZE", 10)


@pytest.fixture
def single_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "RETRY_DELAYS", (0.01,))


def test_cancel_ignores_key_share_lock(engine: Engine, single_retry: None) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as other:
        other.execute(text("SELECT id FROM job FOR KEY SHARE"))  # as the check of a foreign key does

        assert cancel(engine, [job_id]).changed == 1


@pytest.mark.parametrize("operation", [cancel_jobs, replay_jobs])
def test_rejected_job_does_not_block_others(
    engine: Engine, small_batches: None, operation: Callable[..., None]
) -> None:
    ids, counts = sorted(insert_jobs(engine, "failed" if operation is cancel_jobs else "dead", count=25)), BulkResult()
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET payload = '1' WHERE id = ANY (:ids)"), {"ids": [ids[3], ids[12]]})
        connection.execute(
            text("ALTER TABLE job ADD CONSTRAINT is_fine CHECK (payload <> '1' OR state = 'never') NOT VALID")
        )

    with pytest.raises(IntegrityError, match="is_fine"):
        operation(transactions_on(engine), IdList(ids), counts=counts)

    assert counts == BulkResult(changed=23)


def test_locked_jobs_are_retried_last(engine: Engine, small_batches: None) -> None:
    ids = insert_jobs(engine, "pending", count=25)
    held = sorted(ids)[:15]
    released = threading.Event()

    def on_progress() -> None:
        if count_by_state(engine) == {"canceled": 10, "pending": 15} and not released.is_set():
            other.rollback()
            released.set()

    with engine.connect() as other:
        other.execute(text("SELECT id FROM job WHERE id = ANY(:ids) FOR UPDATE"), {"ids": held})
        counts = cancel(engine, ids, progress=on_progress)

    assert released.is_set()
    assert counts == BulkResult(changed=25)


def test_single_and_bulk_replay_copy_the_same_columns(engine: Engine) -> None:
    copied = {"headers": {"tenant": "a"}, "scheduled_at": "2030-01-01T00:00:00+00:00"}
    meta = json.dumps({**copied, "chained_by": "x", "replays": "y"})
    dropped: dict[str, Any] = {"expires_at": "now()", "debounce_key": "'d'", "errors": "'[]'", "progress": "'{}'"}
    ids = insert_jobs(engine, "dead", count=2, meta=f"'{meta}'", concurrency_key="'k'", **dropped)
    cleared = insert_jobs(engine, "done", meta="jsonb_build_object('payload_cleared', true)")
    with engine.begin() as connection:
        earlier = brooq.enqueue(connection, brooq.Job("t", concurrency_key="k"))
        brooq.replay(connection, ids[0])
    replays: dict[UUID, Enqueued] = {}

    assert replay(engine, ids + cleared, replays=replays) == BulkResult(changed=1, already=1, cleared=1)

    for job_id in ids:
        row = job_row(engine, replays[job_id].id)
        assert (row["meta"], row["concurrency_key"]) == (
            {**copied, "replays": str(job_id), "continues": [str(job_id)]},
            "k",
        )
        assert [row[name] for name in dropped] == [None] * len(dropped)
        assert row["created_at"] > job_row(engine, earlier.id)["created_at"]


def test_replay_notifies_workers(engine: Engine, database_url: URL) -> None:
    ids = [*insert_jobs(engine, "dead", count=3), *insert_jobs(engine, "dead", topic="other")]

    with capture_notifications(database_url) as notifications:
        replay(engine, ids)

        assert sorted(notifications()) == ["other", "t"]


def test_replay_skips_job_with_uncommitted_replay(engine: Engine, single_retry: None) -> None:
    ids = sorted(insert_jobs(engine, "dead", count=7))

    with engine.begin() as other:
        brooq.replay(other, ids[4])
        counts = replay(engine, ids)

    assert counts == BulkResult(changed=6, locked=1)
    assert replay(engine, ids) == BulkResult(already=7)


def test_bulk_actions_use_read_committed(engine: Engine) -> None:
    serializable = engine.execution_options(isolation_level="SERIALIZABLE")
    levels = set()
    event.listen(
        serializable,
        "before_cursor_execute",
        lambda connection, *_: levels.add(connection.get_isolation_level()),
    )
    ids = insert_jobs(engine, "dead", count=3)

    assert select_jobs(transactions_on(serializable), DEAD).counts == {"dead": 3}
    assert replay(serializable, ids).changed == 3
    assert cancel(serializable, ids).changed == 3
    assert levels == {"READ COMMITTED"}


def test_cancel_command_counts_hooks(engine: Engine) -> None:
    insert_jobs(engine, "failed")
    for state in ("pending", "processing", "done"):
        insert_jobs(engine, state, on_failure="'hook'")

    result = invoke("cancel", "--topic", "t", url=engine.url, stdin="y\n")
    resolve(engine)

    assert "Cancel 3 jobs (1 pending, 1 processing, 1 failed; starts 2 hooks)?" in result.err
    assert result.out == "canceled 3 jobs, which starts 2 hooks\n"
    assert count_rows(engine, "job WHERE topic = 'hook'") == 2
