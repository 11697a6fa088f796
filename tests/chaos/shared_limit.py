"""Four tasks in two pools that share one order, one concurrency limit and one rate. One has its own limit too."""

from __future__ import annotations

import itertools
import random
from typing import Final

from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.lease_log import LeaseLog

CONCURRENCY: Final = 3
RATE: Final = 10
LIMIT: Final = brooq.Limit("crm", fifo=True, global_concurrency=CONCURRENCY, rate_limit=f"{RATE}/s", rate_burst=5)
MAX_BURST: Final = 6
"""The ``rate_burst``, and a tolerance for the moment at which a claim is charged."""
SERIAL_MEMBER: Final = "crm.export"
"""Its own limit keeps it from being claimed together with its siblings."""
DEFAULT_POOL_MEMBERS: Final = ("crm.create", "crm.update", SERIAL_MEMBER)
MEMBERS: Final = (*DEFAULT_POOL_MEMBERS, "crm.delete")
KEYS: Final = (*"abcdefg", None)
FAILURE_RATE: Final = 0.1

SHARED_LIMIT_VIOLATIONS: Final = {
    "jobs of a Limit that are not done": f"job WHERE topic IN {MEMBERS} AND state <> 'done'"
}
SHARED_LIMIT_EVENTS: Final = {
    "jobs of a Limit that were requeued": f"job WHERE topic IN {MEMBERS} AND requeues > 0",
    "jobs of a Limit that were retried": f"job WHERE topic IN {MEMBERS} AND attempts > 1",
}

_numbers: Final = itertools.count()


def add_member_jobs(engine: Engine) -> None:
    """Add two jobs of different members for one key."""
    key = random.choice(KEYS)
    jobs = [brooq.Job(topic, {"n": next(_numbers)}, concurrency_key=key) for topic in random.sample(MEMBERS, 2)]
    with Session(engine) as session, session.begin():
        session.add_all(jobs)


def register_members(queue: brooq.Queue) -> None:
    for topic in MEMBERS:
        pool = "default" if topic in DEFAULT_POOL_MEMBERS else "crm"
        own_limit = 1 if topic == SERIAL_MEMBER else None
        queue.register(topic, _call_crm, limit=LIMIT, pool=pool, global_concurrency=own_limit)


def count_exceeded_limits(engine: Engine) -> int:
    log, serial = LeaseLog(engine, *MEMBERS), LeaseLog(engine, SERIAL_MEMBER)
    return sum([log.peak() > CONCURRENCY, log.peak(per_key=True) > 1, log.burst(RATE) > MAX_BURST, serial.peak() > 1])


def _call_crm(claim: brooq.Claim) -> None:
    claim.wait(random.uniform(0, 0.2))
    if claim.attempt == 1 and random.random() < FAILURE_RATE:
        raise ConnectionError("the first attempt fails")
