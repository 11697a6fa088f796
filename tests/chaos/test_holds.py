"""Rate limits per key and holds are obeyed by eight worker processes, also through ``kill -9``."""

from __future__ import annotations

import itertools
import logging
import random
import time
from multiprocessing.process import BaseProcess
from typing import Any, Final

import pytest
from sqlalchemy import URL, Engine, create_engine, text

import sqlalchemy_brooq as brooq
from tests.chaos.pool import PROCESS_CONTEXT
from tests.chaos.worker import exit_with_parent
from tests.support.lease_log import LEASE_LOG_DDL, LeaseLog
from tests.support.queues import SHORT_LEASE, add_jobs, count_by_state, count_rows, fast_config
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

WORKERS: Final = 8
KILLS: Final = 4
MAX_KILLS: Final = 20
"""The run goes on until it has everything that the test is about. On a busy machine, a short hold can go unseen."""
RATE: Final = 10
KEYS: Final = ("a", "b", "c", None)
TOPICS: Final[dict[str, dict[str, Any]]] = {"keyed": {"key_rate_limit": f"{RATE}/s"}, "plain": {}}

# A claim can only know the holds that were committed when its statement began.
CLAIM_LOG_DDL: Final = """
CREATE TABLE claim_log (topic text, key text, at timestamptz);
CREATE FUNCTION log_claim() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO claim_log VALUES (NEW.topic, NEW.concurrency_key, statement_timestamp());
    RETURN NULL;
END $$;
CREATE TRIGGER log_claim AFTER UPDATE ON job FOR EACH ROW
    WHEN (OLD.state <> 'processing' AND NEW.state = 'processing') EXECUTE FUNCTION log_claim();
CREATE TABLE seen_hold (topic text, key text, hold text, seen_at timestamptz, until timestamptz);
"""
# A snoozed job shows that its hold is committed, wherever that is stored.
OBSERVE: Final = """
INSERT INTO seen_hold SELECT topic, concurrency_key, payload ->> 'hold', clock_timestamp(), available_at
FROM job WHERE state = 'pending' AND available_at > clock_timestamp() AND requeues = 0"""
VIOLATIONS: Final = """
SELECT DISTINCT claim.* FROM claim_log claim JOIN seen_hold seen USING (topic)
WHERE (hold = 'topic' OR claim.key IS NOT DISTINCT FROM seen.key) AND at > seen_at AND at < until"""
SEEN: Final = "SELECT DISTINCT topic, hold FROM seen_hold ORDER BY 1, 2"
HOLDS: Final = [("keyed", "key"), ("keyed", "topic"), ("plain", "topic")]


def run_worker(url: URL, started: Any) -> None:
    exit_with_parent()
    logging.disable(logging.CRITICAL)
    config = fast_config(lease=SHORT_LEASE, poll_interval="500ms", reaper_period="2s", prefetch="auto")
    queue = brooq.Queue(create_engine(url), config)

    def handle(claim: brooq.Claim) -> None:
        time.sleep(random.uniform(0, 0.04))
        if claim.payload["hold"] and claim.available_at <= claim.created_at:
            raise brooq.Snooze(random.choice(["300ms", "600ms"]), hold=claim.payload["hold"])

    for topic, options in TOPICS.items():
        queue.register(topic, handle, **options)
    queue.run(ready=started.release)


def observe(engine: Engine) -> dict[str, int]:
    with engine.begin() as connection:
        connection.execute(text(OBSERVE))
    return count_by_state(engine)


def finish_jobs(engine: Engine) -> bool:
    return eventually(lambda: observe(engine).keys() == {"done"})


def has_holds_and_requeues(engine: Engine) -> bool:
    with engine.connect() as connection:
        requeues: int = connection.execute(text("SELECT sum(requeues) FROM job")).scalar_one()
        return connection.execute(text(SEEN)).all() == HOLDS and requeues >= KILLS


def test_key_rates_and_holds_survive_kills(engine: Engine, database_url: URL, request: pytest.FixtureRequest) -> None:
    with engine.begin() as connection:
        connection.execute(text(LEASE_LOG_DDL + CLAIM_LOG_DDL))
    workers: dict[int | None, BaseProcess] = {}
    started, numbers = PROCESS_CONTEXT.Semaphore(0), itertools.count(1)

    def start_worker() -> None:
        worker = PROCESS_CONTEXT.Process(target=run_worker, args=[database_url, started])
        worker.start()
        workers[worker.pid] = worker
        request.addfinalizer(worker.join)
        request.addfinalizer(worker.kill)

    def enqueue(count: int) -> None:
        jobs: list[brooq.Job] = []
        for n in itertools.islice(numbers, count):
            topic_hold = None if n % 37 else "topic"
            keyed = brooq.Job("keyed", {"hold": topic_hold if n % 7 else "key"}, concurrency_key=KEYS[n % 4])
            jobs += keyed, brooq.Job("plain", {"hold": topic_hold})
        add_jobs(engine, *jobs)

    def kill_busy_worker() -> bool:
        """Lock a running job first, so that its worker certainly dies with the lease."""
        observe(engine)
        holder = "split_part(locked_by, ':', 2)::int"
        query = f"SELECT {holder} FROM job WHERE state = 'processing' AND {holder} = ANY(:pids)"
        with engine.begin() as connection:
            if pid := connection.scalar(text(f"{query} LIMIT 1 FOR UPDATE SKIP LOCKED"), {"pids": list(workers)}):
                workers[pid].kill()
                workers.pop(pid).join()
                return True
        enqueue(1)
        return False

    for _ in range(WORKERS):
        start_worker()
    for _ in range(WORKERS):
        eventually(lambda: started.acquire(block=False))
    for turn in range(1, MAX_KILLS + 1):
        enqueue(30)
        eventually(lambda: observe(engine).get("done", 0) >= 40 * turn)  # noqa: B023
        eventually(kill_busy_worker)
        start_worker()
        if turn >= KILLS and finish_jobs(engine) and has_holds_and_requeues(engine):
            break

    assert has_holds_and_requeues(engine)
    bursts = [LeaseLog(engine, "keyed").of_key(key).burst(RATE) for key in KEYS]
    assert max(bursts) < 1.11  # a claim is charged up to 10 ms early
    with engine.connect() as connection:
        assert connection.execute(text(VIOLATIONS)).all() == []
    eventually(lambda: not count_rows(engine, "brooq_key") and not count_rows(engine, "brooq_hold"))
