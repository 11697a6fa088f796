"""Injects faults: killed and frozen workers, revoked leases, a table lock and server crashes."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Literal

from sqlalchemy import Engine, text

from tests.chaos.audit import Auditor
from tests.chaos.pool import WorkerPool, WorkerProcess
from tests.chaos.workload import LEASE_SECONDS
from tests.support.host import OUTAGE_ERRORS
from tests.support.local_postgres import LocalPostgres

KILL_INTERVAL: Final = 1.0
FREEZE_EVERY: Final = 3
"""Every n-th kill also freezes a worker, unless one is already frozen."""
FREEZE_SECONDS: Final = (LEASE_SECONDS + 0.5, LEASE_SECONDS * 2)
"""The minimum and maximum duration of a freeze. In between, it lasts until the worker's leases are reaped."""
MIN_FREEZES_PAST_LEASE: Final = 3
REVOKED_PER_KILL: Final = 8
REVOKE_LEASES: Final = text("""
WITH picked AS (
    SELECT id FROM job WHERE state = 'processing' AND locked_by = ANY(:workers)
    ORDER BY random() LIMIT :count FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE job SET state = 'pending', requeues = requeues + 1, available_at = now(), locked_by = NULL, locked_until = NULL,
    updated_at = now()
FROM picked WHERE job.id = picked.id
""")
"""Simulates a manual requeue or a jump of the server's clock. The workers are not notified."""
OUTAGE_SECONDS: Final = 1.5
LOCK_SECONDS: Final = LEASE_SECONDS * 2


@dataclass(slots=True)
class FaultCounts:
    kills: int = 0
    kills_while_busy: int = 0
    """Kills of a worker that held jobs."""
    freezes: int = 0
    freezes_past_lease: int = 0
    """Freezes during which a worker that held leases lost all of them."""
    revoked: int = 0
    server_kills: int = 0
    server_stops: int = 0
    table_locks: int = 0
    leases_outlasted: int = 0
    """Leases that expired while the table was locked."""

    @property
    def has_every_kind(self) -> bool:
        return self.freezes_past_lease >= MIN_FREEZES_PAST_LEASE and self.server_stops > 0 and self.leases_outlasted > 0


class Freeze:
    """Suspends a worker and tracks its leases."""

    def __init__(self, worker: WorkerProcess, auditor: Auditor) -> None:
        self.worker = worker
        self._auditor = auditor
        worker.freeze()
        self._since = time.monotonic()
        self._held = self._lease_count()

    @property
    def lost_all_leases(self) -> bool:
        return bool(self._held) and self._lease_count() == 0

    @property
    def is_finished(self) -> bool:
        minimum, maximum = FREEZE_SECONDS
        age = time.monotonic() - self._since
        return age > maximum or (age > minimum and self.lost_all_leases)

    def _lease_count(self) -> int | None:
        """Return the number of jobs that the worker holds, or ``None`` while the server is down."""
        with suppress(*OUTAGE_ERRORS):
            return self._auditor.held_by(self.worker.identity)
        return None


class ServerCrash:
    """Crashes and restarts the server in a thread, so that other faults continue during the outage."""

    def __init__(self, server: LocalPostgres, mode: Literal["kill", "stop"]) -> None:
        self._server = server
        self._mode = mode
        self._thread = threading.Thread(target=self._run, name="crash")
        self._thread.start()

    def join(self) -> None:
        self._thread.join()

    def _run(self) -> None:
        if self._mode == "kill":
            self._server.kill()
        else:
            self._server.stop("immediate")
        threading.Event().wait(OUTAGE_SECONDS)
        self._server.start()


class FaultInjector:
    """Injects faults from the calling thread. *engine* must use autocommit."""

    def __init__(self, pool: WorkerPool, server: LocalPostgres, engine: Engine, rng: random.Random) -> None:
        self.count = FaultCounts()
        self._pool = pool
        self._server = server
        self._engine = engine
        self._auditor = Auditor(engine)
        self._rng = rng
        self._freeze: Freeze | None = None
        self._last_frozen: WorkerProcess | None = None
        self._crashes: list[ServerCrash] = []

    def run(
        self, is_finished: Callable[[], bool], crashes: Sequence[Callable[[], bool]], lock: Callable[[], bool]
    ) -> None:
        """Inject faults, then leave the server and the workers running.

        Args:
            is_finished: Checked before each round of faults.
            crashes: Conditions that each crash the server once, alternating between a kill and an immediate stop.
            lock: The condition on which the table is locked once, as by a migration.
        """
        waiting = list(crashes)
        due = time.monotonic()
        try:
            while True:
                due += KILL_INTERVAL
                self._supervise(until=due)
                if _check(is_finished):
                    break
                self._revoke_leases()
                self._kill()
                self._freeze_one()
                if waiting and _check(waiting[0]):
                    del waiting[0]
                    self._crash()
                elif not self.count.table_locks and _check(lock):
                    self._lock_table()
                    due = time.monotonic()
        finally:
            for crash in self._crashes:
                crash.join()
            self._thaw()
        # It may be about to lose leases, and a graceful stop does not release those: they are left to expire.
        if self._last_frozen is not None and self._last_frozen in self._pool.workers:
            self._pool.kill(self._last_frozen)

    def _supervise(self, until: float) -> None:
        while True:
            self._pool.replace_exited()
            if self._freeze is not None and self._freeze.is_finished:
                self._thaw()
            if (left := until - time.monotonic()) <= 0:
                return
            time.sleep(min(left, 0.02))

    def _choose_victims(self) -> list[WorkerProcess]:
        workers = self._pool.ready()
        try:  # on a slow machine, a new worker takes a while to claim its first job
            return [worker for worker in workers if self._auditor.held_by(worker.identity)]
        except OUTAGE_ERRORS:
            return workers[len(self._pool.workers) // 2 :]  # some workers must live through the outage

    def _kill(self) -> None:
        if victims := self._choose_victims():
            victim = self._rng.choice(victims)
            identity = victim.identity
            self._pool.kill(victim)
            self.count.kills += 1
            with suppress(*OUTAGE_ERRORS):
                self.count.kills_while_busy += self._auditor.held_by(identity) > 0

    def _revoke_leases(self) -> None:
        """Revoke leases of running workers. Those of killed and frozen ones are left to expire."""
        parameters = {"workers": [worker.identity for worker in self._pool.ready()], "count": REVOKED_PER_KILL}
        with suppress(*OUTAGE_ERRORS), self._engine.connect() as connection:
            self.count.revoked += connection.execute(REVOKE_LEASES, parameters).rowcount

    def _freeze_one(self) -> None:
        if self._freeze is None and self.count.kills % FREEZE_EVERY == 0 and (others := self._choose_victims()):
            self._last_frozen = self._rng.choice(others)
            self._freeze = Freeze(self._last_frozen, self._auditor)
            self.count.freezes += 1

    def _thaw(self) -> None:
        if self._freeze is not None:
            self.count.freezes_past_lease += self._freeze.lost_all_leases
            self._freeze.worker.thaw()
            self._freeze = None

    def _lock_table(self) -> None:
        self._thaw()  # a frozen worker may have a lock of its own
        for crash in self._crashes:
            crash.join()
        with self._engine.connect().execution_options(isolation_level="READ COMMITTED") as connection:
            connection.execute(text("LOCK TABLE job"))
            if not connection.scalar(text("SELECT count(*) FROM job WHERE state = 'processing'")):
                return  # no lease would expire, so try again after the next kill
            self._supervise(until=time.monotonic() + LOCK_SECONDS)
            expired = "SELECT count(*) FROM job WHERE state = 'processing' AND locked_until < clock_timestamp()"
            self.count.leases_outlasted = connection.execute(text(expired)).scalar_one()
        self.count.table_locks += 1

    def _crash(self) -> None:
        if self.count.server_kills > self.count.server_stops:
            self.count.server_stops += 1
            self._crashes.append(ServerCrash(self._server, "stop"))
        else:
            self.count.server_kills += 1
            self._crashes.append(ServerCrash(self._server, "kill"))


def _check(condition: Callable[[], bool]) -> bool:
    """Evaluate a condition that queries the database. It is false while the server is down."""
    with suppress(*OUTAGE_ERRORS):
        return condition()
    return False
