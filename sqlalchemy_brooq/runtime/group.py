"""Running one or more queues in the foreground, and reporting their health and metrics."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeVar

from sqlalchemy.exc import OperationalError

from sqlalchemy_brooq.config import has_default_grace
from sqlalchemy_brooq.db.transactions import wait_for_database
from sqlalchemy_brooq.errors import LifecycleError
from sqlalchemy_brooq.runtime.lifecycle import QueueState
from sqlalchemy_brooq.runtime.lifespans import Lifespans, StartCanceled
from sqlalchemy_brooq.runtime.signals import StopSignals
from sqlalchemy_brooq.telemetry import server
from sqlalchemy_brooq.telemetry.logs import current_queue_name, redact_tracebacks
from sqlalchemy_brooq.tracing import untraced
from sqlalchemy_brooq.util.compat import run_exit_functions
from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.util.platforms import require_native_threads
from sqlalchemy_brooq.worker.execution.eventloop import HandlerLoop, ThreadFuture, running_loop
from sqlalchemy_brooq.worker.options import ExitTimer, RunOptions
from sqlalchemy_brooq.worker.worker import Health, StopReport, Worker

T = TypeVar("T")

HEALTH_CHECK_INTERVAL: Final = 1.0
"""Seconds between checks for hung handlers in all slots, and for databases that have become available."""
SIGNAL_POLL_INTERVAL: Final = 0.1
"""Seconds between checks for a signal during startup and shutdown."""
STARTUP_TIMEOUT: Final = 2.0
"""Seconds for which queues wait for each other's startup checks, so that a bad deployment fails before it is ready."""

redact_tracebacks(server.log)  # the server cannot do this itself, because the supervisor must not import SQLAlchemy


class QueueGroup:
    """The queues that a process serves. Each starts once its database is available, and they stop together.

    Args:
        queues: At least one queue, each with its name. The first one provides the settings of the health server.
    """

    def __init__(self, queues: Mapping[QueueState, str]) -> None:
        self.queues = queues
        self.topics = frozenset(topic for queue in queues for topic in queue.registry.handlers)
        self.pools = frozenset(each.options.pool for queue in queues for each in queue.registry.handlers.values())
        self.slots = sum(queue.config.workers for queue in queues)
        self.workers: dict[QueueState, Worker] = {}
        self.lifespans = Lifespans(HandlerLoop(running_loop()))
        """The lifespans of all queues. Copies of a queue share theirs, so they are left after all workers stop."""
        self._drained: set[QueueState] = set()
        self._stopping = threading.Event()
        first, *others = queues
        self.config, self.metrics = first.config, first.metrics
        self._has_several = bool(others)
        if self._has_several:
            for queue, name in queues.items():
                queue.metrics = self.metrics.add_queue(name)

    def served_topics(self, options: RunOptions) -> frozenset[str]:
        """Return the topics that at least one of the queues serves with *options*."""
        return frozenset(topic for queue in self.queues for topic in options.select(queue.registry.handlers))

    def health_report(self) -> dict[str, Any]:
        """Return the JSON body of ``/healthz``."""
        reports = {name: describe_health(queue.health()) for queue, name in self.queues.items()}
        for queue in self.queues.keys() - self.workers.keys():
            if lifespan := self.lifespans.entering:
                reports[self.queues[queue]].update(reason=f"waiting for lifespan {lifespan}")
            elif self._has_several:
                reports[self.queues[queue]].update(database=False, reason="waiting for the database")
        if self._has_several:
            return {**server.combine_health(reports.values()), "queues": reports}
        return reports.popitem()[1]

    def run(self, options: RunOptions, ready: Callable[[], None] | None, signals: StopSignals) -> StopReport:
        """Run the queues as `Queue.run` describes, or until all of them have drained. Call this only once."""
        require_native_threads(LifecycleError)
        hung = 0
        with signals:
            try:
                if self._has_several:  # they may share an async pool or client, which works in only one event loop
                    self.lifespans.loop.start()
                checks = {queue: ThreadFuture(partial(self._check, queue, options), "connect") for queue in self.queues}
                _wait_for_checks(checks.values(), signals)
                while not signals.count and self._all_running() and not (hung := self._hung_slots(options)):
                    self._start(_pop_passed(checks), options, signals)
                    if ready is not None:
                        ready()
                        ready = None
                    for worker in self.workers.values():
                        worker.check_can_recover()
                    self.lifespans.check()
                    signals.wait(HEALTH_CHECK_INTERVAL)
            except StartCanceled:
                pass
            finally:
                reports = self._stop(signals, options.exit_timer)
        return StopReport(sum(each.abandoned for each in reports), sum(each.unwritten for each in reports), hung)

    def _check(self, queue: QueueState, options: RunOptions) -> None:
        """Wait until the database of *queue* passes the startup check."""

        def should_retry(error: Exception) -> bool:
            if self.workers and not options.burst:
                return True  # a shard that comes back without its table must not stop those that are running
            return self._has_several and isinstance(error, OperationalError)

        name = f"the database of {self.queues[queue]}" if self._has_several else "the database"
        check = partial(queue.check_database, options=options, queue_name=self._log_name(queue))
        with queue.app_context(), untraced(), queue.database.explain_connect_errors():
            wait_for_database(queue.worker_engine(), check, self._stopping, name, should_retry)

    def _start(self, queues: Collection[QueueState], options: RunOptions, signals: StopSignals) -> None:
        def is_signaled() -> bool:
            return signals.count > 0

        if self._has_several:  # no queue may claim a job while a lifespan of the next one can still fail the start
            for queue in queues:
                self.lifespans.enter(queue.registry.lifespans, is_signaled)
        for queue in queues:
            on_drained = partial(self._on_drained, queue, options, signals)
            own_options = replace(options, queue_name=self._log_name(queue), on_drained=on_drained)
            self.workers[queue] = queue.start_in_group(self.lifespans, own_options, is_signaled)

    def _all_running(self) -> bool:
        """Return false if the application has stopped a queue."""
        return all(queue.health() for queue in self.workers)

    def _hung_slots(self, options: RunOptions) -> int:
        """If hung handlers occupy all slots of a queue, return its number of slots, otherwise 0."""
        if options.is_retiring:  # it exits anyway, and stopping now would cut the jobs of its other queues short
            return 0
        for queue, worker in self.workers.items():
            if worker.is_hung() and (health := queue.health()):
                if self._has_several and not all(service.healthy for service in health.loops):
                    continue  # the handlers probably wait for their database; its outage must not stop the others
                extra = {"brooq_event": LogEvent.SLOTS_HUNG.value}
                log.error("hung handlers occupy all slots (%d); stopping the worker", health.slots, extra=extra)
                return health.slots
        return 0

    def _on_drained(self, queue: QueueState, options: RunOptions, signals: StopSignals) -> None:
        self._drained.add(queue)
        # A burst waits for a database that is down. A retiring process must not, because no queue takes jobs meanwhile.
        if all(other in self._drained or (options.is_retiring and _is_down(other)) for other in self.queues):
            options.on_drained()
            signals.stop()

    def _stop(self, signals: StopSignals, exit_timer: ExitTimer | None) -> list[StopReport]:
        """Stop the workers concurrently, leave the lifespans, and watch for a further signal."""
        self._stopping.set()
        handled = min(signals.count, 1)  # the signal that began this stop, if any, does not force it
        grace_ends_at = time.monotonic() + max(queue.config.shutdown_grace for queue in self.queues).total_seconds()

        def is_forced() -> bool:
            return signals.count > handled

        def may_extend(queue: QueueState) -> bool:
            return bool(handled) and signals.may_extend_grace and has_default_grace(queue.config)

        drains = self._in_threads(lambda queue: self.workers[queue].drain(partial(may_extend, queue)))
        while wait(drains, SIGNAL_POLL_INTERVAL).not_done:
            if is_forced():
                for worker in self.workers.values():
                    worker.force_stop()
        abandoned = [each.result() for each in self._in_threads(lambda queue: self.workers[queue].abandon())]
        exit_timer = exit_timer if any(abandoned) else None
        if exit_timer:
            exit_timer.start()
        stops = self._in_threads(lambda queue: queue.stop() or queue.last_report)
        if exit_timer:
            # The workers wait for this cleanup in their threads, so that they can release the jobs even if it hangs.
            self.lifespans.leave()
            run_exit_functions()
            exit_timer.end_cleanup()
        else:
            wait(stops)
            self.lifespans.leave(grace_ends_at, is_forced)
        return [stop.result() for stop in stops]

    def _in_threads(self, function: Callable[[QueueState], T]) -> list[Future[T]]:
        """Call *function* for each started queue, in a thread of its own whose log records name the queue."""

        def call(queue: QueueState) -> T:
            current_queue_name.set(self._log_name(queue))
            return function(queue)

        return [ThreadFuture(partial(call, queue), "stop") for queue in self.workers]

    def _log_name(self, queue: QueueState) -> str | None:
        return self.queues[queue] if self._has_several else None


def _wait_for_checks(checks: Collection[Future[None]], signals: StopSignals) -> None:
    """Wait for a signal or for all *checks*, but no longer than `STARTUP_TIMEOUT` after the first has ended."""
    deadline = None
    while not signals.count and wait(checks, SIGNAL_POLL_INTERVAL).not_done:
        if any(check.done() for check in checks):
            deadline = deadline or time.monotonic() + STARTUP_TIMEOUT
            if time.monotonic() > deadline:
                return


def _pop_passed(checks: dict[QueueState, ThreadFuture[None]]) -> list[QueueState]:
    """Remove the finished startup checks and return their queues. If a check has failed, raise its error."""
    ended = [queue for queue, check in checks.items() if check.done()]
    for queue in ended:
        checks.pop(queue).result()
    return ended


def _is_down(queue: QueueState) -> bool:
    return (health := queue.health()) is None or not (health.healthy or health.busy)


def describe_health(health: Health | None) -> dict[str, Any]:
    """Return the JSON body of ``/healthz``."""
    if health is None:
        return {"healthy": False, "reason": "no worker runs in this process"}
    return {
        "healthy": health.healthy,
        # Only database errors make an iteration of a service fail.
        "database": all(service.healthy or not service.failures for service in health.loops),
        "worker": health.worker,
        "leases": health.leases,
        "slots": health.slots,
        "busy": health.busy,
        "hung": health.hung,
        "loops": {
            service.name: {
                "healthy": service.healthy,
                "alive": service.alive,
                "failures": service.failures,
                "age_seconds": round(service.age, 3),
            }
            for service in health.loops
        },
    }
