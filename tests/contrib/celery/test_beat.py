"""The entries of ``beat_schedule`` as schedules."""

from __future__ import annotations

import threading
from datetime import timedelta
from typing import Any
from zoneinfo import ZoneInfo

import celery
import pytest
from celery.beat import BeatLazyFunc
from celery.schedules import BaseSchedule, crontab
from sqlalchemy import Engine, select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import advance, enqueued
from tests.contrib.celery.conftest import MakeApp, Run


def test_entry_calls_its_task_with_its_options(app: Any, db: Session, run: Run) -> None:
    calls = []

    @app.task(bind=True, name="report")
    def report(self: Any, *args: Any, **kwargs: Any) -> None:
        calls.append((args, kwargs, self.request.delivery_info["routing_key"]))

    entry = {"args": [1], "kwargs": {"day": BeatLazyFunc(lambda: "today")}, "options": {"queue": "mail", "expires": 60}}
    app.conf.beat_schedule = {"Hourly report": {"task": "report", "schedule": timedelta(hours=1), **entry}}
    app.register_tasks()

    advance(db, "1h")

    assert run() == ["done", "done"]
    assert calls == [((1,), {"day": "today"}, "mail")]


def test_entry_that_cannot_work_is_named(make_app: MakeApp) -> None:
    entries = [{"schedule": BaseSchedule()}, {"schedule": 0.5}, {"schedule": 5, "options": {"queue": "other"}}]

    for entry in entries:
        with pytest.raises(brooq.ConfigError, match="beat_schedule: entry 'odd'"):
            make_app(beat_schedule={"odd": {"task": "a", **entry}}).register_tasks()


@pytest.mark.extended
def test_results_are_cleaned_up_as_by_beat(app: Any, db: Session, run: Run) -> None:
    app.backend.supports_autoexpire = False

    run()

    assert db.execute(select(brooq.Schedule.name, brooq.Schedule.cron)).all() == [
        ("celery.backend_cleanup", "0 4 * * *")
    ]


@pytest.mark.extended
def test_entry_is_sent_whatever_the_class_of_its_task_does(app: Any, db: Session, run: Run, engine: Engine) -> None:
    local = threading.local()
    local.request = "left by a task"

    class Deferring(celery.Task):
        def apply_async(self, *args: Any, **options: Any) -> None:
            with Session(engine) as never_committed, app.in_transaction(never_committed):
                if not hasattr(local, "request"):
                    super().apply_async(*args, **options)

    @app.task(base=Deferring, name="report")
    def report(_text: str) -> None:
        raise ValueError

    app.add_periodic_task(3600, report.s("long\n" * 100))
    app.register_tasks()

    advance(db, "1h")

    assert run() == ["done", "dead"]
    assert db.scalar(select(brooq.Schedule.last_job_id)) == enqueued(db, "report")[0].id


@pytest.mark.extended
def test_crontab_keeps_its_zone_and_needs_both_days(app: Any, db: Session, run: Run) -> None:
    app.conf.timezone = "Pacific/Auckland"
    first_tuesday = crontab(minute=30, hour=1, day_of_month="1-7", day_of_week="tue")
    app.add_periodic_task(first_tuesday, app.signature("bill"), name="billing")
    app.register_tasks()

    advance(db, "70d")
    run()

    ticks = [job.meta["scheduled_at"] for job in enqueued(db, "celery.queue.celery") if job.meta]
    times = [app.now().fromisoformat(tick).astimezone(ZoneInfo("Pacific/Auckland")) for tick in ticks]
    assert {(time.hour, time.minute, time.day <= 7) for time in times} == {(1, 30, True)}
    assert 2 <= len(enqueued(db, "bill")) == sum(time.isoweekday() == 2 for time in times)
