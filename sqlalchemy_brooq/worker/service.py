"""The background loop that all periodic threads of the worker use.

If a round raises an exception, the loop logs it, waits, and continues. It also reports its health.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from sqlalchemy_brooq.db.connection import reconnect_delays
from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.states import LogEvent
from sqlalchemy_brooq.telemetry.logs import format_traceback
from sqlalchemy_brooq.util.log import log

PATIENCE: Final = 3
"""The number of failed rounds in a row from which on a loop is not healthy."""
SLACK: Final = 5.0
"""Seconds that a round may be late before the loop is not healthy."""


@dataclass(frozen=True, slots=True)
class LoopHealth:
    """The health of a background loop."""

    name: str
    alive: bool
    """Whether its thread is running."""
    failures: int
    """The number of rounds that have failed since the last successful one."""
    age: float
    """Seconds since the last successful round."""
    healthy: bool
    """False if three rounds in a row have failed, the next round is late, or the thread has ended."""


class Loop:
    """Calls *body* again and again on a thread of its own, until it is stopped.

    Args:
        name: The loop's name in the log, in `LoopHealth` and in the name of its thread.
        body: One round. Returns the seconds until the next one.
        period: The longest regular pause between two rounds, in seconds.
        recover: Called after a failed round, for example to close a broken connection.
    """

    def __init__(
        self, name: str, body: Callable[[], float], *, period: float, recover: Callable[[], None] = lambda: None
    ) -> None:
        self.name = name
        self._body = body
        self._period = period
        self._recover = recover
        self._woken = threading.Event()
        self._halt = threading.Event()
        self._failures = 0
        self._pauses = reconnect_delays()
        self._succeeded_at = time.monotonic()
        self._thread = threading.Thread(target=self._run, name=f"brooq-{name}", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._succeeded_at = time.monotonic()
        self._thread.start()

    def wake(self) -> None:
        """Begin the next round now, or right after the current one."""
        if not self._woken.is_set():  # this is called for each job, and testing is faster than setting
            self._woken.set()

    def stop(self) -> None:
        """End the loop after its current round."""
        self._halt.set()
        self._woken.set()

    def join(self, timeout: float) -> bool:
        """Wait for the end of the thread; return whether it has ended, or was never started."""
        if self._thread.ident is not None:
            self._thread.join(timeout)
        return not self._thread.is_alive()

    def health(self) -> LoopHealth:
        """Return the health of the loop."""
        age = time.monotonic() - self._succeeded_at
        alive = self._thread.is_alive()
        healthy = alive and self._failures < PATIENCE and age < self._period + SLACK
        return LoopHealth(self.name, alive, self._failures, age, healthy)

    def _run(self) -> None:
        while not self._halt.is_set():
            # Before the round, so that a call of `wake` during the round is not lost.
            self._woken.clear()
            try:
                pause = self._body()
            except Exception as error:  # noqa: BLE001 - a thread's top: whatever it is, the loop goes on
                if self._halt.is_set():
                    break  # the worker stops, and has broken the connection
                # `wake` doesn't end this pause: during an outage the loop would otherwise run all the time.
                self._halt.wait(self._failed(error))
                continue
            self._succeeded()
            if pause > 0 and not self._halt.is_set():
                self._woken.wait(pause)

    def _succeeded(self) -> None:
        if self._failures:
            extra = {"event": LogEvent.LOOP_RECOVERED.value, "loop": self.name}
            log.info("%s: works again after %d failed rounds", self.name, self._failures, extra=extra)
            self._failures = 0
        self._succeeded_at = time.monotonic()

    def _failed(self, error: Exception) -> float:
        """Log a failed round, call *recover*, and return the pause before the next round in seconds."""
        if not self._failures:
            self._pauses = reconnect_delays()
        self._failures += 1
        pause = next(self._pauses)
        # A database error needs no traceback.
        is_database_error = hasattr(error, "orig") or hasattr(error, "diag")
        text = format_error(error).partition("\n")[0] + ("" if is_database_error else f"\n{format_traceback(error)}")
        extra = {"event": LogEvent.LOOP_FAILED.value, "loop": self.name}
        log.error("%s: round failed, next try in %.1f s: %s", self.name, pause, text, extra=extra)
        try:
            self._recover()
        except Exception as worse:  # noqa: BLE001 - the loop goes on all the same
            trace = format_traceback(worse)
            log.error("%s: could not clean up after a failed round\n%s", self.name, trace, extra=extra)
        return pause
