"""Exclusivity and order of claims, with real workers."""

from __future__ import annotations

import threading
import time
from collections import Counter
from contextlib import closing
from datetime import timedelta
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, create_engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.worker.claiming.order import BacklogOrder
from sqlalchemy_brooq.worker.claiming.search import MAX_RESULT_AGE
from sqlalchemy_brooq.worker.store import CLAIM, request_parameters
from tests.support.databases import IN_CURRENT_DATABASE
from tests.support.handlers import register
from tests.support.programs import program
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import capture_statements
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

WORKER_SCRIPT = """
    import sys
    import sqlalchemy as sa
    import sqlalchemy_brooq as brooq

    engine = sa.create_engine(sys.argv[1], isolation_level=sys.argv[2])
    runs = sa.create_engine(sys.argv[1], isolation_level="AUTOCOMMIT")
    queue = brooq.Queue(engine, brooq.Config(workers=8, poll_interval="50ms"))

    @queue.handler("t")
    def handle(claim):
        with runs.connect() as connection:
            connection.execute(sa.text("INSERT INTO runs VALUES (:id)"), {"id": claim.id})

    @queue.handler(sys.argv[3])
    def greet(claim):
        pass

    report = queue.run()
    sys.exit(0 if report.clean else 1)
"""


def test_competing_workers_run_each_job_once(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t", n) for n in range(1000)))
    lock = threading.Lock()
    running: set[UUID] = set()
    runs: Counter[UUID] = Counter()
    overlaps: list[UUID] = []

    def handle(claim: brooq.Claim) -> None:
        with lock:
            runs[claim.id] += 1
            if claim.id in running:
                overlaps.append(claim.id)
            running.add(claim.id)
        with lock:
            running.discard(claim.id)

    for _ in range(3):
        queue = make_queue(engine, workers=8)
        queue.register("t", handle)
        queue.start()

    eventually(lambda: len(runs) == 1000 and all_settled(engine)(), progress=lambda: len(runs))
    assert count_by_state(engine) == {"done": 1000}
    assert set(runs.values()) == {1}
    assert overlaps == []
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM job WHERE attempts <> 1 OR requeues <> 0")) == 0


@pytest.mark.parametrize(("kind", "prefetch"), [("sync", 0), pytest.param("async", 20, marks=pytest.mark.extended)])
def test_jobs_of_one_transaction_run_in_creation_order(
    engine: Engine, make_queue: MakeQueue, kind: str, prefetch: int
) -> None:
    jobs = [brooq.Job("fifo", n) for n in range(50)]
    add_jobs(engine, *reversed(jobs))
    seen: list[int] = []
    queue = make_queue(engine, workers=1, prefetch=prefetch)
    register(queue, "fifo", kind, lambda claim: seen.append(claim.payload), as_handler=True)

    queue.start()

    eventually(all_settled(engine))
    assert seen == list(range(50))


@pytest.mark.extended
def test_higher_priority_runs_first(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t", n % 5 - 2, priority=n % 5 - 2) for n in range(25)))
    seen: list[int] = []
    queue = make_queue(engine, workers=1)
    queue.register("t", lambda claim: seen.append(claim.priority))

    queue.start()

    eventually(all_settled(engine))
    assert seen == sorted(seen, reverse=True)


def test_expired_lease_is_requeued(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    with engine.begin() as connection:
        connection.execute(
            text(
                "UPDATE job SET state = 'processing', attempts = 1, locked_by = 'gone:1:x', claimed_at = now(),"
                " locked_until = now() - interval '1 s'"
            )
        )
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"], row["last_error"]) == ("done", 2, 1, None)


def test_outcome_and_next_claim_share_a_statement(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t") for _ in range(20)))
    queue = make_queue(engine, workers=1, prefetch=2)
    queue.register("t", lambda claim: None)

    with capture_statements(engine) as statements, queue:
        eventually(all_settled(engine))

    assert any("settled AS" in statement and "claimed AS" in statement for statement in statements)


@pytest.mark.extended
@pytest.mark.parametrize("level", ["SERIALIZABLE", "AUTOCOMMIT"])
def test_worker_processes_run_each_job_once_at_any_isolation_level(
    engine: Engine, database_url: URL, level: str
) -> None:
    add_jobs(engine, brooq.Job("one"), brooq.Job("other"))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE runs (job_id uuid)"))
    with (
        program(WORKER_SCRIPT, database_url, level, "one") as one,
        program(WORKER_SCRIPT, database_url, level, "other") as other,
    ):
        eventually(all_settled(engine))  # both are up
        add_jobs(engine, *(brooq.Job("t", n) for n in range(500)))
        eventually(all_settled(engine))
        for worker in (one, other):
            worker.terminate()
        codes = [worker.wait(WAIT_TIMEOUT) for worker in (one, other)]

    assert codes == [0, 0]
    assert count_by_state(engine) == {"done": 502}
    with engine.connect() as connection:
        counts = connection.execute(text("SELECT count(*), count(DISTINCT job_id) FROM runs")).one()
        assert tuple(counts) == (500, 500)
        assert connection.scalar(text("SELECT max(attempts) FROM job")) == 1


@pytest.mark.extended
def test_no_transaction_stays_open_during_handler(database_url: URL, engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t") for _ in range(4)))
    inside, finish = threading.Barrier(5), threading.Event()

    def handle(claim: brooq.Claim) -> None:
        inside.wait(WAIT_TIMEOUT)
        finish.wait(WAIT_TIMEOUT)

    worker_engine = create_engine(database_url, connect_args={"application_name": "worker"})
    queue = make_queue(worker_engine, workers=4)
    queue.register("t", handle)
    queue.start()
    inside.wait(WAIT_TIMEOUT)
    try:
        # The services keep opening short transactions, so check only those that have already started.
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            now = connection.scalar(text("SELECT now()"))
            workers = (
                f"SELECT count(*) FROM pg_stat_activity WHERE application_name = 'worker' AND {IN_CURRENT_DATABASE}"
            )
            assert connection.scalar(text(workers)) >= 2
            older_transactions = text(f"{workers} AND xact_start < :now")
            eventually(lambda: connection.scalar(older_transactions, {"now": now}) == 0)
    finally:
        finish.set()
    eventually(all_settled(engine))
    queue.close()
    worker_engine.dispose()


@pytest.mark.extended
@pytest.mark.parametrize("notified", [False, True])
def test_urgent_job_of_idle_topic_interrupts_backlog(engine: Engine, make_queue: MakeQueue, notified: bool) -> None:
    insert_jobs(engine, "pending", count=100, topic="t7")
    queue = make_queue(engine, workers=1, prefetch=0, poll_interval="1h")
    order: list[str] = []

    def work() -> None:
        order.append(brooq.current_claim().topic)
        if len(order) == 5:
            if notified:
                add_jobs(engine, brooq.Job("t150", priority=1))
            else:
                insert_jobs(engine, "pending", topic="t150", priority="1")
            time.sleep(MAX_RESULT_AGE)

    for number in range(200):
        queue.task(f"t{number}")(work)
    queue.start()

    eventually(all_settled(engine))
    assert order.index("t150") == 5


@pytest.mark.extended
def test_rejected_job_starves_no_other_topic(engine: Engine, make_queue: MakeQueue) -> None:
    insert_jobs(engine, "pending", topic="a", available_at="now() - interval '1 h'", meta="'{}'")
    for topic in "ab":
        insert_jobs(engine, "pending", topic=topic, count=100)
    with engine.begin() as connection:
        connection.execute(text("ALTER TABLE job ADD CHECK (meta IS NULL) NOT VALID"))
    queue = make_queue(engine, workers=2, prefetch=0)
    order: list[str] = []
    for topic in "ab":
        queue.task(topic)(lambda: order.append(brooq.current_claim().topic))

    with capture_statements(engine) as statements, queue:
        eventually(lambda: len(order) == 200, progress=lambda: len(order))

    assert order[:100].count("b") > 30
    assert sum("(job_id)s" in statement for statement in statements) < 20  # claims of single jobs


@pytest.mark.extended
def test_plan_for_empty_table_does_not_scan_it(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("ANALYZE job"))
    scans = text("SELECT pg_stat_get_xact_numscans('job'::regclass)")
    parameters = {"worker": "w", "lease": timedelta(1), "want": 1, **request_parameters(BacklogOrder("t").request(1))}
    insert_jobs(engine, "pending")

    with closing(PrivateConnection(engine)) as private:
        private.use_generic_plans()
        with private.transaction(timeout=WAIT_TIMEOUT) as connection:
            assert connection.execute(CLAIM, parameters).one()
            assert connection.scalar(scans) == 0
