"""Limits and debouncing hold with eight worker processes, retries and ``kill -9``, also behind PgBouncer."""

from __future__ import annotations

import itertools
import logging
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.process import BaseProcess
from typing import Any, Final

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from tests.chaos.pool import PROCESS_CONTEXT
from tests.chaos.worker import exit_with_parent
from tests.chaos.workload import fail_first
from tests.support.lease_log import LEASE_LOG_DDL, LeaseLog
from tests.support.pgbouncer import needs_pgbouncer, pgbouncer
from tests.support.queues import SHORT_LEASE, add_jobs, all_settled, count_by_state, fast_config
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

WORKERS: Final = 8
KILLS: Final = 4
MAX_KILLS: Final = 20
"""The run goes on until `KILLS` leases have expired. The server may still write the last outcome of a killed worker."""
DOCUMENTS: Final = 20
LIMITS: Final[dict[str, dict[str, Any]]] = {
    "global": {"global_concurrency": 3},
    "keyed": {"key_concurrency": 2, "global_concurrency": 7},
    "fifo": {"fifo": True},
    "rate": {"rate_limit": "30/s"},
}
KEYS: Final = ("a", "b", "c", None)


def connect(url: URL) -> Engine:
    return create_engine(url, connect_args={"prepare_threshold": None})


def run_worker(url: URL, wakeup: str, started: Any) -> None:
    exit_with_parent()
    logging.disable(logging.CRITICAL)
    config = fast_config(lease=SHORT_LEASE, wakeup=wakeup, poll_interval="500ms", reaper_period="2s", max_attempts=20)
    queue = brooq.Queue(connect(url), config)

    def handle(claim: brooq.Claim) -> None:
        time.sleep(random.uniform(0, 0.06))
        fail_first(claim)

    for topic, options in LIMITS.items():
        queue.register(topic, handle, **options)

    @queue.handler("reindex", fifo=True, transactional=True)
    def reindex(claim: brooq.Claim, session: Session) -> None:
        session.execute(text("INSERT INTO indexed SELECT * FROM document WHERE id = :n"), claim.payload)
        fail_first(claim)

    queue.run(ready=started.release)


def edit_documents(engine: Engine) -> None:
    for n in sorted([*range(DOCUMENTS)] * 4):
        with Session(engine) as session:
            session.execute(text("UPDATE document SET version = version + 1 WHERE id = :n"), {"n": n})
            brooq.enqueue(session, brooq.Job("reindex", {"n": n}, debounce_key=str(n), concurrency_key=str(n)))
            time.sleep(random.uniform(0, 0.02))
            session.commit() if random.random() < 0.8 else session.rollback()


def count_requeues(engine: Engine) -> int:
    with engine.connect() as connection:
        return int(connection.execute(text("SELECT sum(requeues) FROM job")).scalar_one())


@pytest.fixture(params=["listen", pytest.param("poll", marks=needs_pgbouncer)], ids=["direct", "pgbouncer"])
def database(request: pytest.FixtureRequest) -> Iterator[tuple[URL, str]]:
    if request.param == "listen":
        yield request.getfixturevalue("database_url"), "listen"
    else:
        with pgbouncer(sessions=20, log_statements=False) as pooled:
            migrate(pooled.direct)
            yield pooled.url, "poll"


def test_limits_hold_through_kills(database: tuple[URL, str], request: pytest.FixtureRequest) -> None:
    engine = connect(database[0])
    request.addfinalizer(engine.dispose)
    with engine.begin() as connection:
        connection.execute(text(LEASE_LOG_DDL + "CREATE TABLE indexed (id int, version int)"))
        documents = f"SELECT generate_series(0, {DOCUMENTS - 1}) AS id, 0 AS version"
        connection.execute(text(f"CREATE TABLE document AS {documents}"))
    workers: dict[int | None, BaseProcess] = {}
    started, numbers = PROCESS_CONTEXT.Semaphore(0), itertools.count()

    def start_worker() -> None:
        worker = PROCESS_CONTEXT.Process(target=run_worker, args=[*database, started])
        worker.start()
        workers[worker.pid] = worker
        request.addfinalizer(worker.join)
        request.addfinalizer(worker.kill)

    def enqueue(count: int) -> None:
        pairs = itertools.product(itertools.islice(numbers, count), LIMITS)
        add_jobs(engine, *(brooq.Job(t, {"n": n}, concurrency_key=KEYS[n % 4], priority=n % 5 - 2) for n, t in pairs))

    def kill_busy_worker() -> bool:
        """Lock a running job first, so that its worker certainly dies with the lease."""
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
    with ThreadPoolExecutor() as pool:
        producers = pool.map(edit_documents, [engine] * 2)
        for turn in range(1, MAX_KILLS + 1):
            enqueue(25)
            eventually(lambda: count_by_state(engine).get("done", 0) >= 30 * turn)  # noqa: B023
            eventually(kill_busy_worker)
            start_worker()
            if turn >= KILLS:
                eventually(all_settled(engine))
                if count_requeues(engine) >= KILLS:
                    break
        list(producers)
    eventually(all_settled(engine))

    logs = {topic: LeaseLog(engine, topic) for topic in (*LIMITS, "reindex")}
    assert count_by_state(engine).keys() == {"done"}
    assert logs["global"].peak() == 3
    assert logs["keyed"].peak() <= 7
    assert [logs[topic].peak(per_key=True) for topic in ("keyed", "fifo", "reindex")] == [2, 1, 1]
    assert logs["fifo"].reordered() == 0
    assert logs["rate"].burst(30) < 4
    with engine.connect() as connection:
        assert connection.execute(text("SELECT * FROM document WHERE version > 0 EXCEPT TABLE indexed")).all() == []
    assert count_requeues(engine) >= KILLS


def test_all_processes_obey_an_override_in_time(database: tuple[URL, str], request: pytest.FixtureRequest) -> None:
    engine = connect(database[0])
    request.addfinalizer(engine.dispose)
    with engine.begin() as connection:
        connection.execute(text(LEASE_LOG_DDL))
    started = PROCESS_CONTEXT.Semaphore(0)
    for _ in range(3):
        worker = PROCESS_CONTEXT.Process(target=run_worker, args=[*database, started])
        worker.start()
        request.addfinalizer(worker.join)
        request.addfinalizer(worker.kill)
    for _ in range(3):
        eventually(lambda: started.acquire(block=False))
    add_jobs(engine, *(brooq.Job("global", {"n": n}) for n in range(2_000)))
    eventually(lambda: count_by_state(engine).get("done"))

    with engine.begin() as connection:
        brooq.set_limits(connection, "global", rate_limit="10/s")
    deadline = time.time() + 2

    eventually(lambda: LeaseLog(engine, "global").claims[-1].at > deadline + 1)
    log = LeaseLog(engine, "global")
    log.claims = [claim for claim in log.claims if claim.at > deadline]
    assert log.burst(10) < 1.5
    assert log.peak() <= 3
