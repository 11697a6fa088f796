"""Reports what the engine does: writes log lines, updates the metrics, and passes events to the consumer's
callbacks.

The texts and fields of the log are defined here. No payload is ever logged.
"""

from __future__ import annotations

import contextlib
import contextvars
import logging
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Final, Protocol, TypeVar

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.errors import AttemptTimeout
from sqlalchemy_brooq.states import SUCCESS, Event, JobEvent, JobState, LogEvent, Outcome, OutcomeLabel
from sqlalchemy_brooq.telemetry.logs import fields, format_traceback
from sqlalchemy_brooq.telemetry.logs import fields as job_fields
from sqlalchemy_brooq.util.durations import format_duration
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.store import ReapedJob

# Calls the callbacks that were registered with `Queue.on`, on a separate thread.
#
# So callbacks can't delay or break the worker. The worker puts events into a queue of limited size. If the queue is
# full,
# events are dropped; they are counted, and a warning is logged.


CAPACITY: Final = 10_000
"""The most events that wait for callbacks."""

Callback = Callable[[JobEvent], object]
Callbacks = Mapping[Event, Sequence[Callback]]


class Hooks:
    """Calls callbacks one after the other, in the order of the events.

    Args:
        callbacks: The callbacks for each event.
        dropped: Called with each event that is dropped.
        capacity: The most events that may wait.
    """

    def __init__(
        self, callbacks: Callbacks, dropped: Callable[[Event], object] = lambda _: None, capacity: int = CAPACITY
    ) -> None:
        self._callbacks = {event: tuple(some) for event, some in callbacks.items() if some}
        self._dropped = dropped
        self._capacity = capacity
        self._change = threading.Condition()
        self._waiting: deque[JobEvent] = deque()
        self._missed = 0
        self._ending = False
        self._thread: threading.Thread | None = None

    def __contains__(self, event: Event) -> bool:
        """Return whether there are callbacks for *event*."""
        return event in self._callbacks

    def put(self, event: JobEvent) -> None:
        """Add an event for which there are callbacks, and return at once."""
        with self._change:
            has_room = len(self._waiting) < self._capacity
            if has_room:
                self._waiting.append(event)
                self._change.notify()
            else:
                self._missed += 1
            begins = self._missed == 1 and not has_room
        if not has_room:
            self._dropped(event.event)
        if begins:
            text = "%d events wait for slow callbacks: until there is room again, further ones are dropped"
            log.warning(text, self._capacity, extra={"event": LogEvent.EVENTS_DROPPED.value})

    def start(self) -> None:
        """Start the thread, if there are callbacks."""
        if self._callbacks:
            # With the context variables from when the queue was started, as for handlers.
            context = contextvars.copy_context()
            thread = threading.Thread(target=context.run, args=[self._run], name="brooq-hooks", daemon=True)
            thread.start()
            self._thread = thread

    def stop(self, timeout: float) -> None:
        """Wait up to *timeout* seconds for the callbacks of the remaining events, drop the others, and end the
        thread.
        """
        with self._change:
            self._ending = True
            self._change.notify()
        if self._thread is None or self._thread is threading.current_thread():
            return  # a callback stops the queue: the thread ends after it
        self._thread.join(timeout)
        with self._change:
            left, self._waiting = self._waiting, deque()
            missed, self._missed = self._missed + len(left), 0
        for event in left:
            self._dropped(event.event)
        _tell_missed(missed)

    def _run(self) -> None:
        while (event := self._next()) is not None:
            for callback in self._callbacks[event.event]:
                self._call(callback, event)

    def _next(self) -> JobEvent | None:
        with self._change:
            self._change.wait_for(lambda: self._waiting or self._ending)
            event = self._waiting.popleft() if self._waiting else None
            missed = 0
            # Log the dropped events once the queue is half empty, not for each place that becomes free.
            if len(self._waiting) <= self._capacity // 2:
                missed, self._missed = self._missed, 0
        _tell_missed(missed)
        return event

    def _call(self, callback: Callback, event: JobEvent) -> None:
        try:
            callback(event)
        except BaseException as error:  # noqa: BLE001 - a thread's top: the next event is told all the same
            about = {"event": LogEvent.CALLBACK_RAISED.value, **fields(event.job_id, event.topic, event.attempt)}
            text = "a callback of %s raised, about %s %s attempt %d\n%s"
            place = event.event, event.topic, event.job_id, event.attempt
            # Not log.exception(), whose traceback would have the parameters of a database error.
            log.error(text, *place, format_traceback(error), extra=about)


def _tell_missed(count: int) -> None:
    if count:
        text = "%d events were dropped: callbacks are slower than the jobs"
        log.warning(text, count, extra={"event": LogEvent.EVENTS_DROPPED.value})


DIED: Final = "the lease expired more often than max_requeues allows"

T = TypeVar("T")

LEVELS: Final = {
    Event.CLAIMED: logging.DEBUG,
    Event.DONE: logging.INFO,
    Event.FAILED: logging.WARNING,
    Event.DEAD: logging.ERROR,
    Event.CANCELED: logging.INFO,
    Event.REQUEUED: logging.INFO,
}


class Meter(Protocol):
    """The part of `Metrics` that the engine uses."""

    def claimed(self, topic: str, count: int) -> None: ...  # noqa: D102 - named by the metrics
    def settled(self, topic: str, label: OutcomeLabel, count: int = 1) -> None: ...  # noqa: D102
    def attempted(self, topic: str, seconds: float) -> None: ...  # noqa: D102
    def requeued(self, topic: str, reason: str, count: int) -> None: ...  # noqa: D102
    def hung(self, topic: str) -> None: ...  # noqa: D102
    def busy(self, topic: str, change: int) -> None: ...  # noqa: D102


class Listeners(Protocol):
    """The part of `hooks.Hooks` that is used here."""

    def __contains__(self, event: Event) -> bool: ...
    def put(self, event: JobEvent) -> None: ...  # noqa: D102 - see there


class EventReporter:
    """Reports events of one worker.

    Args:
        meter: The metrics.
        listeners: The consumer's callbacks.
    """

    def __init__(self, meter: Meter, listeners: Listeners | None = None) -> None:
        self._meter = meter
        self._listeners = listeners
        self._clamped: set[str] = set()
        self._began: deque[str] = deque()
        self._ended: deque[tuple[str, float]] = deque()

    def claimed(self, claims: Sequence[Claim]) -> None:
        """Report that jobs were claimed."""
        for topic, count in Counter(claim.topic for claim in claims).items():
            self._meter.claimed(topic, count)
        if self._is_heard(Event.CLAIMED):
            self._tell(JobEvent(Event.CLAIMED, claim.id, claim.topic, claim.attempt) for claim in claims)

    def settled(self, claim: Claim, outcome: Outcome) -> None:
        """Report that an outcome was written."""
        if outcome.event is Event.REQUEUED:
            self._meter.requeued(claim.topic, "shutdown", 1)
        else:
            self._meter.settled(claim.topic, outcome.label)
        if self._is_heard(outcome.event):
            self._tell([JobEvent(outcome.event, claim.id, claim.topic, claim.attempt, outcome.error)])

    def settled_all(self, settled: Sequence[tuple[Claim, Outcome]]) -> None:
        """Report that a batch of outcomes was written."""
        plain = Counter(claim.topic for claim, outcome in settled if outcome is SUCCESS)
        for topic, count in plain.items():
            self._meter.settled(topic, OutcomeLabel.DONE, count)
        is_heard = self._is_heard(Event.DONE)
        for claim, outcome in settled:
            if outcome is not SUCCESS:
                self.settled(claim, outcome)
            elif is_heard:
                self._tell([JobEvent(Event.DONE, claim.id, claim.topic, claim.attempt)])

    def lost(self, claim: Claim) -> None:
        """Report that the outcome of a claim could not be written, because it no longer held the job."""
        self._meter.settled(claim.topic, OutcomeLabel.LOST)
        extra = {"event": LogEvent.LEASE_LOST.value, **claim_fields(claim)}
        why = "the job was canceled, its lease had expired, or its row was changed by hand"
        log.warning("lease lost: %s %s attempt %d: %s", claim.topic, claim.id, claim.attempt, why, extra=extra)

    def raised(self, claim: Claim, trace: str) -> None:
        """Report an exception of a handler that its outcome doesn't explain; *trace* is from `format_traceback`."""
        extra = {"event": LogEvent.HANDLER_RAISED.value, **claim_fields(claim)}
        log.error("%s %s attempt %d raised\n%s", claim.topic, claim.id, claim.attempt, trace, extra=extra)

    def cut(self, claim: Claim, asked: timedelta, limit: timedelta) -> None:
        """Report that the delay of a `RetryLater` was longer than ``backoff_max``. This is logged once for each
        topic.
        """
        if claim.topic not in self._clamped:
            self._clamped.add(claim.topic)
            durations = format_duration(asked), format_duration(limit)
            text = "%s: RetryLater(%s) was cut to the backoff_max of %s"
            extra = {"event": LogEvent.DELAY_CUT.value, **claim_fields(claim)}
            log.warning(text, claim.topic, *durations, extra=extra)

    def reaped(self, jobs: Sequence[ReapedJob]) -> None:
        """Report that the reaper found jobs whose lease had expired."""
        counts: Counter[str] = Counter()
        for job in jobs:
            if job.state is JobState.DEAD:
                self._meter.settled(job.topic, OutcomeLabel.DEAD)
                self._tell([JobEvent(Event.DEAD, job.id, job.topic, job.attempts, DIED)])
            else:
                counts[job.topic] += 1
                self._tell([JobEvent(Event.REQUEUED, job.id, job.topic, job.attempts)])
        for topic, count in counts.items():
            self._meter.requeued(topic, "lease_expired", count)
        if counts:
            by_topic = ", ".join(f"{topic} {count}" for topic, count in sorted(counts.items()))
            workers = sorted({job.worker or "nobody" for job in jobs})
            extra = {"event": LogEvent.LEASES_EXPIRED.value, "count": counts.total(), "workers": workers}
            text = "reaper: requeued %d with an expired lease: %s; held by %s"
            log.info(text, counts.total(), by_topic, ", ".join(workers), extra=extra)

    def released(self, jobs: Sequence[ReapedJob]) -> None:
        """Report that jobs were requeued because the answer of their claim was lost."""
        for job in jobs:
            self._tell([JobEvent(Event.REQUEUED, job.id, job.topic, job.attempts)])
        for topic, count in Counter(job.topic for job in jobs).items():
            self._meter.requeued(topic, "answer_lost", count)
            extra = {"event": LogEvent.ANSWER_LOST.value, "topic": topic, "count": count}
            log.warning("%s: %d were claimed, and the answer was lost: requeued", topic, count, extra=extra)

    def timed_out(self, claim: Claim, cause: AttemptTimeout) -> None:
        """Report that a handler was interrupted because of its ``attempt_timeout``."""
        extra = {"event": LogEvent.ATTEMPT_TIMED_OUT.value, **claim_fields(claim)}
        log.warning("%s %s attempt %d: %s", claim.topic, claim.id, claim.attempt, cause, extra=extra)

    def hung(self, claim: Claim, seconds: float) -> None:
        """Report that a handler is hung: it still runs *seconds* after its interruption."""
        self._meter.hung(claim.topic)
        log.error(
            "hung: %s %s attempt %d goes on %.1f s after its interruption; its slot is taken until it ends",
            claim.topic,
            claim.id,
            claim.attempt,
            seconds,
            extra={"event": LogEvent.HANDLER_HUNG.value, **claim_fields(claim)},
        )

    def abandoned(self, claim: Claim) -> None:
        """Report that the worker stops without waiting for a handler any longer."""
        log.error(
            "%s %s attempt %d ignores the shutdown: it is abandoned, and its lease runs out by itself",
            claim.topic,
            claim.id,
            claim.attempt,
            extra={"event": LogEvent.HANDLER_ABANDONED.value, **claim_fields(claim)},
        )

    def began(self, claims: Sequence[Claim]) -> None:
        """Report that handlers begin; `flush` counts them."""
        self._began.extend(claim.topic for claim in claims)

    def attempted(self, claim: Claim, seconds: float) -> None:
        """Report that a handler ended after *seconds*; `flush` counts it."""
        self._ended.append((claim.topic, seconds))

    def flush(self) -> None:
        """Update the metrics for the handlers that have begun and ended since the last call.

        Called once for each statement of a pump: counting each job by itself would take a lock, twice.
        """
        # The ends come first: so none is counted whose beginning is not, and the number is never negative.
        ended = _taken(self._ended)
        changes = Counter(_taken(self._began))
        for topic, seconds in ended:
            self._meter.attempted(topic, seconds)
            changes[topic] -= 1
        for topic, change in changes.items():
            if change:
                self._meter.busy(topic, change)

    # -- the log and the callbacks

    def _is_heard(self, event: Event) -> bool:
        """Return whether *event* is logged or has a callback. If not, no `JobEvent` has to be made for it."""
        return log.isEnabledFor(LEVELS[event]) or (self._listeners is not None and event in self._listeners)

    def _tell(self, events: Iterable[JobEvent]) -> None:
        for event in events:
            # The callbacks come first, since a log handler of the consumer's may raise.
            if self._listeners is not None and event.event in self._listeners:
                self._listeners.put(event)
            if log.isEnabledFor(LEVELS[event.event]):
                _say(event)


def _taken(items: deque[T]) -> list[T]:
    """Remove and return all *items*. Several threads may do this at the same time, and each item is returned once."""
    taken: list[T] = []
    with contextlib.suppress(IndexError):
        while items:
            taken.append(items.popleft())
    return taken


def claim_fields(claim: Claim) -> dict[str, object]:
    """Return the fields that every log record about a job has, for ``extra``."""
    return job_fields(claim.id, claim.topic, claim.attempt)


def _say(event: JobEvent) -> None:
    extra = {"event": event.event.value, **job_fields(event.job_id, event.topic, event.attempt)}
    text = ""
    if event.error:
        extra["error"] = event.error
        # Each event is a single line, even if the message of the exception has several.
        text = ": " + event.error.replace("\r", "\\r").replace("\n", "\\n")
    name, level = event.event, LEVELS[event.event]
    log.log(level, "%s: %s %s attempt %d%s", name, event.topic, event.job_id, event.attempt, text, extra=extra)
