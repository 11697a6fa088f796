"""Turns the messages that Celery would publish into jobs, and decides in which transaction they are written."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import kombu.exceptions
from sqlalchemy.exc import DBAPIError, InternalError, OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import celery_support
from sqlalchemy_brooq.contrib.celery import internals
from sqlalchemy_brooq.contrib.celery.messages import Message
from sqlalchemy_brooq.contrib.celery.routing import Routing, queue_of, queue_topic
from sqlalchemy_brooq.contrib.celery.timeouts import Stopwatch

AnySession = Session | scoped_session[Any] | AsyncSession | async_scoped_session[Any]

AS_GIVEN: Final = "brooq_as_given"
"""The key of an extra message option that has the caller's original values of options such as ``countdown``.

Celery converts or fills in these options before the `Sender` sees the message.
"""
_BROKER_OPTIONS: Final = frozenset(
    {"exchange", "routing_key", "declare", "serializer", "compression"}
    | {"retry", "retry_policy", "timeout", "confirm_timeout"}
)
"""The arguments of kombu's ``publish`` that are not properties of the message."""


class Call(NamedTuple):
    """A Celery message, with the topic, priority, start and expiry of the job that will carry it.

    Relative times stay a ``timedelta``, so that they count on the database's clock and the test helpers can move them.
    """

    message: Message
    topic: str
    priority: int
    start: datetime | timedelta | None
    expires: datetime | timedelta | None

    def to_job(self) -> brooq.Job:
        """Return a new job. Its ``on_failure`` job tells Celery if it ends without the task doing so, as by expiry."""
        start: dict[str, Any] = {"delay" if isinstance(self.start, timedelta) else "available_at": self.start}
        payload, hook = self.message.to_payload(), queue_topic(self.message.queue)
        return brooq.Job(self.topic, payload, priority=self.priority, expires=self.expires, on_failure=hook, **start)


class Fence(NamedTuple):
    """Lets Celery continue a canvas only while the worker owns the running `job`.

    Both methods wait through an outage of the database, which does not count towards the task's time limits. They raise
    an `Interruption` once the job has ended or its lease has run out, and Celery's tracer then stores no result.
    """

    job: celery_support.RunningJob
    stopwatch: Stopwatch

    def check(self) -> None:
        """Return once the database has confirmed that the worker owns the job."""
        self.stopwatch.call_paused(self.job.confirm)

    def enqueue(self, producer: celery_support.Producer, job: brooq.Job) -> None:
        """Insert *job* and commit."""
        self.stopwatch.call_paused(partial(self.job.enqueue, producer, job))


class RunningTask(Protocol):
    """The task that runs in the current context."""

    fence: Fence

    def is_retry(self, headers: dict[str, Any]) -> bool:
        """Return whether a message with *headers* is a retry of this task."""

    def is_continuation(self, task_id: str, given: dict[str, Any]) -> bool:
        """Return whether Celery itself makes the call *task_id*, to continue the canvas of this task."""

    def retry(self, call: Call | None) -> None:
        """Record that the task has asked for the retry *call*, which is ``None`` if it was sent to the broker."""


@dataclass(slots=True)
class Destination:
    """Where the jobs of Celery calls are written: to a `session`, or to the `chain` of the running job.

    With neither, each job is committed at once. `task` is the running Celery task, which takes its own retries.
    """

    session: Session | None = None
    chain: Callable[[brooq.Job], None] | None = None
    task: RunningTask | None = None
    fence: Fence | None = None
    """Set if the calls continue a canvas, as opposed to the calls that a task makes itself."""
    ignores_sessions: bool = False
    """Whether ``in_transaction`` has no effect, because the calls come from beat or from reporting a failure.

    A custom task class may still pass a session for such a call, but nobody would commit that session.
    """


class Sender:
    """Sends the messages of one application."""

    def __init__(self, producer: celery_support.Producer, routing: Routing) -> None:
        self._producer = producer
        self.routing = routing
        self._destination: ContextVar[Destination | None] = ContextVar("brooq_celery_destination", default=None)

    @contextmanager
    def sending_to(self, destination: Destination) -> Iterator[None]:
        """Send the calls in the block to *destination*."""
        token = self._destination.set(destination)
        try:
            yield
        finally:
            self._destination.reset(token)
            # An asyncio task that was started in the block still sees this destination, and must no longer use it.
            destination.session = destination.chain = destination.task = destination.fence = None

    @contextmanager
    def in_transaction(self, session: AnySession) -> Iterator[None]:
        """Implement `Celery.in_transaction`."""
        outer = self._destination.get() or Destination()
        joined = None if outer.ignores_sessions else _sync_session(session)
        with self.sending_to(replace(outer, session=joined)):
            yield

    def continuing(self, fence: Fence) -> AbstractContextManager[None]:
        """Return a context manager in which all calls continue the canvas of the running task."""
        outer = self._destination.get() or Destination()
        return self.sending_to(replace(outer, session=None, fence=fence))

    def send(self, outgoing: internals.Outgoing) -> None:
        """Send a message as a job or to the broker, or raise `ConfigError`."""
        name, headers, queue = outgoing.name, outgoing.headers, queue_of(outgoing.options)
        given = outgoing.options.pop(AS_GIVEN, {})
        destination = self._destination.get() or Destination()
        running = destination.task
        # A retry never joins the session, which the exception of retry() would roll back.
        retried = running if running and running.is_retry(headers) else None
        # Nothing tells whose chord this task polls. It is sent before the header, so it would meet an outage first.
        may_continue = name == "celery.chord_unlock" and not destination.session
        if running and (retried or may_continue or running.is_continuation(headers["id"], given)):
            destination = Destination(fence=running.fence)  # the task has ended, so its session will not commit again
        if destination.fence:
            destination.fence.check()
        if queue in self.routing.queues and self.routing.is_default_of_broker(outgoing.options.get("priority")):
            outgoing.options["priority"] = None
        if self.routing.becomes_job(name, outgoing.options):
            deliver = retried.retry if retried else partial(self._write, destination)
            outgoing.to_function(partial(self._publish, deliver, str(queue), given))
        elif retried:
            outgoing.to_broker()
            retried.retry(None)
        elif destination.session:
            problem = f"queue: {queue!r} of {name} is on the broker, which cannot join in_transaction()"
            raise brooq.ConfigError([f"{problem}; call it after the commit, or add it to Celery(..., queues=...)"])
        else:
            outgoing.to_broker()

    def _publish(
        self,
        deliver: Callable[[Call], None],
        queue: str,
        given: dict[str, Any],
        body: Any,
        /,
        *,
        headers: dict[str, Any],
        **options: Any,
    ) -> None:
        properties = {name: value for name, value in options.items() if name not in _BROKER_OPTIONS}
        task = self.routing.find_task(headers["task"])
        headers = {**headers, "timelimit": _limits_of_call(task, headers["timelimit"])}
        message = Message.encode(queue, body, headers, properties, options["serializer"])
        if given.get("argsrepr") is None and given.get("kwargsrepr") is None:  # Celery's way to hide arguments
            message = message.with_shown_arguments(task)
        deliver(self.to_call(message, headers, properties, given))

    def to_call(
        self, message: Message, headers: dict[str, Any], properties: dict[str, Any], given: dict[str, Any]
    ) -> Call:
        """Return the `Call` for *message*. *given* has the caller's original options, such as ``countdown``."""
        topic = self.routing.topic(message.task, message.queue)
        priority = self.routing.priority(message.task, properties.get("priority"))
        start = _parse_time(given.get("countdown") or None, headers["eta"])  # Celery ignores a countdown of 0
        expires = _parse_time(given.get("expires"), headers["expires"])
        return Call(message, topic, priority, start, expires)

    def _write(self, destination: Destination, call: Call) -> None:
        job = call.to_job()
        if destination.session:
            self._producer.add(destination.session, job, call.message.task)
        elif destination.chain:
            destination.chain(job)
        else:
            self._commit(job, destination)

    def _commit(self, job: brooq.Job, destination: Destination) -> None:
        try:
            if destination.fence:
                destination.fence.enqueue(self._producer, job)
            elif destination.task:
                self._commit_for_task(job, destination.task.fence)
            else:
                self._producer.enqueue(job)
        except (OperationalError, InternalError) as error:  # the second comes from a read-only former primary
            # Callers catch this class for an outage of the broker. The text of the cause would quote the arguments.
            raise kombu.exceptions.OperationalError(celery_support.format_error(error)) from None

    def _commit_for_task(self, job: brooq.Job, fence: Fence) -> None:
        """Commit a call that a task makes itself. It waits through an outage, and needs no owned job."""
        try:
            self._producer.enqueue(job)  # not paused, or a task that sends calls in a loop would escape its limits
        except DBAPIError as error:
            if not celery_support.is_transient(error):
                raise
            fence.stopwatch.call_paused(partial(fence.job.enqueue_within_lease, self._producer, job))


def _limits_of_call(task: Any, limits: list[float | None]) -> list[float | None]:
    """Return a call's hard and soft time *limits*, with ``None`` for each that equals the limit of *task*.

    The job then does not store the task's limit, so a change in the code also applies to waiting jobs and replays.
    """
    own = (None, None) if task is None else internals.time_limits(task)
    return [None if limit == default else limit for limit, default in zip(limits, own, strict=True)]


def _sync_session(session: AnySession) -> Session:
    if isinstance(session, scoped_session | async_scoped_session):
        session = session()
    if isinstance(session, AsyncSession):
        return session.sync_session
    if not isinstance(session, Session):
        kind = type(session).__name__
        raise TypeError(f"in_transaction() takes a Session, scoped_session or AsyncSession, not {kind}")
    return session


def _parse_time(seconds: object, timestamp: str | None) -> datetime | timedelta | None:
    """Return a call's start or expiry: the *seconds* that the caller gave, or else Celery's ISO *timestamp*.

    A timestamp without a time zone is in UTC.
    """
    if not timestamp:
        return None
    if isinstance(seconds, int | float):
        return timedelta(seconds=max(seconds, 0))
    parsed = datetime.fromisoformat(timestamp)
    return parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)
