"""Claims across processes and during backlogs, the jobs that a worker leaves alone, and what it holds or writes."""

from __future__ import annotations

import threading
import time

import pytest
from sqlalchemy import URL, Engine, create_engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.claiming.search import MAX_RESULT_AGE
from tests.support.databases import IN_CURRENT_DATABASE
from tests.support.programs import program
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import await_statements, capture_statements
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.extended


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


def test_large_backlog_does_not_starve_other_topics(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("huge", n) for n in range(2000)))
    add_jobs(engine, *(brooq.Job(f"small.{n}") for n in range(10)))
    order: list[str] = []
    queue = make_queue(engine, workers=2)
    for topic in ["huge", *(f"small.{n}" for n in range(10))]:
        queue.register(topic, lambda claim: order.append(claim.topic))

    queue.start()

    eventually(lambda: len(set(order)) == 11)
    assert max(order.index(topic) for topic in set(order)) < 200


def test_job_inserted_with_raw_sql_runs(engine: Engine, make_queue: MakeQueue) -> None:
    seen: list[object] = []
    queue = make_queue(engine)
    queue.register("email.send", lambda claim: seen.append(claim.payload))
    queue.start()

    with engine.begin() as connection:
        connection.execute(text("""INSERT INTO job (topic, payload) VALUES ('email.send', '{"to": "ada"}')"""))

    eventually(all_settled(engine))
    assert seen == [{"to": "ada"}]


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


def test_successful_jobs_write_nothing_for_unused_features(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.handler("sync")(lambda _: None)
    queue.handler("transactional", transactional=True)(lambda _claim, _session: None)

    @queue.task
    async def task() -> None: ...

    ids = add_jobs(engine, brooq.Job("sync"), brooq.Job("transactional"), task.job())
    with queue:
        eventually(lambda: all(job_row(engine, job_id)["state"] == "done" for job_id in ids))

    columns = "errors, progress, result, expires_at, concurrency_key, debounce_key, unique_key, waits_for, awaited"
    size = text("SELECT pg_relation_size(CAST(:name AS regclass))")  # unlike a count, this includes deleted rows
    with engine.connect() as connection:
        assert connection.scalars(text(f"SELECT num_nonnulls({columns}) FROM job")).all() == [0, 0, 0]
        written = {name for name in brooq.metadata.tables if connection.scalar(size, {"name": name})}
    assert written <= {"job", "brooq_worker"}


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


def test_job_committed_behind_cursor_is_found_during_backlog(engine: Engine, make_queue: MakeQueue) -> None:
    insert_jobs(engine, "pending", count=5_000)
    queue = make_queue(engine, poll_interval="1h")
    queue.task("t")(lambda: time.sleep(0.01))
    queue.start()
    eventually(lambda: count_by_state(engine).get("done", 0) > 10)

    (late,) = insert_jobs(engine, "pending", available_at="now() - interval '1 day'")

    eventually(lambda: job_row(engine, late)["state"] == "done")
    assert count_by_state(engine)["pending"] > 1_000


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
        eventually(lambda: len(order) == 200)

    assert order[:100].count("b") > 30
    assert sum("(job_id)s" in statement for statement in statements) < 20  # claims of single jobs


def test_topic_without_handler_is_untouched(engine: Engine, make_queue: MakeQueue) -> None:
    unhandled = add_jobs(engine, *(brooq.Job("b") for _ in range(20)))
    (handled,) = add_jobs(engine, brooq.Job("a"))
    before = [job_row(engine, job_id) for job_id in unhandled]
    first = make_queue(engine)
    first.register("a", lambda claim: None)

    first.start()
    eventually(lambda: job_row(engine, handled)["state"] == "done")
    for fragment in ("(since)s", "requeue_limit"):
        await_statements(engine, fragment)  # wait for searches and for the reaper

    assert [job_row(engine, job_id) for job_id in unhandled] == before
    second = make_queue(engine)
    second.register("b", lambda claim: None)
    second.start()
    eventually(all_settled(engine))
    assert {job_row(engine, job_id)["attempts"] for job_id in unhandled} == {1}


def test_scheduled_job_waits_for_available_at(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t", delay="300ms"))
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert row["claimed_at"] >= row["available_at"] >= row["created_at"]
