"""The events and the bar on a job's page."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest

from sqlalchemy_brooq.admin.jobs import JobView
from sqlalchemy_brooq.states import JobState, Lease
from sqlalchemy_brooq.web import timeline

NOON = datetime(2026, 12, 1, 12, tzinfo=UTC)
JOB_ID = UUID("0197a5a0-0000-7000-8000-0000c01dcafe")


def seconds(count: float) -> timedelta:
    return timedelta(seconds=count)


def make_job(state: JobState, lease: Lease | None = None, **fields: Any) -> JobView:
    defaults: dict[str, Any] = {
        "id": JOB_ID,
        "topic": "t",
        "priority": 0,
        "attempts": 0,
        "requeues": 0,
        "available_at": NOON,
        "claimed_at": None,
        "locked_by": lease and lease.worker,
        "locked_until": lease and lease.until,
        "created_at": NOON,
        "updated_at": NOON,
        "as_of": NOON + seconds(60),
    }
    return JobView(state=state, **{**defaults, **fields})


CASES: list[tuple[JobView, list[str]]] = [
    (make_job(JobState.PENDING), ["Enqueued", "Ready"]),
    (make_job(JobState.PENDING, available_at=NOON + seconds(90)), ["Enqueued", "Scheduled"]),
    (make_job(JobState.CANCELED), ["Enqueued", "Canceled"]),
    (
        make_job(JobState.PROCESSING, attempts=1, claimed_at=NOON + seconds(5), lease=Lease("w", NOON + seconds(65))),
        ["Enqueued", "Ready", "Attempt 1 started", "Processing", "Lease expires"],
    ),
    (
        make_job(JobState.PROCESSING, attempts=1, claimed_at=NOON + seconds(5), lease=Lease("w", NOON + seconds(55))),
        ["Enqueued", "Ready", "Attempt 1 started", "Processing", "Lease expired"],
    ),
    (
        make_job(JobState.FAILED, attempts=2, claimed_at=NOON + seconds(5), updated_at=NOON + seconds(6)),
        ["Enqueued", "1 earlier attempt", "Attempt 2 started", "Attempt failed", "Ready"],
    ),
    (
        make_job(JobState.PENDING, attempts=1, requeues=1, claimed_at=NOON, available_at=NOON + seconds(50)),
        ["Enqueued", "1 expired lease", "Last started", "Ready"],
    ),
    (
        make_job(
            JobState.DEAD,
            attempts=3,
            claimed_at=NOON + seconds(20),
            available_at=NOON + seconds(10),
            lease=Lease("w", NOON + seconds(80)),
            updated_at=NOON + seconds(30),
        ),
        ["Enqueued", "2 earlier attempts", "Ready", "Attempt 3 started", "Dead"],
    ),
]


@pytest.mark.parametrize(("job", "titles"), CASES)
def test_events(job: JobView, titles: list[str]) -> None:
    assert [entry.title for entry in timeline.iter_events(job)] == titles


@pytest.mark.parametrize("job", [job for job, _ in CASES if job.state in ("processing", "canceled", "dead")])
def test_segments_cover_lifetime_and_are_visible(job: JobView) -> None:
    segments = timeline.build_segments(job)

    end = job.updated_at if job.state in ("canceled", "dead") else job.as_of
    assert sum((segment.duration for segment in segments), timedelta()) == end - job.created_at
    assert all(segment.width >= timeline.MIN_SEGMENT_WIDTH for segment in segments)
    assert sum(segment.width for segment in segments) <= timeline.BAR_WIDTH
