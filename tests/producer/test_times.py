"""Durations count from the statement that enqueues, and an option that would have no effect is an error."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, Schedule, testing
from tests.support.catalogs import run_sql
from tests.support.entry_points import SESSION_ENTRY_POINTS, EntryPoint, create_job_in_state
from tests.support.queues import MakeQueue, add_jobs
from tests.support.recording import capture_notifications, committed_jobs
from tests.support.waiting import eventually, job_row

HOUR = timedelta(hours=1)
LOCK_WAITS = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def clock(session: Session) -> Any:
    """Return a time that is later than the start of the transaction."""
    session.execute(text("SELECT pg_sleep(0.01)"))
    return session.scalar(text("SELECT clock_timestamp()"))


@pytest.mark.parametrize("enqueue", SESSION_ENTRY_POINTS)
@pytest.mark.parametrize("options", [{}, {"concurrency_key": "k"}, {"debounce_key": "k", "max_delay": "1h"}])
def test_durations_count_from_enqueue(engine: Engine, session: Session, enqueue: EntryPoint, options: Any) -> None:
    before = clock(session)
    for _ in range(2):
        enqueue(session, Job("t", delay="1h", expires="2h", **options))
    after = clock(session)
    session.commit()

    for job in committed_jobs(engine):
        assert before <= job.available_at - HOUR <= after
        assert before <= job.expires_at - 2 * HOUR <= after


def test_cancel_is_dated_when_it_happens(engine: Engine, session: Session) -> None:
    job_id = create_job_in_state(engine, "pending")
    before = clock(session)
    brooq.cancel(session, job_id)
    session.commit()

    assert job_row(engine, job_id)["updated_at"] >= before


@pytest.mark.parametrize("options", [{"keep_result": False}, {}, {"keep_payload": False}])
def test_transactional_task_ends_and_chains_after_its_work(engine: Engine, make_queue: MakeQueue, options: Any) -> None:
    queue, times = make_queue(engine), []

    @queue.task(transactional=True, **options)
    def work(session: Session) -> int:
        times.append(clock(session))
        brooq.current_claim().chain(Job("next", expires="1h"))
        return 1

    job_id, _ = queue.enqueue(work.job())
    with queue:
        queue.result(job_id, timeout="2m")

    parent, child = committed_jobs(engine)
    assert parent.updated_at >= times[0]
    assert child.expires_at >= times[0] + HOUR


def test_only_advance_makes_time_pass_in_a_test(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    task = queue.task("t")(lambda name: None)
    with testing.rolled_back(queue) as session:
        clock(session)
        now, delayed = task.using(delay="0s").job("now"), task.using(delay="1h").job("delayed")
        expiring = task.using(delay="2h", expires="1h").job("expiring")
        session.add_all([now, delayed, expiring])

        assert [record.job_id for record in testing.drain(session, queue)] == [now.id]
        testing.advance(session, HOUR - timedelta(milliseconds=1))
        assert testing.drain(session, queue) == []
        testing.advance(session, "1ms")
        assert [record.job_id for record in testing.drain(session, queue)] == [delayed.id]
        assert expiring.state == "canceled"


def test_max_delay_is_exact_in_a_test(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    task = queue.task("t", debounce_key="k", delay="1m", max_delay="2m")(lambda: None)
    clock(session)
    for _ in range(4):
        session.add(task.job())
        assert testing.drain(session, queue) == []
        testing.advance(session, "30s")
    session.add(task.job())

    assert len(testing.drain(session, queue)) == 1


# -- debouncing


def enqueue_behind_another_producer(engine: Engine, **options: Any) -> None:
    with Session(engine) as first, ThreadPoolExecutor(1) as pool, engine.connect() as observer:
        brooq.enqueue(first, Job("t", "first", debounce_key="k", **options))
        second = pool.submit(add_jobs, engine, Job("t", "second", debounce_key="k", **options))
        observer.execution_options(isolation_level="AUTOCOMMIT")
        eventually(lambda: observer.scalar(text(LOCK_WAITS)))
        first.commit()
        second.result()


@pytest.mark.parametrize("options", [{"delay": "1s", "max_delay": "1m"}, {"delay": "1s"}, {}])
@pytest.mark.parametrize("case", ["starved", "not overdue", "not locked", "paused"])
def test_only_starved_job_gives_up_its_key(engine: Engine, session: Session, options: Any, case: str) -> None:
    add_jobs(engine, Job("t", debounce_key="k", **options))
    run_sql(engine, f"UPDATE job SET created_at = now() {'+' if case == 'not overdue' else '-'} interval '1 hour'")
    if case == "paused":
        brooq.pause(session, "t")
        session.commit()

    if case == "not locked":
        add_jobs(engine, Job("t", "second", debounce_key="k", **options))
    else:
        enqueue_behind_another_producer(engine, **options)
    add_jobs(engine, Job("t", "third", debounce_key="k", **options))

    assert [job.payload for job in committed_jobs(engine)] == (["second", "third"] if case == "starved" else ["third"])


def test_update_of_due_job_notifies(engine: Engine) -> None:
    run_sql(engine, "INSERT INTO job (topic, debounce_key) VALUES ('due', 'k'), ('later', 'k')")

    with capture_notifications(engine.url) as notifications:
        add_jobs(engine, Job("due", debounce_key="k"), Job("later", debounce_key="k", delay="1h"))
        assert notifications() == ["due"]


@pytest.mark.slow
def test_constantly_locked_job_keeps_running(engine: Engine, make_queue: MakeQueue) -> None:
    queue, stopping, runs = make_queue(engine, poll_interval="1s"), threading.Event(), []

    @queue.task(debounce_key="k", delay="500ms", max_delay="1s")
    def reindex() -> None:
        runs.append(1)

    def produce() -> None:
        while not stopping.is_set():
            with Session(engine) as session, session.begin():
                brooq.enqueue(session, reindex.job())
                session.execute(text("SELECT pg_sleep(0.2)"))

    with queue, ThreadPoolExecutor(4) as pool:
        producers = [pool.submit(produce) for _ in range(4)]
        try:
            eventually(lambda: len(runs) >= 5, timeout=30)
        finally:
            stopping.set()
        for producer in producers:
            producer.result()

    jobs = committed_jobs(engine)
    seconds = (jobs[-1].updated_at - jobs[0].created_at).total_seconds()
    assert len(jobs) <= 2 * seconds + 4  # of five enqueues a second


# -- options without an effect


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"every": "1d", "timezone": "America/New_York"}, "timezone"),
        ({"cron": "0 * * * *", "missed": "all", "overlap": "skip"}, "missed"),
        ({"fifo": True, "key_concurrency": 5}, "key_concurrency"),
        ({"backoff": ["1s"], "backoff_base": "2s"}, "backoff_base"),
        ({"interrupt": "raise"}, "interrupt"),
    ],
)
def test_ignored_option_is_rejected(options: dict[str, Any], name: str) -> None:
    async def task() -> None: ...

    with pytest.raises(brooq.ConfigError, match=f"^{name}: .*no effect"):
        brooq.Queue().task(**options)(task)


def test_ignored_timing_of_schedule_is_rejected(engine: Engine, session: Session) -> None:
    with pytest.raises(brooq.InvalidJob, match="America/New_York"):
        Schedule("s", "t", every="1d", timezone="America/New_York")

    run_sql(engine, "INSERT INTO brooq_schedule (name, topic, every, timezone) VALUES ('old', 't', '1d', 'CET')")
    schedule = session.get_one(Schedule, "old")
    schedule.paused = True
    session.flush()
    schedule.timezone = "America/New_York"
    with pytest.raises(brooq.InvalidJob, match="America/New_York"):
        session.flush()
