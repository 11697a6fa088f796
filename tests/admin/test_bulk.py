"""Bulk cancel and replay: which jobs change, and how they are counted."""

from __future__ import annotations

from uuid import UUID

from sqlalchemy import URL, Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin.bulk import BulkResult, select_jobs
from sqlalchemy_brooq.admin.jobs import JobQuery
from sqlalchemy_brooq.states import CLAIMABLE, Enqueued, JobState
from tests.support.operations import cancel, replay
from tests.support.queues import count_by_state, transactions_on
from tests.support.recording import capture_notifications
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row

VARYING_COLUMNS = ("id", "idempotency_key", "meta", "created_at", "updated_at", "available_at")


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
