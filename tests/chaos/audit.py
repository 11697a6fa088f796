"""Read-only queries for the progress and the results of a run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from operator import gt
from typing import Any, Final

from sqlalchemy import Engine, text

from sqlalchemy_brooq.states import TERMINAL, TRANSITIONS
from tests.chaos.celery_tasks import CELERY_EVENTS, CELERY_TOPICS, CELERY_VIOLATIONS, UNREPLAYED_TASKS
from tests.chaos.flow_control import FLOW_EVENTS, FLOW_TOPICS, FLOW_VIOLATIONS
from tests.chaos.graphs import GRAPH_TOPIC, GRAPH_VIOLATIONS
from tests.chaos.replays import ORDER_TOPIC, REPLAY_EVENTS, REPLAY_VIOLATIONS, UNREPLAYED_ORDERS
from tests.chaos.shared_limit import MEMBERS, SHARED_LIMIT_EVENTS, SHARED_LIMIT_VIOLATIONS, count_exceeded_limits
from tests.chaos.workflows import WORKFLOW_EVENTS, WORKFLOW_TOPICS, WORKFLOW_VIOLATIONS
from tests.chaos.workload import (
    CHAINING_TOPICS,
    CHANGED_TOPIC,
    EXTERNAL_TOPICS,
    FOLLOW_UP_TOPIC,
    GLOBAL_CONCURRENCY,
    KEY_CONCURRENCY,
    POISON_TOPIC,
    SLOTS,
    TRANSACTIONAL_TOPICS,
)
from tests.support.lease_log import LeaseLog

EFFECTS_PER_JOB: Final = """
SELECT count(effect.job_id) FROM job LEFT JOIN effect ON effect.job_id = job.id AND effect.kind = :kind
WHERE job.topic = ANY(:topics) GROUP BY job.id
"""
FOLLOW_UPS_PER_JOB: Final = """
SELECT count(follow.id) FROM job LEFT JOIN job AS follow
    ON follow.topic = :follow AND follow.payload ->> 'parent' = job.id::text
WHERE job.topic = ANY(:topics) GROUP BY job.id
"""
FAILURES_PER_JOB: Final = """
SELECT count(transition.job_id) FROM job LEFT JOIN transition ON job_id = job.id AND new IN ('failed', 'dead')
WHERE job.topic = :topic GROUP BY job.id
"""
ORPHAN_EFFECTS: Final = "SELECT count(*) FROM effect WHERE NOT EXISTS (SELECT FROM job WHERE job.id = effect.job_id)"
"""Effects of jobs that don't exist, such as a follow-up that ran although its enqueue was rolled back."""
UNFENCED_WRITES: Final = f"""
SELECT count(*) FROM transition JOIN job ON job.id = job_id
WHERE new IN ('done', 'failed', 'dead') AND writer IS DISTINCT FROM holder
AND (topic = '{POISON_TOPIC}' AND new = 'dead' AND NOT held) IS NOT TRUE
"""
"""The reaper may end the job that has reached its ``max_requeues``."""
EARLY_REQUEUES: Final = """
SELECT count(*) FROM transition WHERE old = 'processing' AND new = 'pending' AND held AND writer NOT IN (holder, '')
"""
"""Leases revoked by the fault injector are excluded: its connections have no application name."""
REAPED: Final = """
SELECT count(*) FROM transition WHERE old = 'processing' AND new = 'pending' AND NOT held AND writer NOT IN (holder, '')
"""
"""The column ``requeues`` cannot be used to count these, because each batch of a backfill resets it."""
DONE_TWICE: Final = (
    "SELECT count(*) FROM (SELECT FROM transition WHERE new = 'done' GROUP BY job_id HAVING count(*) > 1) AS twice"
)
UNFINISHED: Final = f"""
SELECT count(*) + ({UNREPLAYED_ORDERS}) + ({UNREPLAYED_TASKS}) FROM job
WHERE state IN ('pending', 'processing', 'failed') OR (state <> 'done' AND on_failure IS NOT NULL AND hook_id IS NULL)
"""
PREFETCHING_CLAIMS: Final = f"(SELECT FROM lease_log WHERE change > 0 GROUP BY at HAVING count(*) > {SLOTS}) AS claims"
FEATURE_TOPICS: Final = (*WORKFLOW_TOPICS, *FLOW_TOPICS, *MEMBERS, ORDER_TOPIC, *CELERY_TOPICS)
FEATURE_VIOLATIONS: Final = (
    WORKFLOW_VIOLATIONS | FLOW_VIOLATIONS | SHARED_LIMIT_VIOLATIONS | REPLAY_VIOLATIONS | CELERY_VIOLATIONS
)
FEATURE_EVENTS: Final = WORKFLOW_EVENTS | FLOW_EVENTS | SHARED_LIMIT_EVENTS | REPLAY_EVENTS | CELERY_EVENTS


@dataclass(frozen=True, slots=True)
class Audit:
    """Counts from the database after a run. External effects are at-least-once, transactional ones exactly-once."""

    jobs: int
    """Jobs from the producer, excluding follow-ups, graphs, those for single features and the troublesome ones."""
    follow_ups: int
    not_done: int
    lost_external: int
    repeated_external: int
    lost_transactional: int
    duplicated_transactional: int
    lost_follow_ups: int
    duplicated_follow_ups: int
    orphan_effects: int
    done_twice: int
    terminal_updates: int
    invalid_transitions: int
    unfenced_writes: int
    """Outcomes written by a worker that did not hold the job."""
    early_requeues: int
    """Jobs requeued by another worker before their lease expired."""
    exceeded_limits: int
    reordered: int
    """Claims out of FIFO order."""
    reaped: int
    """Jobs requeued by another worker after their lease expired."""
    failed: int
    """Failed attempts."""
    poison_attempts: int
    rejected_payloads: int
    """How often the old version has failed each job with the new argument, at least."""
    released_children: int
    canceled_children: int
    graph_violations: dict[str, int]
    feature_violations: dict[str, int]
    feature_events: dict[str, int]
    """How often each feature was used. None of these may be zero."""

    @property
    def lost(self) -> int:
        return self.not_done + self.lost_external + self.lost_transactional + self.lost_follow_ups

    @property
    def duplicated(self) -> int:
        return self.duplicated_transactional + self.duplicated_follow_ups + self.orphan_effects + self.done_twice


class Auditor:
    """Counts jobs, effects and transitions."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def audit(self) -> Audit:
        external = self._column(EFFECTS_PER_JOB, kind="external", topics=list(EXTERNAL_TOPICS))
        transactional = self._column(EFFECTS_PER_JOB, kind="transactional", topics=list(TRANSACTIONAL_TOPICS))
        follow_ups = self._column(FOLLOW_UPS_PER_JOB, follow=FOLLOW_UP_TOPIC, topics=list(CHAINING_TOPICS))
        transitions = self._rows("SELECT old, new, count(*) FROM transition GROUP BY old, new")
        limited, fifo = LeaseLog(self._engine, "limited"), LeaseLog(self._engine, "fifo")
        members = LeaseLog(self._engine, *MEMBERS)
        peaks = limited.peak(), limited.peak(per_key=True), fifo.peak(per_key=True)
        return Audit(
            jobs=self._scalar(
                "SELECT count(*) FROM job WHERE topic <> ALL(:other)",
                other=[FOLLOW_UP_TOPIC, GRAPH_TOPIC, POISON_TOPIC, CHANGED_TOPIC, *FEATURE_TOPICS],
            ),
            follow_ups=self._scalar("SELECT count(*) FROM job WHERE topic = :follow", follow=FOLLOW_UP_TOPIC),
            not_done=self._scalar(
                "SELECT count(*) FROM job WHERE state <> 'done' AND topic <> ALL(:other)",
                other=[GRAPH_TOPIC, POISON_TOPIC, *FEATURE_TOPICS],
            ),
            lost_external=external.count(0),
            repeated_external=sum(count > 1 for count in external),
            lost_transactional=transactional.count(0),
            duplicated_transactional=sum(count > 1 for count in transactional),
            lost_follow_ups=follow_ups.count(0),
            duplicated_follow_ups=sum(count > 1 for count in follow_ups),
            orphan_effects=self._scalar(ORPHAN_EFFECTS),
            done_twice=self._scalar(DONE_TWICE),
            terminal_updates=sum(count for old, _, count in transitions if old in TERMINAL),
            invalid_transitions=sum(count for old, new, count in transitions if not _is_allowed(old, new)),
            unfenced_writes=self._scalar(UNFENCED_WRITES),
            early_requeues=self._scalar(EARLY_REQUEUES),
            exceeded_limits=sum(map(gt, peaks, (GLOBAL_CONCURRENCY, KEY_CONCURRENCY, 1)))
            + count_exceeded_limits(self._engine),
            reordered=fifo.reordered() + members.reordered(),
            reaped=self._scalar(REAPED),
            failed=sum(count for _, new, count in transitions if new == "failed"),
            poison_attempts=self._scalar("SELECT attempts FROM job WHERE topic = :topic", topic=POISON_TOPIC),
            rejected_payloads=self.rejected_payloads(),
            released_children=self._scalar("SELECT count(*) FROM verdict WHERE released"),
            canceled_children=self._scalar("SELECT count(*) FROM verdict WHERE NOT released"),
            graph_violations=self._count(GRAPH_VIOLATIONS),
            feature_violations=self._count(FEATURE_VIOLATIONS),
            feature_events=self._count(FEATURE_EVENTS | {"claims that prefetched": PREFETCHING_CLAIMS}),
        )

    def unfinished(self) -> int:
        return self._scalar(UNFINISHED)

    def is_poison_dead(self) -> bool:
        return bool(self._scalar("SELECT state = 'dead' FROM job WHERE topic = :topic", topic=POISON_TOPIC))

    def rejected_payloads(self) -> int:
        return min(self._column(FAILURES_PER_JOB, topic=CHANGED_TOPIC))

    def done(self) -> int:
        return self._scalar(
            "SELECT count(*) FROM job WHERE state = 'done' AND topic <> ALL(:other)", other=list(FEATURE_TOPICS)
        )

    def held_by(self, *workers: str) -> int:
        return self._scalar(
            "SELECT count(*) FROM job WHERE state = 'processing' AND locked_by = ANY(:workers)", workers=list(workers)
        )

    def processing(self) -> int:
        return self._scalar("SELECT count(*) FROM job WHERE state = 'processing'")

    def _count(self, queries: Mapping[str, str]) -> dict[str, int]:
        return {name: self._scalar(f"SELECT count(*) FROM {rows}") for name, rows in queries.items()}

    def _scalar(self, query: str, **parameters: Any) -> int:
        (value,) = self._column(query, **parameters)
        return value

    def _column(self, query: str, **parameters: Any) -> list[int]:
        return [row[0] for row in self._rows(query, **parameters)]

    def _rows(self, query: str, **parameters: Any) -> list[Any]:
        with self._engine.connect() as connection:
            return list(connection.execute(text(query), parameters))


def _is_allowed(old: str, new: str) -> bool:
    return any(old in sources and new == target for sources, target in TRANSITIONS.values())
