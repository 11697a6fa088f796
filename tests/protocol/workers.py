"""The model's workers: real workers without their threads, and clients that only run statements."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from sqlalchemy import text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.db.engines import Database
from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.states import Event, JobState
from sqlalchemy_brooq.worker.claiming.order import BacklogOrder
from sqlalchemy_brooq.worker.execution.attempt import Attempt, Handler
from sqlalchemy_brooq.worker.execution.events import EventReporter
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.options import RunOptions
from sqlalchemy_brooq.worker.service import SHARED
from sqlalchemy_brooq.worker.store import JobStore
from sqlalchemy_brooq.worker.worker import Worker
from tests.protocol.changes import Change, Key, key_of
from tests.protocol.faults import Fault, FaultyConnection, ResponseLost

if TYPE_CHECKING:
    from tests.protocol.harness import Harness

LEASE: Final = timedelta(minutes=10)
REGULAR, TRANSACTIONAL, GUARDED = TOPICS = ("email", "ledger", "risky")
MAX_REQUEUES: Final = {GUARDED: 1}
MAX_ATTEMPTS: Final = 2
ITERATION_SECONDS: Final = 0.2
"""Simulated time per iteration. It exceeds the dispatcher's delay before it retries an unwritten outcome."""
UNSTORABLE: Final = "{"
"""A result that the database rejects."""
MIN_DELAY: Final = timedelta(microseconds=1)
RETENTION: Final = timedelta(days=30)
PREFETCH: Final = 1
CONFIG: Final = brooq.Config(
    workers=2,
    prefetch=PREFETCH,
    lease=LEASE,
    backoff_base=MIN_DELAY,
    backoff_max=MIN_DELAY,
    max_attempts=MAX_ATTEMPTS,
    retention_ttl=RETENTION,
    retention_batch=2,
)


class SteppedExecutor(Executor):
    """An executor without threads. A handler runs when `step` is called."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.submitted: list[Attempt] = []

    def submit(self, attempts: Sequence[Attempt], *, for_spare_slot: bool = False) -> None:
        self.submitted += attempts
        super().submit(attempts, for_spare_slot=for_spare_slot)

    def step(self, attempt: Attempt) -> None:
        self._run_sync(attempt)

    def _launch(self, attempts: Sequence[Attempt]) -> None:
        pass

    def _take_successor(self, admitted: list[Attempt]) -> Attempt | None:  # noqa: ARG002 - the base class's signature
        return None


class RecordingReporter(EventReporter):
    """Records finished attempts instead of logging them. A lost attempt has the outcome ``None``."""

    def __init__(self, meter: Any) -> None:
        super().__init__(meter)
        self.entries: list[tuple[Claim, Outcome | None]] = []

    def settled_all(self, settled: Sequence[tuple[Claim, Outcome]]) -> None:
        self.entries += settled

    def lost(self, claim: Claim) -> None:
        self.entries.append((claim, None))


class Action(Enum):
    """What a handler does."""

    RETURN = auto()
    RETRY = auto()
    PRESERVE = auto()
    CANCEL = auto()
    FAIL = auto()
    FAIL_JOB = auto()
    SNOOZE = auto()
    RAISE_INTERRUPTION = auto()
    CHAIN = auto()
    """Chain jobs and register a callback that writes a row."""
    CHAIN_AND_FAIL = auto()
    """Like ``CHAIN``, but the callback fails after writing."""
    UNSTORABLE = auto()
    """Return a result that the database rejects."""


EXCEPTIONS: Final[Mapping[Action, Callable[[], Exception]]] = {
    Action.RETRY: lambda: brooq.RetryLater(timedelta(0)),
    Action.PRESERVE: brooq.PreserveAttempt,
    Action.CANCEL: brooq.CancelJob,
    Action.FAIL_JOB: brooq.FailJob,
    Action.SNOOZE: lambda: brooq.Snooze(0),
    Action.FAIL: lambda: ValueError("simulated failure"),
}


class SteppedWorker:
    """Drives a real worker without threads, one service iteration at a time."""

    def __init__(self, harness: Harness, topics: Sequence[str], options: Mapping[str, Mapping[str, Any]]) -> None:
        self.topics = topics
        self.guards = {topic: limit for topic, limit in MAX_REQUEUES.items() if topic in topics}
        #: Every attempt that the worker has ever tracked.
        self.attempts: dict[Key, Attempt] = {}
        #: The jobs that each attempt chained, by their original IDs.
        self.chains: dict[Key, dict[UUID, brooq.Job]] = {}
        #: The attempts that wrote to ``probe``.
        self.effects: set[Key] = set()
        #: The states sent in statements whose response was lost.
        self.maybe_written: defaultdict[Key, set[JobState]] = defaultdict(set)
        #: The states sent in a rejected batch, which the worker also treats as possibly written.
        self.uncertain: defaultdict[Key, set[JobState]] = defaultdict(set)
        #: When the response to a claim was last lost, on the worker's clock.
        self.lost_at = 0.0
        #: Attempts that the worker abandoned or never received.
        self.dropped: set[Key] = set()
        #: The number of reporter entries that have been checked.
        self.counted = 0
        self.action = Action.RETURN
        #: The idempotency key of the second chained job.
        self.chained_key: str | None = None
        self._script: Callable[..., object] | None = None
        self._harness = harness
        database = Database(harness.engine, harness.session)
        handlers = {topic: self._handler(topic, **options.get(topic, {})) for topic in topics}
        self.real = Worker(database, CONFIG, handlers, harness.metrics, schedules={}, options=RunOptions())

    @property
    def name(self) -> str:
        return self.real.name

    @property
    def executor(self) -> SteppedExecutor:
        assert isinstance(self.real._executor, SteppedExecutor)
        return self.real._executor

    @property
    def reporter(self) -> RecordingReporter:
        assert isinstance(self.real._tracker.reporter, RecordingReporter)
        return self.real._tracker.reporter

    @property
    def connections(self) -> Sequence[FaultyConnection]:
        """The connections of the dispatcher and the heartbeat."""
        dispatcher, heartbeat = self.real._connections.get("dispatcher"), self.real._connections.get("heartbeat")
        assert isinstance(dispatcher, FaultyConnection)
        assert isinstance(heartbeat, FaultyConnection)
        return dispatcher, heartbeat

    @property
    def shared_connection(self) -> FaultyConnection:
        connection = self.real._connections.get(SHARED)
        assert isinstance(connection, FaultyConnection)
        return connection

    def known(self) -> dict[Key, Attempt]:
        """Return the attempts whose leases the worker believes it holds."""
        known = {key_of(attempt): attempt for attempt in self.real._tracker.all()}
        self.attempts |= known
        return known

    def run_service(self, service: str) -> bool:
        """Run one iteration of *service*. Return false if a response was lost."""
        self._harness.elapsed += ITERATION_SECONDS
        try:
            self.real._services[service].run_once()
        except ResponseLost:
            self.real._services[service].recover()
            return False
        finally:
            self.known()
        return True

    def dispatch(self, fault: Fault | None = None, after: int = 0) -> bool:
        """Run one dispatcher iteration, and record which outcomes may have been written."""
        connection, started = self.connections[0], self._harness.clock()
        outcomes = {key: attempt.outcome for key, attempt in self.known().items() if attempt.outcome}
        if any(outcome.result == UNSTORABLE for outcome in outcomes.values()):
            for key, outcome in outcomes.items():
                self.uncertain[key].add(outcome.state)
        with connection.inject(fault, after):
            responded = self.run_service("dispatcher")
        for key in zip(
            connection.lost_parameters.get("outcome_id", ()),
            connection.lost_parameters.get("outcome_claimed_at", ()),
            strict=True,
        ):
            self.maybe_written[key].add(outcomes[key].state)
        if "want" in connection.lost_parameters:
            self.lost_at = started
        return responded

    def run(self, attempt: Attempt, action: Action) -> None:
        self.action = action
        self.executor.step(attempt)
        if action is Action.UNSTORABLE and attempt.outcome == Outcome(Event.DONE):
            attempt.outcome = Outcome(Event.DONE, result=UNSTORABLE)

    def run_script(self, attempt: Attempt, script: Callable[..., object]) -> None:
        """Call *script* as the handler of *attempt*."""
        failures: list[AssertionError] = []

        def call(*arguments: Any) -> None:
            try:
                script(*arguments)
            except AssertionError as failure:  # the worker would only fail the attempt
                failures.append(failure)

        self._script = call
        self.executor.step(attempt)
        self._script = None
        if failures:
            raise failures[0]

    def outcome(self, change: Change) -> Outcome | None:
        """Return the outcome that this worker may write in *change*: the handler's, or else a release."""
        if change.old.locked_by != self.name:
            return None
        attempt = self.attempts.get(change.key)
        if attempt is None or attempt.outcome is None:
            return Outcome(Event.REQUEUED, refund=True)
        return attempt.outcome

    def stop(self, *, cooperative: bool, exits: bool) -> None:
        """Shut down as a worker does at the end of the grace period."""
        self.executor.stop_admitting()
        self.real._dispatcher.stop_claiming()
        self.real._executor.release_waiting()
        self.executor.interrupt()
        for attempt in self.executor.running() if cooperative else ():
            self.run(attempt, Action.RAISE_INTERRUPTION)
        self.dropped |= {key_of(attempt) for attempt in self.executor.running()}
        self.real.abandon()
        self.real._settle_abandoned(exiting=exits)
        for _ in range(3):
            self.dispatch()

    def close(self) -> None:
        for connection in self.real._connections:
            connection.close()

    def _handler(self, topic: str, **limits: Any) -> Handler:
        options = brooq.HandlerOptions(
            max_requeues=MAX_REQUEUES.get(topic), transactional=topic == TRANSACTIONAL, **limits
        )
        return Handler(topic, self._handle, options.resolve(CONFIG), is_async=False)

    def _handle(self, claim: Claim, session: Session | None = None) -> None:
        if self._script is not None:
            self._script(claim, session)
            return
        key = (claim.id, claim.claimed_at)
        if session is not None:
            self._probe(key, session)
        if raised := EXCEPTIONS.get(self.action):
            raise raised()
        claim.check()
        if self.action in (Action.CHAIN, Action.CHAIN_AND_FAIL):
            jobs = [brooq.Job(REGULAR), brooq.Job(TRANSACTIONAL, idempotency_key=self.chained_key)]
            self.chains[key] = {job.id: job for job in jobs}
            claim.chain(*jobs)
            claim.on_success(lambda session: self._callback(key, session))

    def _callback(self, key: Key, session: Session) -> None:
        if key[0] not in session.info:  # the handler may have written already
            self._probe(key, session)
        if self.action is Action.CHAIN_AND_FAIL:
            raise ValueError("simulated failure")

    def _probe(self, key: Key, session: Session) -> None:
        session.info[key[0]] = True
        self.effects.add(key)
        session.execute(
            text("INSERT INTO probe VALUES (:job_id, :claimed_at)"), {"job_id": key[0], "claimed_at": key[1]}
        )


class StoreClient:
    """Runs a worker's statements without tracking attempts."""

    def __init__(self, harness: Harness, name: str) -> None:
        self.name = name
        self.connection = harness.connection(harness.engine)
        self.store = JobStore(self.connection, name, LEASE, 10.0)
        self.order = BacklogOrder()
