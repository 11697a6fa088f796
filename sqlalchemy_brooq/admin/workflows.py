"""The workflow of a job: all jobs that are connected with it by dependencies, failure hooks and replays."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from uuid import UUID

from sqlalchemy_brooq.admin.jobs import fetch_rows
from sqlalchemy_brooq.db.connection import Transactions
from sqlalchemy_brooq.db.sql import workflows as workflows_sql
from sqlalchemy_brooq.models import UNRESOLVED
from sqlalchemy_brooq.states import BLOCKED, UNFINISHED, UNSUCCESSFUL

MAX_JOBS: Final = 5_000
MAX_RELATIVES: Final = 2_000
"""How many parents, and how many children, of one job are read.

It is below `MAX_JOBS`, so that one huge fan-out does not crowd out the jobs that follow it.
"""


@dataclass(frozen=True, slots=True)
class Member:
    """A job in a workflow. The only parent of a hook is the job that has failed."""

    id: UUID
    topic: str
    state: str
    is_blocked: bool
    has_failed_parent: bool
    """Whether it was canceled because of a parent."""
    is_hook: bool
    replays: UUID | None
    parents: Sequence[UUID]
    """They may include duplicates, and IDs that no job has."""
    optional_parents: Sequence[UUID]
    """The parents that may end in any state."""

    @property
    def label(self) -> str:
        """The state, or ``blocked``."""
        return BLOCKED if self.is_blocked else self.state


class Workflow:
    """The jobs of a workflow, and which of them keep other jobs from running.

    Attributes:
        jobs: The members by ID.
        is_partial: Whether the workflow may have more jobs than were read.
        replayed: The IDs of the jobs that have a replay.
        blocking: The IDs of the jobs that keep a child from running, and do not wait for a parent themselves.
    """

    def __init__(self, members: Iterable[Member], *, is_partial: bool = False) -> None:
        self.jobs = {job.id: job for job in members}
        self.is_partial = is_partial
        self.replayed = {job.replays for job in self.jobs.values() if job.replays}
        self.blocking = {
            parent.id for job in self.jobs.values() for parent in self._obstacles(job) if not _waits_for_parent(parent)
        }

    def find_blocker(self, job_id: UUID) -> Member | None:
        """Return the nearest ancestor that keeps a job from running and does not wait for a parent itself, if any."""
        queue, seen = [self.jobs[job_id]], {job_id}
        for job in queue:
            for parent in self._obstacles(job):
                if parent.id in self.blocking:
                    return parent
                if parent.id not in seen:
                    seen.add(parent.id)
                    queue.append(parent)
        return None

    def _obstacles(self, job: Member) -> Iterator[Member]:
        """Yield the parents that have to finish, or to be replayed, before *job* can run."""
        if not _waits_for_parent(job) or job.id in self.replayed:
            return
        optional = set(job.optional_parents)
        for parent in filter(None, map(self.jobs.get, job.parents)):
            needs_replay = parent.state in UNSUCCESSFUL and parent.id not in optional and parent.id not in self.replayed
            if needs_replay or (job.is_blocked and parent.state in UNFINISHED):
                yield parent


def get_workflow(transactions: Transactions, job_id: UUID, *, timeout: timedelta) -> Workflow:
    """Return the workflow of a job, which may be its only member. Of a large one, the nearest jobs are read."""
    rows = fetch_rows(transactions, workflows_sql.connected_jobs(job_id, MAX_JOBS, MAX_RELATIVES), timeout)
    members = [Member(*row) for row in rows]
    child_counts = Counter(parent for job in members for parent in set(job.parents) - {UNRESOLVED})
    most_relatives = max([*child_counts.values(), *(len(job.parents) for job in members)], default=0)
    return Workflow(members, is_partial=len(members) >= MAX_JOBS or most_relatives >= MAX_RELATIVES)


def _waits_for_parent(job: Member) -> bool:
    return job.is_blocked or job.has_failed_parent
