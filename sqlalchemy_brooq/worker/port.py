"""The database operations that the engine's loops need, as protocols: tests of timing replace them, and need no
database.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final, NamedTuple, Protocol
from uuid import UUID

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.states import JobState, Outcome
from sqlalchemy_brooq.worker.turns import Request

BATCH: Final = 500
"""The most outcomes, and the most claims, in one statement of a pump."""
RETRY_HELD: Final = 0.05
"""Seconds before an outcome is written again whose row another transaction had locked."""


class Settlement(NamedTuple):
    """An outcome to write, and its claim."""

    claim: Claim
    outcome: Outcome


class Exchanged(NamedTuple):
    """The result of `PumpPort.exchange`."""

    unwritten: Sequence[int]
    """The indexes of the outcomes that were not written: their rows are locked, or the leases are lost."""
    claims: Sequence[Claim]
    """The newly claimed jobs, in the order in which they are to run."""
    broken: Mapping[Claim, Exception]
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


class Reaped(NamedTuple):
    """A job that was requeued, or declared dead, and its new state."""

    id: UUID
    topic: str
    attempts: int
    state: JobState
    worker: str | None = None
    """The worker whose lease has expired."""


class PumpPort(Protocol):
    """The database operations of a pump."""

    def exchange(self, settlements: Sequence[Settlement], request: Request | None) -> Exchanged:
        """Write outcomes and claim jobs in one statement. There may be no *settlements*, or no *request*.

        Raises:
            SpoiledBatch: One of *settlements* can't be written; nothing was changed.
        """

    def fates(self, claims: Sequence[Claim]) -> Sequence[ClaimStatus]:
        """Return the fates of *claims*, whose outcomes were not written."""

    def release(self, known: Sequence[Claim]) -> Sequence[Reaped]:
        """Requeue the jobs that this worker has claimed, but for those of *known* claims."""


class HeartbeatPort(Protocol):
    """The database operations of the heartbeat."""

    def renew(self, claims: Sequence[Claim]) -> Sequence[datetime | None]:
        """Renew leases, and return the new end of each; ``None`` if it was not renewed."""

    def held(self, claims: Sequence[Claim]) -> Sequence[bool]:
        """Return for each of *claims* whether it still holds its job."""


class ReaperPort(Protocol):
    """The database operation of the reaper."""

    def reap(self, guards: dict[str, int], batch: int) -> Sequence[Reaped]:
        """Requeue jobs whose lease has expired.

        Args:
            guards: The ``max_requeues`` of topics that have one: a job that was requeued that often already is dead.
            batch: The most jobs to requeue.
        """
