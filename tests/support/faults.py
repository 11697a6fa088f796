"""Faults for tests of the library itself, in the style of `sqlalchemy_brooq.testing.interrupt`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from sqlalchemy_brooq.models.topics import TopicLike
from sqlalchemy_brooq.testing.connection import before_execute
from sqlalchemy_brooq.testing.faults import Fault, activate
from sqlalchemy_brooq.testing.worker import InlineWorker
from sqlalchemy_brooq.worker.execution.attempt import Attempt
from sqlalchemy_brooq.worker.store import SETTLE_STATEMENTS


def lose_lease(topic: TopicLike | None = None, *, notify: bool = False) -> AbstractContextManager[Fault]:
    """Requeue the job while its handler runs. With *notify*, the handler is interrupted with `LeaseLost`."""

    @contextmanager
    def apply(worker: InlineWorker, attempt: Attempt) -> Iterator[None]:
        worker.expire_lease(attempt.claim.id)
        if notify:
            worker.tracker.on_lease_lost(attempt)
        yield

    return activate("lose_lease", topic, apply)


def crash_before_settle(topic: TopicLike | None = None) -> AbstractContextManager[Fault]:
    """Crash the worker after the handler has finished, but before its outcome is written."""

    def apply(worker: InlineWorker, _attempt: Attempt) -> AbstractContextManager[None]:
        def crash(_connection: object, _sql: str, statement: object) -> None:
            if statement in SETTLE_STATEMENTS:
                worker.shared.crash()

        return before_execute(worker.engine, crash)

    return activate("crash_before_settle", topic, apply)
