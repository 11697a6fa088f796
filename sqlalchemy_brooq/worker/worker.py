"""The worker: starts its background loops in order, and stops them in the reverse order.

`assembly` creates the loops; each has a module of its own.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from sqlalchemy import Engine

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.db import schema
from sqlalchemy_brooq.db.connection import short_transaction
from sqlalchemy_brooq.db.engines import Database
from sqlalchemy_brooq.errors import AttemptTimeout, Shutdown
from sqlalchemy_brooq.states import LogEvent
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.util import forks, pluralize
from sqlalchemy_brooq.util.compat import json_deserializer
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.attempt import Attempt, AttemptTracker, Handler
from sqlalchemy_brooq.worker.dispatcher import Dispatcher, DispatcherGroup
from sqlalchemy_brooq.worker.eventloop import HandlerLoop
from sqlalchemy_brooq.worker.events import Callbacks, EventReporter, Hooks
from sqlalchemy_brooq.worker.executor import Executor
from sqlalchemy_brooq.worker.leases import IDLE, ROUNDS, Heartbeat, Reaper, Watchdog
from sqlalchemy_brooq.worker.listener import WAIT, Listener
from sqlalchemy_brooq.worker.planner import ClaimPlanner, RoundRobin
from sqlalchemy_brooq.worker.retention import Retention, RetentionStore, lifetimes
from sqlalchemy_brooq.worker.runner import Around, Runner
from sqlalchemy_brooq.worker.sampler import Sampler, SamplerStore
from sqlalchemy_brooq.worker.service import Loop, LoopHealth
from sqlalchemy_brooq.worker.store import (
    STATEMENT,
    JobStore,
    WorkerConnections,
)

# What a worker needs to know: its connections and sessions, the settings, and the handlers.


@dataclass(frozen=True, slots=True)
class Setup:
    """The arguments of a worker."""

    database: Database
    engine: Engine
    config: Config
    """The queue's settings."""
    handlers: Mapping[str, Handler]
    """The handlers by topic."""
    metrics: Metrics
    loop: asyncio.AbstractEventLoop | None = None
    """The consumer's running event loop for ``async def`` handlers. If ``None``, the worker makes one."""
    around: Around | None = None
    """Returns the consumer's context manager for a handler."""
    callbacks: Callbacks = field(default_factory=dict)
    """The callbacks of `Queue.on`."""

    @property
    def capacity(self) -> int:
        """The most jobs that the worker holds at a time, including those that wait for a slot."""
        return self.config.workers + self.config.prefetch


# Creates the parts of a worker, connects them with each other, and defines the order in which its loops start.
#
# It starts no thread, and connects to no database.


PUMP: Final = "dispatcher"
OVERLAP: Final = 100
"""The capacity from which on a worker has two pumps. With fewer jobs, two pumps would only make smaller batches."""
SAMPLING: Final = 60.0
"""Seconds that a round of the sampler or of retention may be late, since they share a connection."""


class Assembly:
    """The parts of one worker."""

    def __init__(self, setup: Setup, tracker: AttemptTracker) -> None:
        self._setup = setup
        self._tracker = tracker
        config = setup.config
        self._lease = config.lease.total_seconds()
        self.lines = WorkerConnections(
            setup.engine,
            pumps=2 if setup.capacity >= OVERLAP else 1,
            lease=self._lease,
            plain=config.wakeup == "poll",
        )
        self.executor = self._executor()
        self.crew = self._crew()
        self.sampler = Sampler(SamplerStore(self.lines.upkeep), setup.metrics.samples)
        self.loops = {loop.name: loop for loop in self._loops()}
        """By name, in the order in which they start."""
        self.crew.traffic.wakes = [loop.wake for name, loop in self.loops.items() if name.startswith(PUMP)]
        tracker.outcomes.wake = self.crew.traffic.ring
        self.sampler.wake = self.loops["sampler"].wake

    def _executor(self) -> Executor:
        setup, config = self._setup, self._setup.config
        runner = Runner(self._tracker, setup.database.sources(setup.engine), setup.around)
        return Executor(self._tracker, runner, HandlerLoop(setup.loop), config.workers, config.prefetch)

    def _crew(self) -> DispatcherGroup:
        handlers = self._setup.handlers
        turns = RoundRobin(handlers) if handlers else None
        poll_interval = self._setup.config.poll_interval.total_seconds()
        demand = ClaimPlanner(turns, self._setup.capacity, self.executor.free, poll_interval)
        return DispatcherGroup(handlers, demand, self._tracker, self.executor.submit, self._lease)

    # -- what wakes the loops

    def hint(self) -> None:
        """Let a pump look for ready jobs now."""
        self.crew.demand.hint()
        self.crew.traffic.ring()

    def look_at_leases(self) -> None:
        """Let the heartbeat check now which leases are lost."""
        self.loops["heartbeat"].wake()

    # -- the loops

    def _loops(self) -> Iterator[Loop]:
        yield self._watchdog()
        yield self._heartbeat()
        yield self._reaper()
        yield from self._retention()
        yield Loop("sampler", self.sampler.run_once, period=SAMPLING)
        yield from self._listener()
        yield from self._pumps()  # the last ones: if another loop can't start, no job was claimed

    def _watchdog(self) -> Loop:
        config = self._setup.config
        watchdog = Watchdog(self._tracker, self.executor.running, self.lines.all, config.watchdog_grace, config.lease)
        return Loop("watchdog", watchdog.run_once, period=IDLE)

    def _heartbeat(self) -> Loop:
        lease, limit = self._setup.config.lease, max(self._lease / ROUNDS, STATEMENT[0])
        store = JobStore(self.lines.heartbeat, self._tracker.worker, lease, limit)
        heartbeat = Heartbeat(store, self._tracker, lease)
        return Loop("heartbeat", heartbeat.run_once, period=self._lease / ROUNDS)

    def _reaper(self) -> Loop:
        period = self._setup.config.reaper_period.total_seconds()
        store = JobStore(self.lines.reaper, self._tracker.worker, self._setup.config.lease, self.lines.limit)
        reaper = Reaper(store, self._tracker.reporter, self._setup.handlers, period)
        return Loop("reaper", reaper.run_once, period=period)

    def _pumps(self) -> Iterator[Loop]:
        config, deserializer = self._setup.config, json_deserializer(self._setup.engine.dialect)
        period = config.poll_interval.total_seconds() * 1.5
        for number, connection in enumerate(self.lines.pumps):
            store = JobStore(connection, self._tracker.worker, config.lease, self.lines.limit, deserializer)
            pump = Dispatcher(number, store, self.crew)
            name = f"{PUMP}-{number + 1}" if number else PUMP
            yield Loop(name, pump.run_once, period=period)

    def _retention(self) -> Iterator[Loop]:
        """Yield the loop that deletes old rows; nothing if all jobs are kept forever."""
        config, metrics = self._setup.config, self._setup.metrics
        ports = [
            RetentionStore(self.lines.upkeep, states, ttl, config.retention_batch)
            for ttl, states in lifetimes(config).items()
        ]
        if ports:
            period = config.retention_period.total_seconds()
            retention = Retention(ports, metrics.deleted, period)
            yield Loop("retention", retention.run_once, period=period + SAMPLING)

    def _listener(self) -> Iterator[Loop]:
        """Yield the loop that listens for notifications; nothing if the worker only polls, or has no handlers."""
        if self._setup.config.wakeup == "listen" and self._setup.handlers:
            listener = Listener(self.lines, self._setup.handlers, self._tracker.worker, self.hint, self.look_at_leases)
            yield Loop("listener", listener.run_once, period=WAIT, recover=listener.recover)


OBEY: Final = 2.0
"""Seconds that an interrupted handler has to end when the worker shuts down."""
FLUSH: Final = 5.0
"""Seconds within which the last outcomes must be written when the worker stops."""
JOIN: Final = 3.0
"""Seconds within which the loops must end when the worker stops."""
AT_ONCE: Final = 0.1
"""Seconds to wait for threads whose handlers have ignored the shutdown."""
LOOK: Final = 0.005
"""Seconds between two checks whether the last outcomes are written."""


@dataclass(frozen=True, slots=True)
class StopReport:
    """What a worker has left behind when it stopped."""

    abandoned: int
    """The number of handlers that ignored the shutdown. Their jobs run again when their leases have expired. For a
    handler that was hung before, the attempt has failed.
    """
    unwritten: int
    """The number of outcomes that could not be written in time. These jobs run again."""
    hung: int = 0
    """If the worker stopped because hung handlers had taken all slots, the number of slots; 0 otherwise."""

    @property
    def clean(self) -> bool:
        """Whether nothing was left behind."""
        return not (self.abandoned or self.unwritten or self.hung)


@dataclass(frozen=True, slots=True)
class Health:
    """The health of a worker, as ``/healthz`` reports it."""

    healthy: bool
    """Whether all loops are healthy, and at least one slot is not taken by a hung handler."""
    worker: str
    """The worker's name, as it is stored in ``locked_by``."""
    leases: int
    """The number of jobs that it holds: those that wait, run, or have an outcome that is not written yet."""
    slots: int
    """The number of handlers that may run at the same time."""
    hung: int
    """The number of slots that are taken by hung handlers."""
    loops: tuple[LoopHealth, ...]
    """The health of each background loop."""
    busy: int = 0
    """The number of slots whose handler runs. It may run on although its job was canceled, or its lease lost."""


class Worker:
    """Claims jobs, runs their handlers and settles them, from `start` to `stop`.

    Args:
        setup: The settings, handlers and connections.
    """

    def __init__(
        self,
        database: Database,
        config: Config,
        handlers: Mapping[str, Handler],
        metrics: Metrics,
        *,
        loop: asyncio.AbstractEventLoop | None = None,
        around: Around | None = None,
        callbacks: Callbacks | None = None,
    ) -> None:
        engine = database.worker_engine(plain=config.wakeup == "poll")
        setup = Setup(database, engine, config, handlers, metrics, loop, around, callbacks or {})
        self.name = f"{socket.gethostname()}:{os.getpid()}:{secrets.token_hex(4)}"
        self._setup = setup
        self._hooks = Hooks(setup.callbacks, setup.metrics.event_dropped)
        self._tracker = AttemptTracker(self.name, EventReporter(setup.metrics, self._hooks))
        parts = Assembly(setup, self._tracker)
        self._lines = parts.lines
        self._executor = parts.executor
        self._crew = parts.crew
        self._sampler = parts.sampler
        self._loops = parts.loops
        self.hint = parts.hint
        self.look_at_leases = parts.look_at_leases

    def start(self) -> None:
        """Check the schema, and start all loops.

        Raises:
            SchemaMismatch: The table is missing, or not of the revision that this version needs.
            sqlalchemy.exc.DBAPIError: The database can't be reached.
        """
        try:
            with short_transaction(self._setup.engine) as connection:
                schema.check_schema(connection)
            self._hooks.start()
            self._executor.start()
            for loop in self._loops.values():
                loop.start()
        except BaseException:
            self._end(AT_ONCE)
            raise
        topics = ", ".join(sorted(self._setup.handlers)) or "no topic"
        log.info("worker %s serves %s", self.name, topics, extra=self._about(LogEvent.WORKER_STARTED))

    def stop(self, grace: float) -> StopReport:
        """Stop claiming, wait for the handlers, interrupt those that still run, write the last outcomes, and end all
        loops.

        Args:
            grace: Seconds that the handlers have before they are interrupted.
        """
        running = self._executor.running()
        hung = [attempt for attempt in running if attempt.hung]
        handlers = pluralize(len(running), "running handler") + (f", {len(hung)} of them hung" if hung else "")
        log.info("worker %s is stopping; %s", self.name, handlers, extra=self._about(LogEvent.WORKER_STOPPING))
        try:
            self._executor.stop_admitting()
            self._crew.stop_claiming()
            self._requeue_waiting()
            self._executor.drain(grace, OBEY)
        finally:  # a KeyboardInterrupt must not leave the loops behind
            report = self._finish(hung)
        return report

    def _finish(self, hung: Iterable[Attempt]) -> StopReport:
        """Give up the handlers that still run, write the last outcomes, and end all loops."""
        abandoned = self._fail_hung(hung) + self._abandon()
        unwritten = self._flush()
        self._end(OBEY if not abandoned else AT_ONCE)
        report = StopReport(abandoned, unwritten)
        how = "" if report.clean else f"; handlers that went on: {abandoned}, outcomes not written: {unwritten}"
        log.info("worker %s has stopped%s", self.name, how, extra=self._about(LogEvent.WORKER_STOPPED))
        return report

    def _about(self, notice: LogEvent) -> dict[str, object]:
        return {"event": notice.value, "worker": self.name}

    def force_stop(self) -> None:
        """End the grace period of a running `stop`."""
        self._executor.force_stop()

    def detach_after_fork(self) -> None:
        """Detach from the worker in a forked child process, in which none of its threads run."""
        forks.keep_alive(self)
        self._lines.detach_after_fork()

    def _requeue_waiting(self) -> None:
        """Requeue the jobs that wait for a slot."""
        for attempt in self._executor.drop_waiting():
            self._tracker.release(attempt)

    def _fail_hung(self, hung: Iterable[Attempt]) -> int:
        """Settle the *hung* attempts that still run as failed, and return their number.

        If their leases ran out instead, such a job would never use up its attempts, and take down one worker after the
        other.
        """
        cause = AttemptTimeout("the handler ignored its attempt_timeout until the worker stopped")
        failed = [attempt for attempt in hung if attempt.give_up(cause)]
        for attempt in failed:
            self._tracker.fail(attempt, cause)
        return len(failed)

    def _abandon(self) -> int:
        """Give up the handlers that ignore the shutdown, and return their number. Their leases are not renewed any
        more.
        """
        cause = Shutdown("the worker has stopped without waiting for this handler")
        abandoned = [attempt for attempt in self._executor.running() if attempt.give_up(cause)]
        self._crew.abandon(abandoned)
        for attempt in abandoned:
            self._tracker.reporter.abandoned(attempt.claim)
        return len(abandoned)

    def _flush(self) -> int:
        """Wait until the outcomes are written, and return the number of those that were not written in time.

        If the answer of the last claim was lost, its jobs are requeued here.
        """
        until = time.monotonic() + FLUSH
        self._loops["dispatcher"].wake()
        while not self._crew.is_finished() and time.monotonic() < until:
            self._requeue_waiting()  # the answer to the last claim may have come late
            time.sleep(LOOK)
        return len(self._tracker)

    def _end(self, patience: float) -> None:
        for loop in reversed(self._loops.values()):
            loop.stop()
        # All that could be written is written. Breaking the connections wakes loops that still wait for the server.
        self._lines.wake()
        until = time.monotonic() + JOIN
        for loop in self._loops.values():
            loop.join(max(0.0, until - time.monotonic()))
        # The pump counts no more handlers, so those that still end are counted at once.
        self._tracker.outcomes.wake = self._tracker.reporter.flush
        self._executor.close(patience)
        self._tracker.reporter.flush()
        self._hooks.stop(JOIN)
        self._lines.close()
        self._sampler.close()

    def health(self) -> Health:
        """Return the health of the worker."""
        loops = tuple(loop.health() for loop in self._loops.values())
        running = self._executor.running()
        hung = sum(attempt.hung for attempt in running)
        healthy = all(loop.healthy for loop in loops) and hung < self._setup.config.workers and self._executor.healthy
        leases, slots = len(self._tracker), self._setup.config.workers
        return Health(healthy, self.name, leases, slots, hung, loops, len(running))
