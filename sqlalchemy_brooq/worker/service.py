"""The base class of the worker's background services, and their database connections."""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Connection, Engine, Executable

from sqlalchemy_brooq.db.connecting import reconnect_delays
from sqlalchemy_brooq.db.errors import QUERY_CANCELED, format_error, sqlstate
from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.db.sql.common import configure_transaction
from sqlalchemy_brooq.db.transactions import Rows
from sqlalchemy_brooq.telemetry.logs import current_queue_name
from sqlalchemy_brooq.tracing import untraced
from sqlalchemy_brooq.util.log import LogEvent, escape_block, log

FAILURE_THRESHOLD: Final = 3
"""Consecutive failures that make a service unhealthy."""
REPEAT_LOG_EVERY: Final = 5
"""One in this many consecutive failures with the same error is logged, so that an outage does not flood the log."""
MAX_LATENESS: Final = 5.0
"""Seconds that an iteration may be late before the service is unhealthy."""
SHARED: Final = "shared"
"""The name of the connection for all short, occasional work. The dispatcher and the heartbeat have their own."""
TRANSACTION_TIMEOUT: Final = 10.0
"""Seconds that a service's transaction may occupy the shared connection."""
SUCCESSES_PER_DOUBLING: Final = 20
"""The number of successful chunks after which a reduced `ChunkSize` doubles."""

AppContext = Callable[[], AbstractContextManager[object]]
"""Returns a context such as Flask's application context, which event listeners on the application's engine may need."""


class ChunkSize:
    """A chunk size that shrinks after a timeout, and slowly grows back to *maximum*."""

    def __init__(self, maximum: int) -> None:
        self.value = self.maximum = maximum
        self._smallest_logged = maximum
        self._successes = 0

    def reduce(self) -> bool:
        """Make the next chunk smaller. Return False if the size is already 1."""
        previous = self.value
        self.value = max(1, previous // 4)
        self._successes = 0
        return self.value < previous

    def reduce_after(self, error: BaseException, subject: str) -> bool:
        """Make the next chunk smaller if *error* is a statement timeout, and return whether the size has changed.

        Each time the size reaches a new minimum, a warning says that *subject* timed out.
        """
        if sqlstate(error) != QUERY_CANCELED or not self.reduce():
            return False
        if self.value < self._smallest_logged:
            self._smallest_logged = self.value
            extra = {"brooq_event": LogEvent.BATCH_REDUCED.value, "count": self.value}
            log.warning("%s timed out; continuing in batches of %d", subject, self.value, extra=extra)
        return True

    def record_success(self) -> None:
        """Note that a chunk has finished in time."""
        self._successes += 1
        if self._successes >= SUCCESSES_PER_DOUBLING:
            self.value = min(self.value * 2, self.maximum)
            self._successes = 0


class RejectionLog:
    """Logs once per job that the database has rejected an *action* on it, such as "resolve"."""

    def __init__(self, action: str) -> None:
        self._action = action
        self.job_ids: set[UUID] = set()

    def report(self, rejections: Iterable[tuple[UUID, Exception]]) -> None:
        """Log the errors of the jobs that were not reported before."""
        for job_id, error in rejections:
            if job_id not in self.job_ids:
                self.job_ids.add(job_id)
                extra = {"brooq_event": LogEvent.JOB_REJECTED.value, "job_id": str(job_id)}
                log.error("could not %s job %s: %s", self._action, job_id, format_error(error), extra=extra)


class Service(ABC):
    """A background thread that calls `run_once` repeatedly. A failed iteration is logged and retried with backoff.

    To add a service, subclass this and list it in ``Worker._create_services``.

    Args:
        wakeup: The signal that wakes the service. Pass it if an object created before the service has to set it.
    """

    name: str
    """Identifies the service in logs, health reports and the name of its thread."""
    period: float
    """The longest expected time between two iterations, in seconds. Used by the health check."""
    enabled = True
    """Whether the worker runs the service."""
    essential = True
    """Whether the service is part of the worker's health."""

    def __init__(self, wakeup: threading.Event | None = None) -> None:
        self._wakeup = wakeup or threading.Event()
        self._queue_name: str | None = None
        self._app_context: AppContext = nullcontext
        self._stopping = threading.Event()
        self._failures = 0
        self._last_error = ""
        self._retry_delays = reconnect_delays()
        self._succeeded_at = time.monotonic()
        self._thread = threading.Thread(target=self._run, daemon=True)

    @abstractmethod
    def run_once(self) -> float:
        """Run one iteration and return the delay before the next, in seconds."""

    def on_wakeup(self) -> None:  # noqa: B027 - optional hook
        """Prepare for an iteration that follows a wake-up, rather than the end of the delay."""

    def recover(self) -> None:  # noqa: B027 - optional hook
        """Clean up after a failed iteration."""

    def close(self) -> None:  # noqa: B027 - optional hook
        """Release resources after the worker has stopped."""

    def start(self, queue_name: str | None = None, app_context: AppContext = nullcontext) -> None:
        """Start the thread, which runs in *app_context*.

        *queue_name* identifies the queue in the log, if the process serves several.
        """
        self._queue_name, self._app_context = queue_name, app_context
        self._succeeded_at = time.monotonic()
        self._thread.name = f"brooq-{self.name}"
        self._thread.start()

    def wake(self) -> None:
        """Start the next iteration now, or right after the current one."""
        self._wakeup.set()

    def stop(self) -> None:
        """Ask the thread to exit after the current iteration."""
        self._stopping.set()
        self._wakeup.set()

    def join(self, timeout: float) -> None:
        """Wait up to *timeout* seconds for the thread to exit, if it was started."""
        if self._thread.is_alive():
            self._thread.join(timeout)

    def health(self) -> ServiceHealth:
        """Return the health of the service."""
        age = time.monotonic() - self._succeeded_at
        alive = self._thread.is_alive()
        healthy = alive and self._failures < FAILURE_THRESHOLD and age < self.period + MAX_LATENESS
        return ServiceHealth(self.name, alive, self._failures, age, healthy)

    def __str__(self) -> str:
        return f"{self.name} of {self._queue_name}" if self._queue_name else self.name

    def _run(self) -> None:
        current_queue_name.set(self._queue_name)
        with self._app_context():
            self._run_until_stopped()

    def _run_until_stopped(self) -> None:
        while not self._stopping.is_set():
            # Reset the signal first, so that a wake() during the iteration is not lost.
            if self._wakeup.is_set():
                self._wakeup.clear()
                self.on_wakeup()
            try:
                with untraced():
                    delay = self.run_once()
            except Exception as error:  # noqa: BLE001 - a service must survive any error
                if not self._stopping.is_set():  # a stopping worker aborts its connections
                    self._on_failure(error)
                continue
            self._on_success()
            if delay > 0 and not self._stopping.is_set():
                self._wakeup.wait(delay)

    def _on_success(self) -> None:
        if self._failures:
            extra = {"brooq_event": LogEvent.SERVICE_RECOVERED.value, "loop": self.name}
            log.info("%s recovered after %d failed iterations", str(self), self._failures, extra=extra)
            self._failures = 0
            self._retry_delays = reconnect_delays()
        self._succeeded_at = time.monotonic()

    def _on_failure(self, error: Exception) -> None:
        self._failures += 1
        delay = next(self._retry_delays)
        message = format_error(error).partition("\n")[0]
        extra = {"brooq_event": LogEvent.SERVICE_FAILED.value, "loop": self.name}
        # Omit the frames of a database error, which would flood the log during an outage.
        is_database_error = hasattr(error, "orig") or hasattr(error, "diag")
        brief = {"traceback": escape_block(format_error(error))} if is_database_error else {}
        if message != self._last_error or self._failures % REPEAT_LOG_EVERY == 1:
            text = "%s failed, retrying in %.1f s: %s"
            log.error(text, str(self), delay, message, exc_info=error, extra=extra | brief)
        self._last_error = message
        try:
            self.recover()
        except Exception as cleanup_error:  # noqa: BLE001 - a service must survive any error
            log.error("%s failed to clean up", self.name, exc_info=cleanup_error, extra=extra)
        # wake() must not shorten this delay, or the service would spin during an outage.
        self._stopping.wait(delay)


@dataclass(frozen=True, slots=True)
class ServiceHealth:
    """The health of a background service."""

    name: str
    alive: bool
    """Whether the service's thread is running."""
    failures: int
    """The number of failed iterations since the last successful one."""
    age: float
    """Seconds since the last successful iteration."""
    healthy: bool
    """False after three consecutive failures, if an iteration is late, or if the thread has exited."""


class WorkerConnections:
    """The private connections of a worker, by name. Services that use the same name share a connection.

    The watchdog enforces their timeouts, and the worker closes them.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._connections: dict[str, PrivateConnection] = {}

    def __iter__(self) -> Iterator[PrivateConnection]:
        return iter(self._connections.values())

    def get(self, name: str, engine: Engine | None = None) -> PrivateConnection:
        """Return the connection called *name*, which connects on first use. Call this before the worker starts.

        The first call for a name may choose another *engine* than the worker's.
        """
        if name not in self._connections:
            self._connections[name] = PrivateConnection(engine or self._engine)
        return self._connections[name]


class ServiceConnection:
    """A service's access to the `SHARED` connection, which limits how long the service can occupy it.

    A single statement may take *timeout* seconds, and a transaction `TRANSACTION_TIMEOUT`.
    """

    def __init__(self, connection: PrivateConnection, timeout: float) -> None:
        self._connection = connection
        self._timeout = timeout

    def fetch_all(self, statement: Executable, parameters: Mapping[str, Any]) -> Rows:
        """Run *statement* in its own transaction and return all rows."""
        return self._connection.fetch_all(statement, parameters, timeout=self._timeout)

    @contextmanager
    def transaction(self, **timeouts: Any) -> Iterator[Connection]:
        """Yield a connection in a new transaction. The *timeouts* are passed to `configure_transaction`."""
        with self._connection.transaction(timeout=TRANSACTION_TIMEOUT) as connection:
            connection.execute(configure_transaction(**timeouts))
            yield connection
