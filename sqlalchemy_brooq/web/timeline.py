"""The timeline on a job's page: a list of events, and a bar that shows where the time went.

A job stores only the timestamps of its latest attempt, so earlier attempts appear as a count.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from sqlalchemy_brooq.admin.jobs import JobView
from sqlalchemy_brooq.states import CLAIMABLE, LEASED, TERMINAL, JobState
from sqlalchemy_brooq.util import pluralize
from sqlalchemy_brooq.web.formatting import format_duration

BAR_WIDTH: Final = 1000
MIN_SEGMENT_WIDTH: Final = 8


@dataclass(frozen=True, slots=True)
class Event:
    """A past or upcoming event."""

    title: str
    timestamp: datetime | None = None
    detail: str = ""
    icon: str = "dot"
    is_upcoming: bool = False
    is_error: bool = False


@dataclass(slots=True)
class Segment:
    """A section of the bar. Position and width are in SVG units."""

    style: str
    label: str
    duration: timedelta
    x: int = 0
    width: int = 0


def iter_events(job: JobView, max_attempts: int | None = None) -> Iterator[Event]:
    """Yield the events of *job* in chronological order."""
    yield Event("Enqueued", job.created_at)
    if job.claimed_at is not None:
        yield from _attempt_events(job, max_attempts)
    elif job.state not in CLAIMABLE and job.created_at < job.available_at <= job.updated_at:
        yield Event("Ready", job.available_at)

    if job.is_ready:
        yield Event("Ready", job.available_at, f"waiting for a worker ({format_duration(job.waited)})")
    elif job.is_blocked:
        yield Event("Blocked", detail="waiting for its parents", is_upcoming=True)
    elif job.awaited_messages:
        detail = f"in {format_duration(job.available_at - job.as_of)}, unless a message arrives"
        yield Event("Stops waiting", job.available_at, detail, is_upcoming=True)
    elif job.state in CLAIMABLE:
        title = "Scheduled" if job.claimed_at is None else "Continues"
        if job.state is JobState.FAILED:
            title = "Next attempt"
        elif job.requeues:
            title = "Ready again"
        yield Event(title, job.available_at, f"in {format_duration(job.available_at - job.as_of)}", is_upcoming=True)
    elif job.state in TERMINAL:
        yield Event(job.state.capitalize(), job.updated_at, _describe_runtime(job), icon=job.state)


def describe_attempts(job: JobView, max_attempts: int | None) -> str:
    """Return the number of attempts so far, as in ``2 of 5`` if *max_attempts* is known."""
    # Expired leases do not count towards max_attempts. It may also have been lowered since the job ran.
    if max_attempts is None or job.attempts > max_attempts + job.requeues:
        return str(job.attempts)
    return f"{job.attempts} of {max_attempts + job.requeues}"


def build_segments(job: JobView) -> list[Segment]:
    """Return the non-empty segments of the bar, sized in proportion to their durations."""
    segments = [segment for segment in _split_lifetime(job) if segment.duration > timedelta(0)]
    total = sum((segment.duration for segment in segments), timedelta(0))
    flexible_width = BAR_WIDTH - MIN_SEGMENT_WIDTH * len(segments)
    x = 0
    for segment in segments:
        segment.x = x
        segment.width = MIN_SEGMENT_WIDTH + int(flexible_width * (segment.duration / total))
        x += segment.width
    return segments


def _attempt_events(job: JobView, max_attempts: int | None) -> Iterator[Event]:
    if job.attempts > 1:
        yield Event(pluralize(job.attempts - 1, "earlier attempt"), icon="failed")
    if job.requeues:
        title = pluralize(job.requeues, "expired lease")
        yield Event(title, detail="counted separately from failures", icon="failed", is_error=True)
    if job.state not in CLAIMABLE and job.waited is not None:
        yield Event("Ready", job.available_at, f"waited {format_duration(job.waited)} for a worker")
    title = f"Attempt {describe_attempts(job, max_attempts)} started"
    if job.state is JobState.PENDING or not job.attempts:
        title = "Last started"  # an attempt that ends in a sleep, a wait or a snooze is not counted
    yield Event(title, job.claimed_at, f"on {job.lease.worker}" if job.lease else "")
    if job.state is JobState.FAILED:
        yield Event("Attempt failed", job.updated_at, _describe_runtime(job), icon=job.state)
    if job.state in LEASED:
        yield Event("Processing", detail=f"for {format_duration(job.ran)}", icon=job.state)
        if job.lease is not None:
            yield _lease_event(job.lease.until, job.as_of)


def _lease_event(expires_at: datetime, now: datetime) -> Event:
    interval = format_duration(abs(expires_at - now))
    if expires_at > now:
        return Event("Lease expires", expires_at, f"in {interval}, unless renewed", is_upcoming=True)
    return Event("Lease expired", expires_at, f"{interval} ago; waiting for the reaper", is_error=True)


def _describe_runtime(job: JobView) -> str:
    return "" if job.ran is None else f"after running for {format_duration(job.ran)}"


def _split_lifetime(job: JobView) -> Iterator[Segment]:
    end = job.updated_at if job.state in TERMINAL else job.as_of
    if job.claimed_at is None:
        ready_at = min(max(job.available_at, job.created_at), end)
        yield Segment("scheduled", "blocked" if job.is_blocked else "not yet ready", ready_at - job.created_at)
        yield Segment("waiting", "waiting", end - ready_at)
        return
    if job.state not in CLAIMABLE and job.waited is not None:
        label = "not yet ready" if job.attempts <= 1 and not job.requeues else "earlier attempts"
        yield Segment("scheduled", label, job.available_at - job.created_at)
        yield Segment("waiting", "waiting", job.waited)
    else:
        yield Segment("scheduled", "before latest attempt", job.claimed_at - job.created_at)
    if job.ran is not None:
        yield Segment("running", "processing", job.ran)
    if job.state in CLAIMABLE:
        yield Segment("waiting", "since latest attempt", end - job.claimed_at - (job.ran or timedelta(0)))
