"""The steps, sleeps and waits of a job as a timeline, whose last row shows the job's current state.

Only the end of a step is stored. Its start is taken from the end of the previous step or from the start of its attempt.
A job only stores when its latest attempt started, so the first step of an earlier attempt has no known duration.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal

from sqlalchemy_brooq.admin.details import JobDetails, Message, Step
from sqlalchemy_brooq.states import MAX_ERRORS, TERMINAL, JobState
from sqlalchemy_brooq.util import pluralize
from sqlalchemy_brooq.web.formatting import format_duration, format_period, format_timestamp
from sqlalchemy_brooq.web.timeline import BAR_WIDTH, MIN_SEGMENT_WIDTH


@dataclass(slots=True)
class Entry:
    """A row of the timeline. `x` and `width` place its bar, in SVG units."""

    kind: Literal["step", "error", "sleep", "message", "next"]
    name: str
    text: str
    start: datetime | None
    end: datetime
    is_current: bool = False
    has_value: bool = False
    """Whether `text` is a result, an error or a message, instead of a description."""
    is_repeated: bool | None = None
    """For a failed step of a dead or canceled job, whether a replay calls the step again."""
    x: int = 0
    width: int = 0

    @property
    def duration(self) -> timedelta | None:
        """How long the step, sleep or wait took, or has taken so far; ``None`` if its start is unknown."""
        return None if self.start is None else self.end - self.start


def build_entries(job: JobDetails) -> list[Entry]:
    """Return the timeline of the job's latest steps and messages; empty if it has none."""
    entries = [*(_step_entry(job, step) for step in job.steps), *(_wait_entry(job, each) for each in job.messages)]
    if not entries:
        return []
    entries.sort(key=lambda entry: (entry.is_current, entry.end))
    if job.state is not JobState.DONE and not entries[-1].is_current:
        entries.append(_next_entry(job))
    _find_starts(job, entries)
    _place_bars(entries)
    return entries


def _now(job: JobDetails) -> datetime:
    return job.updated_at if job.state in TERMINAL else job.as_of


def _step_entry(job: JobDetails, step: Step) -> Entry:
    if step.error is not None:
        is_repeated = next((each.is_repeated for each in job.failed_steps if each.name == step.name), None)
        return Entry("error", step.name, step.error, None, step.created_at, has_value=True, is_repeated=is_repeated)
    if step.sleep is None:
        return Entry("step", step.name, step.result.text, None, step.created_at, has_value=True)
    end, now = step.created_at + step.sleep, _now(job)
    text = f"sleep of {format_period(step.sleep)}, until {format_timestamp(end)} UTC"
    if end > now and job.state not in TERMINAL:
        text += f" ({format_duration(end - now)} left)"
    is_current = end > now and job.state is not JobState.DONE
    return Entry("sleep", step.name, text, step.created_at, min(end, now), is_current)


def _wait_entry(job: JobDetails, message: Message) -> Entry:
    if message.created_at is not None:
        text = message.value.text if message.value else "timed out"
        return Entry("message", message.name, text, None, message.created_at, has_value=bool(message.value))
    if message.name in job.awaited_messages and message.deadline:
        text = f"waiting for this message until {format_timestamp(message.deadline)} UTC"
        return Entry("message", message.name, text, job.updated_at, job.as_of, is_current=True)
    was_canceled_here = job.state is JobState.CANCELED and job.ran is None
    return Entry("message", message.name, "not sent", None, _now(job), is_current=was_canceled_here)


def _next_entry(job: JobDetails) -> Entry:
    """Return the row "Next step" with the job's current state. A step's name is unknown until the step has ended."""
    descriptions = {
        JobState.PROCESSING: "running",
        JobState.PENDING: "waiting to continue",
        JobState.FAILED: "failed, and waiting for a retry",
        JobState.DEAD: "failed; a replay continues here",
        JobState.CANCELED: "canceled; a replay continues here",
    }
    if kept := sum(not step.is_repeated for step in job.failed_steps):
        ending = "failed" if job.state is JobState.DEAD else "canceled"
        descriptions[job.state] = f"{ending}; a replay keeps the stored error of {pluralize(kept, 'step')}"
    end = job.updated_at if job.state is JobState.FAILED else _now(job)
    return Entry("next", "Next step", descriptions[job.state], None, end, is_current=True)


def _find_starts(job: JobDetails, entries: list[Entry]) -> None:
    previous: Entry | None = None
    for entry in entries:
        if entry.kind == "message":
            was_awaited = any(each.name == entry.name and each.deadline for each in job.messages)
            if not was_awaited:
                continue  # it was sent early, while a step was running
            if entry.start is None and previous is not None:
                entry.start = previous.end
        elif entry.kind != "sleep" and (entry.kind != "next" or job.ran is not None):
            entry.start = _start_of_step(job, entry, previous)
        previous = entry


def _start_of_step(job: JobDetails, step: Entry, previous: Entry | None) -> datetime | None:
    if job.claimed_at is not None and job.claimed_at <= step.end:
        return min(max(job.claimed_at, previous.end), step.end) if previous else job.claimed_at
    if previous is None or previous.kind not in ("step", "error"):
        return None
    is_interrupted = any(previous.end <= time <= step.end for time in _interruptions(job))
    return None if is_interrupted or previous.end < _history_start(job) else previous.end


def _interruptions(job: JobDetails) -> Iterator[datetime]:
    return (attempt.at for attempt in job.errors if attempt.at and attempt.at.tzinfo)


def _history_start(job: JobDetails) -> datetime:
    """Return the time from which ``job.errors`` lists every failed attempt.

    The list keeps only the latest `MAX_ERRORS`, and a replay does not have the errors of its original.
    """
    return min(_interruptions(job), default=job.created_at) if len(job.errors) >= MAX_ERRORS else job.created_at


def _place_bars(entries: list[Entry]) -> None:
    first = min(entry.start or entry.end for entry in entries)
    total = max(entry.end for entry in entries) - first or timedelta(seconds=1)
    flexible_width = BAR_WIDTH - MIN_SEGMENT_WIDTH
    for entry in entries:
        entry.x = int(flexible_width * (((entry.start or entry.end) - first) / total))
        entry.width = MIN_SEGMENT_WIDTH + int(flexible_width * max((entry.duration or timedelta(0)) / total, 0))
