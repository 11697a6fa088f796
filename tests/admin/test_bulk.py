"""Bulk cancel and replay: which jobs change, and how they are counted."""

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
from sqlalchemy_brooq.states import CLAIMABLE, Enqueued, JobState
from tests.support.commands import invoke
from tests.support.graphs import resolve
from tests.support.operations import cancel, replay
from tests.support.queues import count_by_state, count_rows, transactions_on
from tests.support.recording import capture_notifications
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row

VARYING_COLUMNS = ("id", "idempotency_key", "meta", "created_at", "updated_at", "available_at")


DEAD = JobQuery(states=frozenset({JobState.DEAD}))


def test_selection_is_a_snapshot_with_counts(engine: Engine) -> None:
    ids = [*insert_jobs(engine, "pending", count=3), *insert_jobs(engine, "failed", count=2)]
    insert_jobs(engine, "pending", topic="other")
    insert_jobs(engine, "done")

    selection = select_jobs(transactions_on(engine), JobQuery(topics=("t",), states=CLAIMABLE))
    insert_jobs(engine, "pending")

    assert [job_id for chunk in selection.ids.chunks() for job_id in chunk] == sorted(ids)
    assert selection.counts == {"pending": 3, "failed": 2}


def test_cancel_counts_each_result(engine: Engine) -> None:
    ids = {state: insert_jobs(engine, state, count=2) for state in JobState}
    missing_id = UUID(int=7)

    counts = cancel(engine, [missing_id, *(job_id for group in ids.values() for job_id in group)])

    assert counts == BulkResult(changed=6, already=6, missing=[missing_id])
    assert count_by_state(engine) == {"canceled": 8, "done": 2, "dead": 2}
    assert job_row(engine, ids[JobState.PROCESSING][0])["locked_by"] == "w1"  # kept as a record


def test_cancel_skips_jobs_in_other_states(
    engine: Engine,
) -> None:
    pending, (processing,) = insert_jobs(engine, "pending", count=2), insert_jobs(engine, "processing")

    counts = cancel(engine, [*pending, processing], states={JobState.PENDING})

    assert counts == BulkResult(changed=2, ineligible=1)
    assert job_row(engine, processing)["state"] == "processing"


def test_cancel_notifies_lease_holders(engine: Engine, database_url: URL) -> None:
    ids = insert_jobs(engine, "processing", count=3)

    with capture_notifications(database_url) as notifications:
        cancel(engine, ids)

        assert notifications() == ["cancel:w1"]


def test_replay_copies_each_finished_job(engine: Engine) -> None:
    ids = {state: insert_jobs(engine, state, count=2, priority="1", payload="'{\"n\": 1.50}'") for state in JobState}
    finished = [*ids[JobState.DONE], *ids[JobState.DEAD], *ids[JobState.CANCELED]]
    active = [*ids[JobState.PENDING], *ids[JobState.PROCESSING], *ids[JobState.FAILED]]
    with engine.begin() as connection:
        first = brooq.replay(connection, finished[0])
    missing_id = UUID(int=7)
    replays: dict[UUID, Enqueued] = {}

    counts = replay(engine, [*finished, *active, missing_id], replays=replays)

    assert counts == BulkResult(changed=5, already=1, ineligible=6, missing=[missing_id])
    assert replays.pop(finished[0]) == (first.id, False)
    assert replays.keys() == {*finished[1:]}
    for original, (new, created) in replays.items():
        assert created
        with engine.begin() as connection:
            assert brooq.replay(connection, original) == (new, False)  # the same key, the same job
        found, reference = job_row(engine, new), job_row(engine, first.id)
        assert found["meta"]["replays"] == str(original)
        assert {**found, **dict.fromkeys(VARYING_COLUMNS)} == {**reference, **dict.fromkeys(VARYING_COLUMNS)}


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "CHUNK_SIZE", 10)


@pytest.fixture
def single_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "RETRY_DELAYS", (0.01,))


@pytest.mark.extended
def test_cancel_ignores_key_share_lock(engine: Engine, single_retry: None) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as other:
        other.execute(text("SELECT id FROM job FOR KEY SHARE"))  # as the check of a foreign key does

        assert cancel(engine, [job_id]).changed == 1


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_replay_notifies_workers(engine: Engine, database_url: URL) -> None:
    ids = [*insert_jobs(engine, "dead", count=3), *insert_jobs(engine, "dead", topic="other")]

    with capture_notifications(database_url) as notifications:
        replay(engine, ids)

        assert sorted(notifications()) == ["other", "t"]


@pytest.mark.extended
def test_replay_skips_job_with_uncommitted_replay(engine: Engine, single_retry: None) -> None:
    ids = sorted(insert_jobs(engine, "dead", count=7))

    with engine.begin() as other:
        brooq.replay(other, ids[4])
        counts = replay(engine, ids)

    assert counts == BulkResult(changed=6, locked=1)
    assert replay(engine, ids) == BulkResult(already=7)


@pytest.mark.extended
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


@pytest.mark.extended
def test_cancel_command_counts_hooks(engine: Engine) -> None:
    insert_jobs(engine, "failed")
    for state in ("pending", "processing", "done"):
        insert_jobs(engine, state, on_failure="'hook'")

    result = invoke("cancel", "--topic", "t", url=engine.url, stdin="y\n")
    resolve(engine)

    assert "Cancel 3 jobs (1 pending, 1 processing, 1 failed; starts 2 hooks)?" in result.err
    assert result.out == "canceled 3 jobs, which starts 2 hooks\n"
    assert count_rows(engine, "job WHERE topic = 'hook'") == 2
