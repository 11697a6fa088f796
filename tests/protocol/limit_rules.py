"""The state machine with limits on every topic, concurrency keys and pauses."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Any, ClassVar

from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, rule

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.states import TERMINAL, JobState
from tests.protocol.changes import Row
from tests.protocol.faults import Fault
from tests.protocol.harness import Harness
from tests.protocol.strategies import FAULT, WORKER
from tests.protocol.worker_rules import QueueModel
from tests.protocol.workers import GUARDED, REGULAR, TOPICS, TRANSACTIONAL, Action

KEYED_SPEC = st.tuples(st.sampled_from(TOPICS), st.sampled_from("ab"), st.sampled_from([0, 0, 1, -2]))


class LimitsModel(QueueModel):
    options: ClassVar[dict[str, dict[str, Any]]] = {
        REGULAR: {"fifo": True},
        TRANSACTIONAL: {"local_concurrency": 1},
        GUARDED: {"key_concurrency": 1, "global_concurrency": 2},
    }

    def __init__(self, harness: Harness) -> None:
        super().__init__(harness)
        self.paused: set[str] = set()
        # Creating a row would wait for a transaction that a lost response has left open.
        harness.edit("INSERT INTO brooq_limit SELECT unnest(%s::text[]) ON CONFLICT DO NOTHING", list(TOPICS))

    def settle_and_claim(self, *_: Any, **__: Any) -> None:
        """Not a rule here, because the store clients know no limits."""

    @initialize(specs=st.lists(KEYED_SPEC, min_size=6, max_size=12))
    def enqueue_keyed_jobs(self, specs: Iterable[tuple[str, str, int]]) -> None:
        jobs = [brooq.Job(topic, concurrency_key=key, priority=priority) for topic, key, priority in specs]
        with self.harness.engine.begin() as connection:
            brooq.enqueue_many(connection, jobs)
        self.expect(insert=[job.id for job in jobs])

    @rule(topic=st.sampled_from(TOPICS))
    def toggle_pause(self, topic: str) -> None:
        with self.harness.engine.begin() as connection:
            assert (brooq.resume if topic in self.paused else brooq.pause)(connection, topic)
        self.paused ^= {topic}
        self.expect()

    @rule(index=WORKER, fault=FAULT, after=st.integers(0, 2))
    def compete(self, index: int, fault: Fault | None, after: int) -> None:
        """Lose the response to some step of a claim, and let the other worker try each topic."""
        self.dispatch(index, hint=True)
        self.dispatch(index, hint=True, fault=fault, after=after)
        for _ in TOPICS:
            self.dispatch(1 - index, hint=True)

    def check_claims(self, taken: Collection[Row], *_: Any) -> None:
        assert not self.paused & {row.topic for row in taken}

    @invariant()
    def check_limits(self) -> None:
        rows = sorted(self.snapshot.rows.values(), key=lambda row: (row.created_at, row.id))
        running = [row for row in rows if row.state == JobState.PROCESSING]
        keys = Counter(row.concurrency_key for row in running if row.topic == GUARDED)
        assert keys.total() == len(keys) <= 2
        line = [row for row in rows if row.topic == REGULAR and row.state not in TERMINAL]
        line = [row for row in line if row in running or not row.expires_at]  # an expired job will never start
        first = {row.concurrency_key: row.id for row in reversed(line)}
        assert {row.id for row in running if row.topic == REGULAR} <= set(first.values())
        for worker in self.workers:
            assert [attempt.claim.topic for attempt in worker.executor.running()].count(TRANSACTIONAL) <= 1

    def run_remaining_jobs(self) -> None:
        """No slot has leaked, so a worker with limits can finish all jobs."""
        for topic in sorted(self.paused):
            self.toggle_pause(topic)
        self.replace(0)
        for _ in range(10 * len(self.snapshot.rows)):
            if any(row.state not in TERMINAL for row in self.snapshot.rows.values()):
                self.dispatch(0, hint=True)
                self.check_limits()
                self.handle(0, 0, Action.RETURN, None)
