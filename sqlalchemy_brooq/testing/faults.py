"""Simulated faults. Within one of these ``with`` blocks, a fault affects the first attempt at each job."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from contextvars import ContextVar
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Engine, event

from sqlalchemy_brooq.errors import AttemptTimeout, Interruption, Shutdown
from sqlalchemy_brooq.testing.connection import WorkerCrashed
from sqlalchemy_brooq.testing.worker import StandIn
from sqlalchemy_brooq.worker.attempt import Attempt
from sqlalchemy_brooq.worker.executor import SHUTDOWN_MESSAGE
from sqlalchemy_brooq.worker.leases import timeout_error
from sqlalchemy_brooq.worker.store import SETTLE

#: What can interrupt a handler by demand, in the words of the engine.
CAUSES: Final[Mapping[type[Interruption], Callable[[Attempt], Interruption]]] = {
    AttemptTimeout: lambda attempt: timeout_error(attempt.handler.options),
    Shutdown: lambda _: Shutdown(SHUTDOWN_MESSAGE),
}
_faults: Final[ContextVar[tuple[Fault, ...]]] = ContextVar("brooq_testing_faults", default=())

Strike = Callable[[StandIn, Attempt], AbstractContextManager[Any]]
OnStatement = Callable[[str, Any], None]
"""Called before each statement is sent, with its text and the object that SQLAlchemy executes."""


class Fault:
    """A fault that affects the first attempt at each job."""

    def __init__(self, name: str, topic: str | None, strike: Strike) -> None:
        self.name = name
        self.topic = topic
        """The only topic whose jobs are affected; ``None`` means all."""
        self.struck: set[UUID] = set()
        """The IDs of the jobs that were affected."""
        self._strike = strike

    def strike(self, stand_in: StandIn, attempt: Attempt) -> AbstractContextManager[Any]:
        """Return the context manager to enter around *attempt*."""
        claim = attempt.claim
        if claim.id in self.struck or self.topic not in {None, claim.topic}:
            return contextlib.nullcontext()
        self.struck.add(claim.id)
        return self._strike(stand_in, attempt)


@contextlib.contextmanager
def active(stand_in: StandIn, attempt: Attempt) -> Iterator[None]:
    """Apply the active faults to *attempt*."""
    with ExitStack() as stack:
        for fault in _faults.get():
            stack.enter_context(fault.strike(stand_in, attempt))
        yield


@contextlib.contextmanager
def watched(engine: Engine, on_statement: OnStatement) -> Iterator[None]:
    """Call *on_statement* before each statement that *engine* sends within the ``with`` block."""

    def listener(_connection: Any, _cursor: Any, text: str, _parameters: Any, context: Any, _many: bool) -> None:
        on_statement(text, getattr(context, "invoked_statement", None))

    event.listen(engine, "before_cursor_execute", listener)
    try:
        yield
    finally:
        event.remove(engine, "before_cursor_execute", listener)


def lose_lease(topic: str | None = None, *, told: bool = False) -> AbstractContextManager[Fault]:
    """Let the lease expire while the handler runs, so that the job becomes available again.

    The handler runs to its end, as it would if it blocked its worker's heartbeat, but its outcome is not written.
    `drain` then makes the next attempt.

    Args:
        topic: The only topic whose jobs are affected; all by default.
        told: Whether the handler is informed: ``claim.cause`` is then a `LeaseLost` from the beginning.
    """

    @contextlib.contextmanager
    def strike(stand_in: StandIn, attempt: Attempt) -> Iterator[None]:
        stand_in.expire(attempt.claim.id)
        if told:
            stand_in.tracker.on_lease_lost(attempt)
        yield

    return _demanded("lose_lease", topic, strike)


def crash_before_settle(topic: str | None = None) -> AbstractContextManager[Fault]:
    """Simulate a crash of the worker after the handler has ended, and before its outcome is written.

    What the handler has committed remains; a transaction that was to be committed together with the outcome doesn't.
    The job keeps its lease. To run it again, `advance` the time by more than ``queue.config.lease``, and call `drain`.

    Args:
        topic: The only topic whose jobs are affected; all by default.
    """

    @contextlib.contextmanager
    def strike(stand_in: StandIn, _attempt: Attempt) -> Iterator[None]:
        def on_statement(_text: str, statement: Any) -> None:
            if statement is SETTLE:
                crash(stand_in)

        with watched(stand_in.engine, on_statement):
            yield

    return _demanded("crash_before_settle", topic, strike)


def crash_after_commit(topic: str | None = None) -> AbstractContextManager[Fault]:
    """Simulate a crash of the worker directly after the commit of the outcome, before the worker gets the server's
    answer.

    The outcome and all that the handler wrote are stored, and the job isn't run again.

    Args:
        topic: The only topic whose jobs are affected; all by default.
    """

    @contextlib.contextmanager
    def strike(stand_in: StandIn, _attempt: Attempt) -> Iterator[None]:
        def on_statement(_text: str, statement: Any) -> None:
            if statement is SETTLE:
                stand_in.shared.committed = lambda: crash(stand_in)

        try:
            with watched(stand_in.engine, on_statement):
                yield
        finally:
            stand_in.shared.committed = lambda: None

    return _demanded("crash_after_commit", topic, strike)


def interrupt(cause: type[Interruption], topic: str | None = None) -> AbstractContextManager[Fault]:
    """Interrupt the handler from its beginning.

    A plain function finds the cause in its claim; an ``async def`` function is canceled.

    Args:
        cause: `AttemptTimeout` or `Shutdown`. For a lost lease, use `lose_lease`.
        topic: The only topic whose jobs are affected; all by default.

    Raises:
        TypeError: *cause* is something else.
    """
    if cause not in CAUSES:
        raise TypeError(
            f"interrupt() takes AttemptTimeout or Shutdown, not {cause!r}; lose_lease(told=True) is another"
        )

    @contextlib.contextmanager
    def strike(_stand_in: StandIn, attempt: Attempt) -> Iterator[None]:
        attempt.interrupt(CAUSES[cause](attempt))
        yield

    return _demanded("interrupt", topic, strike)


def crash(stand_in: StandIn) -> None:
    """Block the connection and end the attempt."""
    stand_in.shared.is_cut = True
    raise WorkerCrashed


@contextlib.contextmanager
def _demanded(name: str, topic: str | None, strike: Strike) -> Iterator[Fault]:
    """Activate a fault within the ``with`` block. If it affected no job, fail: the test would have proved nothing."""
    fault = Fault(name, topic, strike)
    token = _faults.set((*_faults.get(), fault))
    try:
        yield fault
    finally:
        _faults.reset(token)
    if not fault.struck:
        whose = f"a job of {topic!r}" if topic is not None else "a job"
        raise AssertionError(f"{name}() struck nothing: no attempt was made at {whose} within its block")
