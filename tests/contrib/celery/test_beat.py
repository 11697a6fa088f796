"""The entries of ``beat_schedule`` as schedules."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from celery.beat import BeatLazyFunc
from celery.schedules import BaseSchedule
from sqlalchemy import select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import advance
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


def test_results_are_cleaned_up_as_by_beat(app: Any, db: Session, run: Run) -> None:
    app.backend.supports_autoexpire = False

    run()

    assert db.execute(select(brooq.Schedule.name, brooq.Schedule.cron)).all() == [
        ("celery.backend_cleanup", "0 4 * * *")
    ]
