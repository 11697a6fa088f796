"""Bulk cancel and replay: batches, interruptions, locked jobs and concurrent changes."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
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
from tests.support.operations import cancel, replay
from tests.support.queues import MakeQueue, all_settled, count_by_state, transactions_on
from tests.support.recording import capture_commits, capture_notifications
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.extended


DEAD = JobQuery(states=frozenset({JobState.DEAD}))


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "BATCH_SIZE", 10)


@pytest.fixture
def single_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "RETRY_DELAYS", (0.01,))


def run_twice_concurrently(work: Callable[[], BulkResult]) -> list[BulkResult]:
    barrier = threading.Barrier(2)

    def begin(_: int) -> BulkResult:
        barrier.wait()
        return work()

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(begin, range(2)))


def test_selection_is_sorted_by_id(engine: Engine) -> None:
    ids = [UUID(int=n) for n in (3, 1, 4, 2, 5)]
    for id_ in ids:
        insert_jobs(engine, "done", id=f"'{id_}'")

    selection = select_jobs(transactions_on(engine), JobQuery(topics=("t",)))

    assert list(selection.ids.batches()) == [sorted(ids)]


def test_cancel_ignores_key_share_lock(engine: Engine, single_retry: None) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as other:
        other.execute(text("SELECT id FROM job FOR KEY SHARE"))  # as the check of a foreign key does

        assert cancel(engine, [job_id]).changed == 1


def test_each_batch_commits_separately(engine: Engine, small_batches: None) -> None:
    ids, canceled = insert_jobs(engine, "pending", count=35), []

    cancel(engine, ids, progress=lambda: canceled.append(count_by_state(engine).get("canceled")))

    assert canceled == [10, 20, 30, 35]


def test_counts_are_correct_after_interrupt(engine: Engine, small_batches: None) -> None:
    ids, counts = insert_jobs(engine, "pending", count=35), BulkResult()

    def on_progress() -> None:
        if counts.total >= 20:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        cancel_jobs(transactions_on(engine), IdList(sorted(ids)), counts=counts, progress=on_progress)

    assert counts == BulkResult(changed=20)
    assert count_by_state(engine) == {"canceled": 20, "pending": 15}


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


def test_permanently_locked_jobs_are_counted(engine: Engine, single_retry: None) -> None:
    ids = insert_jobs(engine, "pending", count=5)

    with engine.begin() as other:
        other.execute(text("SELECT id FROM job WHERE id = ANY(:ids) FOR UPDATE"), {"ids": ids[:2]})
        counts = cancel(engine, ids)

    assert counts == BulkResult(changed=3, locked=2)


def test_cancel_counts_are_exact_while_workers_run(engine: Engine, make_queue: MakeQueue, small_batches: None) -> None:
    queue = make_queue(engine)
    ids = insert_jobs(engine, "pending", count=400)
    queue.register("t", lambda claim: claim.wait(WAIT_TIMEOUT if claim.id == ids[-1] else 0.001))

    with queue:
        eventually(lambda: count_by_state(engine).get("done", 0) > 10)
        counts = cancel(engine, ids)
        eventually(all_settled(engine))

    assert counts.locked == counts.ineligible == 0
    assert count_by_state(engine) == {"canceled": counts.changed, "done": counts.already}
    assert counts.changed > 0


def test_concurrent_cancels_count_each_job_once(engine: Engine, small_batches: None) -> None:
    ids = insert_jobs(engine, "pending", count=300)

    one, other = run_twice_concurrently(lambda: cancel(engine, ids))

    assert one.changed + other.changed == 300
    assert one.already == other.changed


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


def test_changes_are_published_to_local_queues(engine: Engine) -> None:
    dead, running = insert_jobs(engine, "dead", count=3), insert_jobs(engine, "processing")

    with capture_commits() as commits:
        replay(engine, dead)
        cancel(engine, running)

    assert [(dict(note.counts), set(note.holders)) for note in commits] == [({("t", True): 3}, set()), ({}, {"w1"})]


def test_concurrent_replays_copy_each_job_once(engine: Engine, small_batches: None) -> None:
    ids = insert_jobs(engine, "dead", count=300)

    one, other = run_twice_concurrently(lambda: replay(engine, ids))

    assert one.changed + other.changed == 300
    assert one.already == other.changed
    assert count_by_state(engine) == {"dead": 300, "pending": 300}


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
    assert cancel(serializable, ids).already == 3
    assert levels == {"READ COMMITTED"}
