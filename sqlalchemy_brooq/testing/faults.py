"""Simulated faults. Inside its ``with`` block, a fault affects the first attempt of each job."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from contextvars import ContextVar
from typing import Any, Final
from uuid import UUID

from sqlalchemy_brooq.errors import AttemptTimeout, Interruption, Shutdown
from sqlalchemy_brooq.models.topics import TopicLike, topic_of
from sqlalchemy_brooq.testing.worker import AttemptHook, InlineWorker
from sqlalchemy_brooq.worker.execution.attempt import Attempt
from sqlalchemy_brooq.worker.execution.executor import SHUTDOWN_MESSAGE
from sqlalchemy_brooq.worker.services.watchdog import time_out

_active_faults: Final[ContextVar[tuple[Fault, ...]]] = ContextVar("brooq_testing_faults", default=())


class Fault:
    """A fault that affects the first attempt of each job."""

    def __init__(self, name: str, topic: TopicLike | None, hook: AttemptHook) -> None:
        self.name = name
        self.topic = None if topic is None else topic_of(topic)
        """The only topic whose jobs are affected; ``None`` means all."""
        self.affected: set[UUID] = set()
        """The IDs of the jobs that were affected."""
        self._hook = hook

    def apply(self, worker: InlineWorker, attempt: Attempt) -> AbstractContextManager[Any]:
        """Return the context manager to enter around *attempt*."""
        claim = attempt.claim
        if claim.id in self.affected or self.topic not in {None, claim.topic}:
            return contextlib.nullcontext()
        self.affected.add(claim.id)
        return self._hook(worker, attempt)


def interrupt(cause: type[Interruption], topic: TopicLike | None = None) -> AbstractContextManager[Fault]:
    """Interrupt the handler as soon as it starts.

    A sync handler finds the cause in its claim; an async handler is canceled.

    Args:
        cause: `AttemptTimeout` or `Shutdown`.
        topic: The only topic or task whose jobs are affected; all by default.

    Raises:
        TypeError: *cause* is something else.
    """
    if cause not in (AttemptTimeout, Shutdown):
        raise TypeError(f"cause must be AttemptTimeout or Shutdown, got {cause!r}")

    @contextlib.contextmanager
    def apply(worker: InlineWorker, attempt: Attempt) -> Iterator[None]:
        if cause is Shutdown:
            attempt.interrupt(Shutdown(SHUTDOWN_MESSAGE))
        else:
            time_out(attempt, worker.tracker.reporter)
        yield

    return activate("interrupt", topic, apply)


@contextlib.contextmanager
def apply_faults(worker: InlineWorker, attempt: Attempt) -> Iterator[None]:
    """Apply the active faults to *attempt*."""
    with ExitStack() as stack:
        for fault in _active_faults.get():
            stack.enter_context(fault.apply(worker, attempt))
        yield


@contextlib.contextmanager
def activate(name: str, topic: TopicLike | None, hook: AttemptHook) -> Iterator[Fault]:
    """Activate a fault within the ``with`` block. If it affected no job, fail: the test would have proved nothing."""
    fault = Fault(name, topic, hook)
    token = _active_faults.set((*_active_faults.get(), fault))
    try:
        yield fault
    finally:
        _active_faults.reset(token)
    if not fault.affected:
        scope = "" if topic is None else f" with topic {fault.topic!r}"
        raise AssertionError(f"{name}() had no effect: no job{scope} ran inside its block")
