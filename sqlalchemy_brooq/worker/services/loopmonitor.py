"""The service that detects a blocked event loop."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from sqlalchemy_brooq.util.compat import thread_frames
from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.worker.execution.eventloop import HandlerLoop
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.execution.stacks import format_frames
from sqlalchemy_brooq.worker.service import Service, ServiceHealth

BLOCKED_AFTER: Final = 3.0
"""Seconds without a response after which the loop counts as blocked."""
STUCK_AFTER: Final = 60.0
"""Seconds without a response after which the worker needs a restart, if an async handler is hung too."""


class LoopMonitor(Service):
    """Pings the handlers' event loop.

    While the loop is blocked, the monitor reports itself as unhealthy, and releases the async jobs that cannot start.

    Args:
        loop: The event loop for async handlers.
        executor: The worker's executor.
        on_unblocked: Wakes the dispatcher, which has claimed no async jobs in the meantime.
        enabled: Whether the worker has async handlers.
    """

    name = "eventloop"
    period = 0.5

    def __init__(
        self, loop: HandlerLoop, executor: Executor, on_unblocked: Callable[[], None], *, enabled: bool
    ) -> None:
        super().__init__()
        self.enabled = enabled
        self._loop = loop
        self._executor = executor
        self._on_unblocked = on_unblocked
        self._pinged_at: float | None = None
        self._loop_thread_id = 0

    def run_once(self) -> float:
        """Send a ping, or check how long the last one has gone unanswered."""
        if self._pinged_at is None:
            if self._loop.blocked:
                self._loop.blocked = False
                log.info("the event loop is running again", extra={"brooq_event": LogEvent.LOOP_UNBLOCKED.value})
                self._on_unblocked()
            self._pinged_at = time.monotonic()
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call(self._respond)
        elif self._silence() >= BLOCKED_AFTER:
            if not self._loop.blocked:
                self._loop.blocked = True
                self._log_blocked()
            self._executor.release_unstarted()
        return self.period

    def health(self) -> ServiceHealth:
        """Return the health of the service and of the loop."""
        health = super().health()
        return replace(health, healthy=False, age=self._silence()) if self._loop.blocked else health

    def is_stuck(self) -> bool:
        """Return whether a hung async handler has blocked the loop for `STUCK_AFTER`, so that a restart is needed."""
        has_hung = any(attempt.hung and attempt.handler.is_async for attempt in self._executor.running())
        return has_hung and self._silence() >= STUCK_AFTER

    def _silence(self) -> float:
        pinged_at = self._pinged_at
        return 0.0 if pinged_at is None else time.monotonic() - pinged_at

    def _respond(self, _loop: asyncio.AbstractEventLoop) -> None:
        self._loop_thread_id, self._pinged_at = threading.get_ident(), None
        if self._loop.blocked:
            self.wake()

    def _log_blocked(self) -> None:
        stack = format_frames(thread_frames(self._loop_thread_id)) if self._loop.alive else "  (it has stopped)"
        # The stack is part of the message, because line breaks in arguments are escaped.
        message = (
            "the event loop has been blocked for %.1f s; claiming no async jobs until it continues."
            " Move blocking calls to asyncio.to_thread() or to a sync task. It is at:\n"
        ) + stack.replace("%", "%%")
        log.error(message, self._silence(), extra={"brooq_event": LogEvent.LOOP_BLOCKED.value})
