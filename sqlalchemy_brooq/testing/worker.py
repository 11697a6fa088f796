"""A stand-in for a queue's worker: it runs one job at a time, in the test's thread and on the test's connection.

It consists of the worker's own parts (pump, executor and so on), and calls them one after the other instead of in
threads. So decisions and statements are the same as in a worker.
"""

from __future__ import annotations

import os
import secrets
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Executable
from sqlalchemy.ext.asyncio import AsyncSession

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.db.connection import Rows, Transactions, short_transaction
from sqlalchemy_brooq.db.engines import Sources
from sqlalchemy_brooq.db.sql import claim as claim_sql
from sqlalchemy_brooq.db.sql import testing as statements
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.states import JobEvent, JobState
from sqlalchemy_brooq.testing.connection import SharedConnection, WorkerCrashed
from sqlalchemy_brooq.testing.records import CRASHED, AttemptRecord, End, Notebook
from sqlalchemy_brooq.testing.routing import sync_engine, unjoined
from sqlalchemy_brooq.util.compat import json_deserializer
from sqlalchemy_brooq.worker.attempt import Attempt, AttemptTracker, Handler
from sqlalchemy_brooq.worker.dispatcher import Dispatcher, DispatcherGroup
from sqlalchemy_brooq.worker.eventloop import HandlerLoop
from sqlalchemy_brooq.worker.events import Hooks
from sqlalchemy_brooq.worker.executor import Executor, StartTask
from sqlalchemy_brooq.worker.leases import Reaper
from sqlalchemy_brooq.worker.planner import ClaimPlanner, ClaimRequest, RoundRobin
from sqlalchemy_brooq.worker.runner import Runner
from sqlalchemy_brooq.worker.store import DispatchResult, JobStore, Settlement

CLAIM_ONE: Final = claim_sql.claim_one(ready=False)
EXPIRE: Final = statements.expire_lease()
STATE_OF: Final = statements.job_state()
UNSERVED: Final = statements.unhandled_counts()

RunTask = Callable[[StartTask], None]
"""Starts a task and waits for its end."""
#: Entered around each attempt: with what runs it, and with the attempt once it has begun.
Surroundings = Callable[["StandIn", Attempt], AbstractContextManager[Any]]


class SharedLine:
    """Sends the pump's statements on the test's connection, each in a transaction of its own."""

    sent_at: float | None = None

    def __init__(self, transactions: Transactions) -> None:
        self._transactions = transactions

    def rows(self, statement: Executable, parameters: Mapping[str, Any], *, limit: float) -> Rows:  # noqa: ARG002 - nobody waits for a server
        """Execute a statement, and return its rows."""
        with self._transactions() as connection:
            return connection.execute(statement, parameters).all()


class StandInStore(JobStore):
    """The pump's statements. Claims can be limited to one job."""

    only: UUID | None = None
    """The ID of the only job to claim, whether it is ready or not."""

    def _settle_and_claim(self, settlements: Sequence[Settlement], request: ClaimRequest | None) -> DispatchResult:
        if self.only is None or request is None:
            return super()._settle_and_claim(settlements, request)
        parameters = {"worker": self._worker, "lease": self._lease, "job_id": self.only}
        answer = self._connection.rows(CLAIM_ONE, parameters, limit=self._timeout)
        return DispatchResult((), *self._load_claims(answer))


class OneByOne(ClaimPlanner):
    """Requests a single job each time that it is asked to."""

    def __init__(self, handlers: Mapping[str, Handler]) -> None:
        self._whose = RoundRobin(handlers) if handlers else None
        super().__init__(self._whose, 1, lambda: 1, poll_interval=0.0)
        self.is_asking = False

    def take(self, _now: float) -> ClaimRequest | None:
        """Return the request for a job, once for each time that `is_asking` was set."""
        is_asking, self.is_asking = self.is_asking, False
        return self._whose.request(1) if is_asking and self._whose is not None else None

    def done(self, request: ClaimRequest, claims: Sequence[Claim] | None, _began: float, _ended: float) -> None:
        """Note which topic was served, for the order of the next claims."""
        if self._whose is not None:
            self._whose.record(request, claims or ())


class HooksHere(Hooks):
    """Calls the application's callbacks immediately."""

    def put(self, event: JobEvent) -> None:
        """Call the callbacks for *event*."""
        for callback in self._callbacks[event.event]:
            self._call(callback, event)


def _unjoined(make: Callable[[], AsyncSession]) -> Callable[[], AsyncSession]:
    def make_unjoined() -> AsyncSession:
        session = make()
        unjoined(session.sync_session)
        return session

    return make_unjoined


async def _here(work: Callable[[], None]) -> None:
    work()


class StandIn:
    """Runs ready jobs, or a given one, in the calling thread.

    Args:
        queue: The queue whose worker it replaces.
        shared: The test's connection, which the queue's engine uses.
        run_task: Runs the task of an ``async def`` handler to its end.
        surroundings: Returns the context manager to enter around each attempt.
    """

    def __init__(
        self,
        queue: Queue,
        shared: SharedConnection,
        run_task: RunTask,
        surroundings: Surroundings,
    ) -> None:
        self.name = f"test:{os.getpid()}:{secrets.token_hex(4)}"
        self.engine = sync_engine(queue.database.engine)
        self.shared = shared
        self.notebook = Notebook(
            queue.metrics, HooksHere(queue.handler_registry.callbacks, queue.metrics), lambda: shared.is_cut
        )
        self.tracker = AttemptTracker(self.name, self.notebook)
        self.records: list[AttemptRecord] = []
        self.has_crashed = False
        self._queue = queue
        self._handlers = queue.handler_registry.handlers
        self._run_task = run_task
        self._surroundings = surroundings
        self._claimed: deque[Attempt] = deque()
        self._demand = OneByOne(self._handlers)
        self.transactions: Transactions = partial(short_transaction, self.engine)
        self._executor = self._make_executor()
        self._pump = self._make_pump(queue)
        self._reaper = Reaper(self._store, self.notebook, self._handlers, period=float("inf"))

    def _make_executor(self) -> Executor:
        database = self._queue.database
        sessions, async_sessions = database.sessions(self.engine), database.async_sessions()
        sources = Sources(
            self.engine, lambda: unjoined(sessions()), _unjoined(async_sessions) if async_sessions else None
        )
        return Executor(
            self.tracker, Runner(self.tracker, sources, self._queue.around, run_blocking=_here), HandlerLoop(), slots=1
        )

    def _make_pump(self, queue: Queue) -> Dispatcher:
        lease, line = queue.config.lease, SharedLine(self.transactions)
        self._store = StandInStore(line, self.name, lease, float("inf"), json_deserializer(self.engine.dialect))
        crew = DispatcherGroup(self._handlers, self._demand, self.tracker, self._claimed.extend, lease.total_seconds())
        return Dispatcher(0, self._store, crew)

    # -- what it does

    def reap(self) -> None:
        """Make jobs available again whose lease has expired, as every worker does."""
        while self._reaper.run_once() == 0.0:
            pass

    def run(self, limit: int) -> None:
        """Run all ready jobs, and those that become ready by this.

        Raises:
            AssertionError: There are still ready jobs after *limit* attempts.
        """
        while not self.has_crashed and self._run_next():
            if len(self.records) > limit:
                raise AssertionError(
                    f"{limit} attempts were made, and still more is ready, such as {self.records[-1].topic}: does a job"
                    " chain itself? A higher limit=… lets it go on"
                )

    def run_one(self, job_id: UUID) -> None:
        """Make one attempt at a job, whether it is ready or not."""
        self._store.only = job_id
        self._run_next()

    def expire(self, job_id: UUID) -> None:
        """End the lease of a job, and make the job available again."""
        with self.transactions() as connection:
            connection.execute(EXPIRE, {"job_id": job_id})
        self.reap()

    def find(self, job_id: UUID) -> tuple[JobState, str] | None:
        """Return the state and the topic of a job, or ``None`` if there is no such job."""
        with self.transactions() as connection:
            found = connection.execute(STATE_OF, {"job_id": job_id}).one_or_none()
        return (JobState(found.state), found.topic) if found is not None else None

    def unserved(self) -> dict[str, int]:
        """Return the number of ready jobs for each topic without a handler."""
        with self.transactions() as connection:
            rows = connection.execute(UNSERVED, {"served": list(self._handlers)})
            return {topic: number for topic, number in rows}  # noqa: C416 - dict() of rows isn't typed

    # -- one after the other

    def _run_next(self) -> bool:
        """Claim a job and make an attempt at it. Return whether there was one."""
        self._demand.is_asking = True
        self._pump.run_once()
        if self._claimed:
            self._attempt(self._claimed.popleft())
        elif len(self.tracker.outcomes):
            self._settle()  # its payload could not be read
        else:
            return False
        return True

    def _attempt(self, attempt: Attempt) -> None:
        depth = self.shared.depth()
        attempt.start()
        try:
            with self._surroundings(self, attempt):
                self._run(attempt)
                self.shared.unwind(depth)
                self._settle()
        except WorkerCrashed:
            pass
        if self.shared.is_cut:
            self._crashed(attempt, depth)

    def _run(self, attempt: Attempt) -> None:
        start = self._executor.run_inline(attempt)
        if start is not None:
            self._run_task(start)
        if self.shared.is_cut:
            raise WorkerCrashed  # whatever the handler made of it

    def _settle(self) -> None:
        while (pause := self.tracker.outcomes.next_delay(time.monotonic())) is not None:
            time.sleep(pause)
            self._pump.run_once()
        self.records += [self._record(end) for end in self.notebook.ends]
        self.notebook.ends.clear()

    def _record(self, end: End) -> AttemptRecord:
        claim, outcome = end.claim, end.outcome
        about = claim.id, claim.topic, claim.attempt, end.label.value
        if outcome is None:
            return AttemptRecord(*about, self._state_of(claim.id))
        delay = outcome.delay if outcome.state is JobState.FAILED else None
        return AttemptRecord(*about, outcome.state, outcome.error, delay, end.trace)

    def _crashed(self, attempt: Attempt, depth: int) -> None:
        """Leave the database as if the worker's process had ended: with all commits, and with the lease."""
        self.shared.is_cut = False
        self.shared.unwind(depth)
        self.has_crashed = True
        claim = attempt.claim
        self.records.append(AttemptRecord(claim.id, claim.topic, claim.attempt, CRASHED, self._state_of(claim.id)))

    def _state_of(self, job_id: UUID) -> JobState | None:
        found = self.find(job_id)
        return found[0] if found is not None else None
