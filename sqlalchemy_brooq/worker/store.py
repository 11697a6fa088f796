"""Runs the statements of the engine's loops, and converts their parameters and rows.

Each method runs one statement in a short READ COMMITTED transaction. The loops decide what the results mean.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple, Protocol
from uuid import UUID

from sqlalchemy import Connection, Engine, Executable
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError

from sqlalchemy_brooq.claim import Claim, set_meta
from sqlalchemy_brooq.db.connection import PrivateConnection, Rows
from sqlalchemy_brooq.db.errors import format_error, is_from_function, is_row_rejected
from sqlalchemy_brooq.db.sql import claim as claim_sql
from sqlalchemy_brooq.db.sql import leases as leases_sql
from sqlalchemy_brooq.db.sql.enqueue import notify
from sqlalchemy_brooq.states import PRIORITIES, SUCCESS, JobState, LogEvent, Outcome
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.planner import MAX_BATCH_SIZE, ClaimRequest

# The database operations that the engine's loops need, as protocols: tests of timing replace them, and need no
# database.


LOCKED_RETRY_DELAY: Final = 0.05
"""Seconds before an outcome is written again whose row another transaction had locked."""


class Settlement(NamedTuple):
    """An outcome to write, and its claim."""

    claim: Claim
    outcome: Outcome


class DispatchResult(NamedTuple):
    """The result of `JobStore.exchange`."""

    unwritten: Sequence[int]
    """The indexes of the outcomes that were not written: their rows are locked, or the leases are lost."""
    claims: Sequence[Claim]
    """The newly claimed jobs, in the order in which they are to run."""
    decode_errors: Mapping[Claim, Exception]
    """The claims whose payload can't be decoded, each with the error."""
    sent_at: float | None = None
    """When the statement was sent, by the monotonic clock. ``None`` if it isn't known."""


class ClaimStatus(NamedTuple):
    """The state of a claim whose outcome was not written."""

    held: bool
    """Whether the claim still holds the job. Then another transaction has locked the row."""
    state: JobState | None
    """The job's state; ``None`` if the job was claimed again, or its row was deleted."""


class BatchRejected(Exception):  # noqa: N818 - names what was found
    """The database refuses one of the outcomes, so none of the batch was written."""


class ReapedJob(NamedTuple):
    """A job that was requeued, or declared dead, and its new state."""

    id: UUID
    topic: str
    attempts: int
    state: JobState
    worker: str | None = None
    """The worker whose lease has expired."""


# Changes jobs one by one if the database refuses to change one of them, so that this one doesn't stop all others.
#
# A constraint that was added as ``NOT VALID`` can refuse a job, or a trigger of the consumer's.


AGAIN: Final = 60.0
"""Seconds before a refused job is tried again."""


class Refusals:
    """Remembers which jobs the database refuses to change.

    Args:
        what: What can't be done with them, for the log, such as "claimed".
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._until: dict[UUID, float] = {}

    def __len__(self) -> int:
        """Return how many jobs were refused lately: a search has to find so many more, to get past them."""
        return len(self._until)

    def one_by_one(self, ids: Iterable[UUID], change: Callable[[UUID], Sequence[Any]], enough: int) -> list[Any]:
        """Call *change* for each job, until it has returned *enough* rows, and return these."""
        now = time.monotonic()
        self._until = {job_id: until for job_id, until in self._until.items() if until > now}
        rows: list[Any] = []
        for job_id in ids:
            if len(rows) >= enough:
                break
            if job_id in self._until:
                continue
            try:
                rows += change(job_id)
            except Exception as error:
                if not is_row_rejected(error):
                    raise
                self._until[job_id] = now + AGAIN
                extra = {"event": LogEvent.JOB_REFUSED.value, "job_id": str(job_id)}
                text = "job %s can't be %s, the others go on: %s"
                log.error(text, job_id, self._what, format_error(error), extra=extra)
        return rows


# The private connections of a worker: which loop uses which, and how long a statement may take on each.


STATEMENT: Final = (2.0, 30.0)
"""The limits of `WorkerConnections.limit` in seconds."""
UPKEEP: Final = 60.0
"""Seconds that a statement of retention or the sampler may take. It may be slow, since no job waits for it."""


class WorkerConnections:
    """One connection for each pump, one each for heartbeat, reaper and listener, and one for retention and the
    sampler.

    Args:
        engine: The engine whose pool is copied.
        pumps: The number of pumps.
        lease: The length of a lease in seconds.
        plain: As for `PrivateConnection`.
    """

    def __init__(self, engine: Engine, *, pumps: int, lease: float, plain: bool) -> None:
        self.pumps = [PrivateConnection(engine, plain=plain) for _ in range(pumps)]
        self.heartbeat, self.reaper, self._upkeep, self.listener = (
            PrivateConnection(engine, plain=plain) for _ in range(4)
        )
        self.all = (*self.pumps, self.heartbeat, self.reaper, self._upkeep, self.listener)
        self.limit = min(max(lease / 3, STATEMENT[0]), STATEMENT[1])
        """Seconds after which a statement of a pump or the reaper is broken off, because the server doesn't answer."""

    @contextmanager
    def reaping(self) -> Iterator[Connection]:
        """Yield the reaper's connection in a transaction."""
        with self.reaper.transaction(limit=self.limit) as connection:
            yield connection

    @contextmanager
    def upkeep(self) -> Iterator[Connection]:
        """Yield the connection of retention and the sampler in a transaction."""
        with self._upkeep.transaction(limit=UPKEEP) as connection:
            yield connection

    def notify(self, payload: str) -> None:
        """Send a notification with *payload*, on another connection than the listener's."""
        with self.reaping() as connection:
            connection.execute(notify(), {"wakeups": [payload]})

    def own_sessions(self) -> None:
        """Let the pumps use settings of their sessions: there is no pooler that shares them with other clients."""
        for connection in self.pumps:
            connection.use_generic_plans()

    def share_sessions(self) -> None:
        """Don't rely on the state of sessions any more: there is a pooler that shares them with other clients."""
        for connection in self.all:
            connection.enable_pooler_mode()

    def wake(self) -> None:
        """Break all connections on which a call is running, so that the loops that wait for the server can end."""
        for connection in self.all:
            connection.expire(float("inf"))

    def detach_after_fork(self) -> None:
        """Detach from the connections in a forked child process."""
        for connection in self.all:
            connection.cut_off()

    def close(self) -> None:
        """Close all connections."""
        for connection in self.all:
            connection.close()


SETTLE: Final = claim_sql.settle()
CLAIM: Final = claim_sql.claim()
CLAIM_ONE: Final = claim_sql.claim_one(ready=True)
CANDIDATES: Final = claim_sql.candidates()
EXCHANGE: Final = claim_sql.settle_and_claim()
CLAIM_STATUSES: Final = claim_sql.claim_statuses()
RENEW: Final = leases_sql.renew()
STILL_HELD: Final = leases_sql.still_held()
REAP: Final = leases_sql.reap()
REAP_ONE: Final = leases_sql.reap_one()
EXPIRED: Final = leases_sql.expired()
RELEASE: Final = leases_sql.release()

#: The exceptions with which the server or the driver refuses a value of an outcome.
SPOILING: Final = (DataError, IntegrityError, ValueError, TypeError, OverflowError)
#: (LEFT, FIRST) is where a branch without a mark begins, if others have one. Plain SQL may have written earlier times:
#: the next claim from the left finds such jobs.
LEFT: Final = datetime(1, 1, 1, tzinfo=UTC)
FIRST: Final = UUID(int=0)
LEVELS: Final = tuple(reversed(PRIORITIES))
GONE: Final = ClaimStatus(held=False, state=None)

Parameters = dict[str, Any]


class Line(Protocol):
    """The part of `PrivateConnection` that `JobStore` needs. The testing kit has another implementation."""

    sent_at: float | None

    def rows(self, statement: Executable, parameters: Mapping[str, Any], *, limit: float) -> Rows:
        """Run one statement in a transaction of its own."""


class JobStore:
    """The database operations of a pump.

    Args:
        connection: The pump's connection.
        worker: The worker's name.
        lease: The length of a lease.
        limit: Seconds after which a statement is broken off, because the server doesn't answer.
        deserializer: The engine's ``json_deserializer``; ``None`` means the standard library's.
    """

    def __init__(
        self,
        connection: Line,
        worker: str,
        lease: timedelta,
        limit: float,
        deserializer: Callable[[str], Any] | None = None,
    ) -> None:
        self._connection = connection
        self._worker = worker
        self._lease = lease
        self._limit = limit
        self._decode = deserializer or json.JSONDecoder().decode
        self._refusals = Refusals("claimed")

    def settle_and_claim(self, settlements: Sequence[Settlement], request: ClaimRequest | None) -> DispatchResult:
        """Write outcomes and claim jobs in one statement. There may be no *settlements*, or no *request*.

        Raises:
            SpoiledBatch: One of *settlements* can't be written; nothing was changed.
        """
        try:
            return self._exchange(settlements, request)._replace(sent_at=self._connection.sent_at)
        except Exception as error:
            if request is None or not is_row_rejected(error):
                if settlements and (isinstance(error, SPOILING) or is_from_function(error)):
                    raise BatchRejected(format_error(error)) from error
                raise
        # An outcome or a claim was refused. If the outcomes can be written, it was a claim.
        unwritten = self.settle_and_claim(settlements, None).unwritten if settlements else ()
        return self._claim_one_by_one(request)._replace(unwritten=unwritten)

    def claim_statuses(self, claims: Sequence[Claim]) -> Sequence[ClaimStatus]:
        """Return the fates of *claims*, whose outcomes were not written."""
        answer = self._connection.rows(CLAIM_STATUSES, claim_parameters(self._worker, claims), limit=self._limit)
        found = {n - 1: ClaimStatus(is_held, JobState(state)) for n, is_held, state in answer}
        return [found.get(place, GONE) for place in range(len(claims))]

    def release(self, known: Sequence[Claim]) -> Sequence[ReapedJob]:
        """Requeue the jobs that this worker has claimed, but for those of *known* claims.

        If the database refuses that for one of them, all wait for the end of their leases.
        """
        try:
            answer = self._connection.rows(RELEASE, claim_parameters(self._worker, known), limit=self._limit)
        except DBAPIError as error:
            if not is_row_rejected(error):
                raise
            log.error("a lost claim can't be given back, and its leases run out: %s", format_error(error))
            return ()
        return [ReapedJob(id_, topic, attempts, JobState(state)) for id_, topic, attempts, state in answer]

    def _exchange(self, settlements: Sequence[Settlement], request: ClaimRequest | None) -> DispatchResult:
        parameters: Parameters = {"worker": self._worker}
        if settlements:
            parameters |= settlement_parameters(settlements)
        if request is None:
            answer = self._connection.rows(SETTLE, parameters, limit=self._limit)
            return DispatchResult([n - 1 for n in answer[0].missing], (), {})
        parameters |= self._claiming(request)
        if not settlements:
            answer = self._connection.rows(CLAIM, parameters, limit=self._limit)
            return DispatchResult((), *self._claimed(answer))
        answer = self._connection.rows(EXCHANGE, parameters, limit=self._limit)
        # If nothing was claimed there is one row, with NULL in all columns but the last.
        claimed = answer if answer[0][0] is not None else ()
        return DispatchResult([n - 1 for n in answer[0].missing], *self._claimed(claimed))

    def _claim_one_by_one(self, request: ClaimRequest) -> DispatchResult:
        sent_at = time.monotonic()
        most = MAX_BATCH_SIZE + len(self._refusals)
        everywhere = [branch._replace(limit=most) for branch in request.branches]
        wanted = {"want": most, **request_parameters(replace(request, branches=everywhere))}
        found = self._connection.rows(CANDIDATES, wanted, limit=self._limit)
        ids = dict.fromkeys(row.id for row in found)  # two branches may have found the same
        return DispatchResult(
            (), *self._claimed(self._refusals.one_by_one(ids, self._claim_one, request.want)), sent_at
        )

    def _claim_one(self, job_id: UUID) -> Rows:
        parameters = {"worker": self._worker, "lease": self._lease, "job_id": job_id}
        return self._connection.rows(CLAIM_ONE, parameters, limit=self._limit)

    def _claiming(self, request: ClaimRequest) -> Parameters:
        return {"lease": self._lease, "want": request.want, **request_parameters(request)}

    def _claimed(self, rows: Rows) -> tuple[list[Claim], dict[Claim, Exception]]:
        """Return the claims of *rows*, and the errors of those whose payload can't be decoded."""
        claims: list[Claim] = []
        broken: dict[Claim, Exception] = {}
        decode, worker = self._decode, self._worker
        for id_, topic, text, attempt, requeues, priority, created, available, claimed_at, until, meta, *_ in rows:
            payload, error = None, None
            try:
                payload = decode(text)
            except Exception as caught:  # noqa: BLE001 - the decoder may be the consumer's
                error = caught
            claim = Claim(
                id_, topic, payload, attempt, requeues, priority, created, available, claimed_at, worker, until
            )
            if meta is not None:
                set_meta(claim, meta)
            claims.append(claim)
            if error is not None:
                broken[claim] = error
        return claims, broken

    def renew(self, claims: Sequence[Claim]) -> Sequence[datetime | None]:
        """Renew the leases of *claims*, which must be sorted by id, and return their new ends; ``None`` if not
        renewed.
        """
        try:
            renewed = self._renewed(claims)
        except DBAPIError as error:
            if not is_row_rejected(error):
                raise
            latest = {claim.id: claim for claim in claims}  # of two claims of one job, only the later one can hold it
            renewed = self._refusals.one_by_one(latest, lambda job_id: self._renewed([latest[job_id]]), len(latest))
        ends = dict(renewed)
        return [ends.get(claim) for claim in claims]

    def still_held(self, claims: Sequence[Claim]) -> Sequence[bool]:
        """Return for each of *claims* whether it still holds its job, as far as other transactions have committed."""
        held = {
            n - 1
            for (n,) in self._connection.rows(STILL_HELD, claim_parameters(self._worker, claims), limit=self._limit)
        }
        return [place in held for place in range(len(claims))]

    def _renewed(self, claims: Sequence[Claim]) -> list[tuple[Claim, datetime]]:
        parameters = {"lease": self._lease, **claim_parameters(self._worker, claims)}
        return [(claims[n - 1], until) for n, until in self._connection.rows(RENEW, parameters, limit=self._limit)]

    def reap(self, guards: dict[str, int], batch: int) -> Sequence[ReapedJob]:
        """Requeue up to *batch* jobs whose lease has expired."""
        parameters = {"batch": batch, "guard_topic": list(guards), "guard_limit": list(guards.values())}
        try:
            answer = self._rows(REAP, parameters)
        except DBAPIError as error:
            if not is_row_rejected(error):
                raise
            ids = [row.id for row in self._rows(EXPIRED, {**parameters, "batch": batch + len(self._refusals)})]
            answer = self._refusals.one_by_one(
                ids, lambda job_id: self._rows(REAP_ONE, {"job_id": job_id, **parameters}), batch
            )
        return [
            ReapedJob(id_, topic, attempts, JobState(state), held_by) for id_, topic, attempts, state, held_by in answer
        ]

    def _rows(self, statement: Executable, parameters: Parameters) -> Rows:
        return self._connection.rows(statement, parameters, limit=self._limit)


def settlement_parameters(settlements: Sequence[Settlement]) -> Parameters:
    """Return *settlements* as the parameters of `exchange.settle`.

    Plain successes at the end are left out of most arrays, so they should come last.
    """
    claims = [settlement.claim for settlement in settlements]
    outcomes = [settlement.outcome for settlement in settlements]
    while outcomes and outcomes[-1] is SUCCESS:
        outcomes.pop()
    return {
        "outcome_id": [claim.id for claim in claims],
        "outcome_claimed_at": [claim.claimed_at for claim in claims],
        "outcome_state": [outcome.state.value for outcome in outcomes],
        "outcome_delay": [outcome.delay for outcome in outcomes],
        "outcome_refund": [int(outcome.refund) for outcome in outcomes],
        "outcome_error": [outcome.error for outcome in outcomes],
        "outcome_result": [outcome.result for outcome in outcomes],
    }


def request_parameters(request: ClaimRequest) -> Parameters:
    """Return *request* as the parameters of `exchange.claim`."""
    priorities, topics, limits, skips, afters = zip(*request.branches, strict=True)
    marked = any(afters)
    return {
        "branch_priority": priorities,
        "branch_topic": topics,
        "branch_limit": limits,
        "branch_skip": skips if any(skips) else (),
        "branch_after_at": [LEFT if after is None else after[0] for after in afters] if marked else (),
        "branch_after_id": [FIRST if after is None else after[1] for after in afters] if marked else (),
        "level_priority": LEVELS,
        "level_sure": list(request.sure),
    }


def claim_parameters(worker: str, claims: Sequence[Claim]) -> Parameters:
    """Return *claims* as the parameters that identify them in statements."""
    return {
        "worker": worker,
        "claim_id": [claim.id for claim in claims],
        "claim_claimed_at": [claim.claimed_at for claim in claims],
    }
