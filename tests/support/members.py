"""A backlog for the members of a FIFO `Limit`, to run on different kinds of servers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.queues import add_jobs
from tests.support.waiting import eventually

MEMBERS: Final = "cab"
KEYS: Final = (None, *map(str, range(200)))
"""So many that a selection walks the index of keys, instead of reading all ready jobs."""


def assert_members_run_in_order(engine: Engine, queues: Iterable[brooq.Queue]) -> None:
    """Enqueue a job of each member for each key, start the *queues*, and check the order in which the jobs run."""
    runs: defaultdict[str | None, str] = defaultdict(str)

    def record(claim: brooq.Claim) -> None:
        runs[claim.payload["key"]] += claim.topic

    def count_runs() -> int:
        return sum(map(len, list(runs.values())))

    add_jobs(engine, *(brooq.Job(topic, {"key": key}, concurrency_key=key) for key in KEYS for topic in MEMBERS))
    for queue in queues:
        for topic in sorted(MEMBERS):
            queue.register(topic, record, limit=brooq.Limit("crm", fifo=True))
        queue.start()

    eventually(lambda: count_runs() >= len(KEYS) * len(MEMBERS), progress=count_runs)
    assert runs == dict.fromkeys(KEYS, MEMBERS)
