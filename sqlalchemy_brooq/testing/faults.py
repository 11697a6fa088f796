"""Simulated faults. Inside one of these ``with`` blocks, the fault affects the first attempt of each job."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from contextvars import ContextVar
from typing import Any, Final
from uuid import UUID

from sqlalchemy_brooq.errors import AttemptTimeout, Interruption, Shutdown
from sqlalchemy_brooq.testing.connection import before_execute
from sqlalchemy_brooq.testing.worker import AttemptHook, InlineWorker
from sqlalchemy_brooq.topics import TopicLike, topic_of
from sqlalchemy_brooq.worker.attempt import Attempt
from sqlalchemy_brooq.worker.executor import SHUTDOWN_MESSAGE
from sqlalchemy_brooq.worker.leases import timeout_error
from sqlalchemy_brooq.worker.store import SETTLE_STATEMENTS

_active_faults: Final[ContextVar[tuple[Fault, ...]]] = ContextVar("brooq_testing_faults", default=())


class Fault:
    """A fault that affects the first attempt of each job."""

    def __init__(self, name: str, topic: TopicLike | None, strike: AttemptHook) -> None:
        self.name = name
        self.topic = None if topic is None else topic_of(topic)
        """The only topic whose jobs are affected; ``None`` means all."""
        self.struck: set[UUID] = set()
        """The IDs of the jobs that were affected."""
        self._strike = strike

    def strike(self, worker: InlineWorker, attempt: Attempt) -> AbstractContextManager[Any]:
        """Return the context manager to enter around *attempt*."""
        claim = attempt.claim
        if claim.id in self.struck or self.topic not in {None, claim.topic}:
            return contextlib.nullcontext()
        self.struck.add(claim.id)
        return self._strike(worker, attempt)


def lose_lease(topic: TopicLike | None = None, *, told: bool = False) -> AbstractContextManager[Fault]:
    """Let the lease expire while the handler runs, so that the job becomes available again.

    The handler runs to completion, as it would if it blocked its worker's heartbeat, but its outcome is not written.
    `drain` then makes the next attempt.

    Args:
        topic: The only topic or task whose jobs are affected; all by default.
        told: Whether the handler is informed: ``claim.cause`` is then a `LeaseLost` from the beginning.
    """

    @contextlib.contextmanager
    def strike(worker: InlineWorker, attempt: Attempt) -> Iterator[None]:
        worker.expire_lease(attempt.claim.id)
        if told:
            worker.tracker.on_lease_lost(attempt)
        yield

    return _activate("lose_lease", topic, strike)


def crash_before_settle(topic: TopicLike | None = None) -> AbstractContextManager[Fault]:
    """Simulate a crash of the worker after the handler has finished, but before its outcome is written.

    What the handler has committed remains; a transaction that was to be committed together with the outcome doesn't.
    The job keeps its lease. To run it again, `advance` the time by more than ``queue.config.lease``, and call `drain`.

    Args:
        topic: The only topic or task whose jobs are affected; all by default.
    """
    return _activate("crash_before_settle", topic, lambda worker, _: _before_settle(worker, worker.shared.crash))


def crash_after_commit(topic: TopicLike | None = None) -> AbstractContextManager[Fault]:
    """Simulate a worker crash after the outcome is committed, but before the server's response arrives.

    The outcome and all that the handler wrote are stored, and the job isn't run again.

    Args:
        topic: The only topic or task whose jobs are affected; all by default.
    """

    @contextlib.contextmanager
    def strike(worker: InlineWorker, _attempt: Attempt) -> Iterator[None]:
        def arm() -> None:
            worker.shared.after_commit = worker.shared.crash

        try:
            with _before_settle(worker, arm):
                yield
        finally:
            worker.shared.after_commit = lambda: None

    return _activate("crash_after_commit", topic, strike)


def interrupt(cause: type[Interruption], topic: TopicLike | None = None) -> AbstractContextManager[Fault]:
    """Interrupt the handler as soon as it starts.

    A sync handler finds the cause in its claim; an async handler is canceled.

    Args:
        cause: `AttemptTimeout` or `Shutdown`. For a lost lease, use `lose_lease`.
        topic: The only topic or task whose jobs are affected; all by default.

    Raises:
        TypeError: *cause* is something else.
    """
    if cause not in (AttemptTimeout, Shutdown):
        raise TypeError(f"cause must be AttemptTimeout or Shutdown, got {cause!r}; see also lose_lease(told=True)")

    @contextlib.contextmanager
    def strike(_worker: InlineWorker, attempt: Attempt) -> Iterator[None]:
        attempt.interrupt(Shutdown(SHUTDOWN_MESSAGE) if cause is Shutdown else timeout_error(attempt.handler.options))
        yield

    return _activate("interrupt", topic, strike)


@contextlib.contextmanager
def apply_faults(worker: InlineWorker, attempt: Attempt) -> Iterator[None]:
    """Apply the active faults to *attempt*."""
    with ExitStack() as stack:
        for fault in _active_faults.get():
            stack.enter_context(fault.strike(worker, attempt))
        yield


@contextlib.contextmanager
def _activate(name: str, topic: TopicLike | None, strike: AttemptHook) -> Iterator[Fault]:
    """Activate a fault within the ``with`` block. If it affected no job, fail: the test would have proved nothing."""
    fault = Fault(name, topic, strike)
    token = _active_faults.set((*_active_faults.get(), fault))
    try:
        yield fault
    finally:
        _active_faults.reset(token)
    if not fault.struck:
        scope = "" if topic is None else f" with topic {fault.topic!r}"
        raise AssertionError(f"{name}() had no effect: no job{scope} ran inside its block")


def _before_settle(worker: InlineWorker, action: Callable[[], None]) -> AbstractContextManager[None]:
    return before_execute(
        worker.engine, lambda _connection, _sql, statement: action() if statement in SETTLE_STATEMENTS else None
    )
