"""Rare cases of the claim statements, and the statements that inspect and limit locks."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import Engine, text

from sqlalchemy_brooq.db.sql import claim as claim_sql
from sqlalchemy_brooq.db.sql.catalog import is_blocking_lock_holder
from sqlalchemy_brooq.db.sql.common import set_lock_timeout
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.models.outcomes import SUCCESS
from sqlalchemy_brooq.worker.claiming.roundrobin import RoundRobin
from sqlalchemy_brooq.worker.store import JobStore, Settlement
from tests.support.queues import add_jobs
from tests.support.rows import insert_jobs
from tests.support.stores import LEASE, claim
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


LOCK_ROW = text("SELECT id FROM job WHERE id = :job_id FOR UPDATE")


def test_undecodable_payload_affects_only_its_claim(engine: Engine, store: JobStore) -> None:
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic, payload) VALUES ('t', CAST(repeat('9', 5000) AS jsonb))"))
    add_jobs(engine, Job("t", "fine"))

    result = store.settle_and_claim((), RoundRobin(["t"]).request(5))

    assert (len(result.claims), len(result.decode_errors)) == (2, 1)


@pytest.mark.parametrize("ready", [False, True])
def test_claim_one_ignores_key_share_lock(engine: Engine, ready: bool) -> None:
    due, later = add_jobs(engine, Job("t"), Job("t", delay="1h"))
    with engine.begin() as connection, engine.begin() as other:
        other.execute(text("SELECT id FROM job FOR KEY SHARE"))  # as the check of a foreign key does
        for job_id in (due, later):
            parameters = {"worker": "w1", "lease": LEASE, "job_id": job_id}
            claimed = connection.execute(claim_sql.claim_one(ready=ready), parameters).all()
            assert [job.id for job in claimed] == ([job_id] if job_id == due or not ready else [])


def test_claim_one_skips_locked_job(engine: Engine) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    parameters = {"worker": "w1", "lease": LEASE, "job_id": job_id}

    with engine.begin() as other, engine.begin() as connection:
        other.execute(text("SELECT 1 FROM job FOR UPDATE"))
        connection.execute(text("SET LOCAL lock_timeout = '1s'"))
        assert connection.execute(claim_sql.claim_one(ready=True), parameters).all() == []


def test_settle_and_claim_returns_jobs_in_order(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"))
    (job,) = claim(store)
    jobs = [Job("t", priority=n % 3 - 1) for n in range(12)]
    add_jobs(engine, *reversed(jobs))

    result = store.settle_and_claim([Settlement(job, SUCCESS)], RoundRobin(["t"]).request(12))

    assert [job.id for job in result.claims] == [
        job.id for job in sorted(jobs, key=lambda job: (-job.priority, job.id))
    ]


def test_lock_timeout_is_transaction_local(engine: Engine) -> None:
    limit = text("SHOW lock_timeout")
    with engine.connect() as connection:
        connection.execute(text("SET lock_timeout = '7s'"))
        connection.commit()

        assert connection.scalar(set_lock_timeout(), {"limit": "500ms"}) == "7s"
        assert connection.scalar(limit) == "500ms"
        connection.commit()

        assert connection.scalar(limit) == "7s"
        connection.invalidate()


def test_detects_lock_holder_waiting_for_current_transaction(engine: Engine) -> None:
    held, ours, free = ({"job_id": id_} for id_ in insert_jobs(engine, "processing", count=3))
    with ThreadPoolExecutor(1) as pool, engine.connect() as other, engine.connect() as connection:
        other.execute(LOCK_ROW, held)
        connection.execute(LOCK_ROW, ours)
        assert connection.scalar(is_blocking_lock_holder(), held) is False

        waiting = pool.submit(other.execute, LOCK_ROW, ours)

        eventually(lambda: connection.scalar(is_blocking_lock_holder(), held))
        assert connection.scalar(is_blocking_lock_holder(), free) is False
        connection.rollback()
        waiting.result(WAIT_TIMEOUT)
        assert connection.scalar(is_blocking_lock_holder(), held) is False
