"""Schedules on running workers: missed ticks and deploys."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, text
from sqlalchemy.exc import IntegrityError

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Schedule
from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.worker.service import ServiceConnection
from sqlalchemy_brooq.worker.services.scheduler import Scheduler
from tests.support.commands import brooq_worker, invoke, render_url
from tests.support.deploys import CAUGHT_UP, SCHEDULED_APP, deploy
from tests.support.metrics import values
from tests.support.queues import MakeQueue, count_by_state
from tests.support.rows import insert_jobs
from tests.support.schedules import add_schedules, downtime, fired, gaps, run_sql
from tests.support.waiting import eventually


def test_workers_share_a_backlog_without_repeating_a_tick(engine: Engine, make_queue: MakeQueue) -> None:
    add_schedules(engine, *(Schedule(name, "t", every="1m", missed="all") for name in "abc"))
    downtime(engine, "700m")

    for _ in range(3):
        make_queue(engine).start()
    eventually(lambda: run_sql(engine, CAUGHT_UP)[0])

    for name in "abc":
        assert len(fired(engine, name)) >= 700
        assert gaps(fired(engine, name)) == {60}


@pytest.fixture
def scheduler(engine: Engine, private: PrivateConnection) -> Scheduler:
    """A scheduler without a thread, and the schedule ``s`` with one tick that is due."""
    add_schedules(engine, Schedule("s", "t", every="1d", missed="latest"))
    downtime(engine, "24h")
    return Scheduler(ServiceConnection(private, 10.0), {}, burst=False, enabled=True)


def test_locked_schedule_is_left_to_its_holder(engine: Engine, scheduler: Scheduler) -> None:
    with engine.begin() as other_worker:
        other_worker.execute(text("SELECT FROM brooq_schedule FOR NO KEY UPDATE"))
        scheduler.run_once()
        assert fired(engine) == []
    scheduler.run_once()

    assert len(fired(engine)) == 1


def test_job_commits_with_the_next_due_time(engine: Engine, scheduler: Scheduler) -> None:
    run_sql(engine, "ALTER TABLE brooq_schedule ADD CONSTRAINT cannot_advance CHECK (last_job_id IS NULL)")

    with pytest.raises(IntegrityError, match="cannot_advance"):
        scheduler.run_once()

    assert fired(engine) == []


def test_overlap_skip_waits_for_running_job(engine: Engine, scheduler: Scheduler) -> None:
    (running,) = insert_jobs(engine, "processing")
    run_sql(engine, "UPDATE brooq_schedule SET overlap = 'skip', last_job_id = :id", id=running)

    scheduler.run_once()

    assert fired(engine) == []
    assert run_sql(engine, CAUGHT_UP) == [True]


def test_deploys_and_rollbacks(engine: Engine) -> None:
    old, new = (Schedule("s", "t", version, every="1h") for version in (None, "new"))

    def current() -> Any:
        return run_sql(engine, "SELECT payload FROM brooq_schedule WHERE paused")

    deploy(engine, old)
    run_sql(engine, "UPDATE brooq_schedule SET paused = true")
    deploy(engine, new)
    assert current() == ["new"]
    deploy(engine, old)  # an old worker restarts during the deploy
    assert current() == ["new"]
    downtime(engine, "31s")  # the new workers are gone
    deploy(engine, old)
    assert current() == [None]


def test_deploy_keeps_missed_ticks_unless_the_timing_changes(engine: Engine) -> None:
    deploy(engine, Schedule("payload", "t", 1, every="1d"), Schedule("timing", "t", every="1d"))
    downtime(engine, "48h")

    deploy(engine, Schedule("payload", "t", 2, every="1d"), Schedule("timing", "t", every="12h"))

    assert run_sql(engine, "SELECT payload FROM job") == [2]


@pytest.mark.extended
def test_tick_wakes_the_worker_in_another_schema(empty_engine: Engine, make_queue: MakeQueue) -> None:
    run_sql(empty_engine, "CREATE SCHEMA queue")
    assert invoke("migrate", "--schema", "queue", url=empty_engine.url).code == 0
    engine = empty_engine.execution_options(schema_translate_map={None: "queue"})
    queue, claims = make_queue(engine, poll_interval="1h", wakeup="poll"), list[brooq.Claim]()
    queue.register("s", claims.append, every="1s")
    queue.start()

    claim = eventually(lambda: claims)[0]

    assert claim.scheduled_at is not None
    assert claim.scheduled_at.microsecond == 0
    assert claim.scheduled_at <= claim.claimed_at
    with pytest.raises(brooq.RegistrationError, match="before start"):
        queue.schedule(Schedule("late", "t", every="1s"))


@pytest.mark.extended
def test_locked_row_is_late_and_removed_declaration_stops(
    engine: Engine, make_queue: MakeQueue, registry: CollectorRegistry
) -> None:
    locked, removed, free = (Schedule(name, name, every="1m") for name in ("locked", "removed", "s"))
    deploy(engine, locked, removed, free)
    run_sql(engine, "DELETE FROM job")
    downtime(engine, "10m")
    run_sql(engine, "UPDATE brooq_schedule SET declared_at = now() + '1h' WHERE name = 'locked'")
    queue = make_queue(engine, registry=registry)
    queue.schedule(locked)
    queue.schedule(free)

    with engine.begin() as holder:
        holder.execute(text("UPDATE brooq_schedule SET paused = false WHERE name = 'locked'"))
        queue.start()
        eventually(lambda: fired(engine))
        lateness = eventually(lambda: values(registry, "brooq_schedule_lateness_seconds"))
        assert lateness["locked",] >= 540
        assert ("removed",) not in lateness

    eventually(lambda: fired(engine, "locked"))
    assert fired(engine, "removed") == []


@pytest.mark.extended
def test_burst_fires_once_whatever_the_topics(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(SCHEDULED_APP)
    deploy(engine, Schedule("s", "s", every="1s"))
    add_schedules(engine, Schedule("stored", "slow", every="1s"))
    downtime(engine, "1m")

    result = brooq_worker(
        "run", "app:queue", "--burst", "--topic", "slow", cwd=tmp_path, DATABASE_URL=render_url(engine.url)
    )

    assert result.code == 0
    assert len(fired(engine)) >= 60
    assert count_by_state(engine) == {"done": 1, "pending": len(fired(engine))}


@pytest.mark.extended
def test_invalid_rows_are_reported_and_stop_nothing(engine: Engine, make_queue: MakeQueue) -> None:
    mistakes = {
        "day-of-month": "cron = '0 0 31 2 *'",
        "Mars/Base": "timezone = 'Mars/Base'",
        "neither": "cron = NULL",
        "at least 1s": "cron = NULL, every = '0'",
        "OverflowError": "catch_up = '170000000 years'",
        "priority": "priority = 9",
        "topic": "topic = 'Not Valid'",
        "headers": "headers = '[1]'",
        "no_spam": "topic = 'spam'",
    }
    run_sql(engine, "ALTER TABLE job ADD CONSTRAINT no_spam CHECK (topic <> 'spam')")
    for name, change in {**mistakes, "s": "payload = '[1e400]', fired_until = '-infinity'"}.items():
        run_sql(engine, "INSERT INTO brooq_schedule (name, topic, cron) VALUES (:name, 't', '* * * * *')", name=name)
        run_sql(engine, f"UPDATE brooq_schedule SET {change} WHERE name = :name", name=name)
    downtime(engine, "5m")

    make_queue(engine).start()
    eventually(lambda: run_sql(engine, CAUGHT_UP)[0])

    assert set(run_sql(engine, "SELECT name FROM brooq_schedule WHERE strpos(last_error, name) > 0")) == set(mistakes)
    assert run_sql(engine, "SELECT DISTINCT payload = '[1e400]' FROM job") == [True]
    run_sql(engine, "UPDATE brooq_schedule SET cron = '0 0 1 2 *' WHERE name = 'day-of-month'")
    eventually(lambda: run_sql(engine, "SELECT last_error FROM brooq_schedule WHERE name = 'day-of-month'") == [None])
