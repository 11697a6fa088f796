"""Less common uses of Celery tasks: changed retries, revocation, chords, rate limits, forks and crontabs."""

from __future__ import annotations

import os
import re
from datetime import timedelta
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

import celery
import pytest
from celery.exceptions import ChordError
from celery.schedules import crontab
from sqlalchemy import Engine, event
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import advance, drain, enqueued, interrupt
from tests.contrib.celery.conftest import MakeApp, Run, add, committed_jobs, topics
from tests.support.commands import render_url
from tests.support.web import ApiClient

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("change", [{"args": [2]}, {"queue": "mail"}, {"priority": 9}], ids=str)
def test_changed_retry_is_a_new_job(app: Any, db: Session, run: Run, change: dict[str, Any]) -> None:
    @app.task(bind=True, name="a")
    def task(self: Any, number: int) -> Any:
        if self.request.retries < 2:
            raise self.retry(countdown=0, exc=OSError("down"), **change)
        return number

    result = task.delay(1)
    outcomes = run()
    advance(db, "0s")

    assert outcomes + run() == ["done", "failed", "done"]
    assert result.result == change.get("args", [1])[0]
    _, retry = enqueued(db)
    assert retry.topic == ("celery.queue.mail" if "queue" in change else "a")
    assert (retry.priority, retry.last_error) == (2 if "priority" in change else 0, "OSError: down")


def test_retry_can_change_the_expiry(app: Any, db: Session, run: Run) -> None:
    @app.task(bind=True, name="a")
    def task(self: Any) -> None:
        raise self.retry(countdown=60, expires=30)

    result = task.delay()
    run()
    advance(db, "1m")
    run()

    assert (enqueued(db, "a")[0].state, result.state) == ("canceled", "REVOKED")


def test_call_that_has_already_expired_does_not_run(app: Any, run: Run) -> None:
    task = app.task(add, name="add")
    results = [task.apply_async((1, 2), expires=expires) for expires in (0, -1, 60)]

    run()

    assert [result.state for result in results] == ["REVOKED", "REVOKED", "SUCCESS"]


def test_revoked_member_of_a_chain_runs_only_as_a_replay(app: Any, db: Session, run: Run) -> None:
    task = app.task(add, name="add")
    last = (task.s(1, 2) | task.s(3)).delay()

    last.revoke()

    assert run() == ["done", "canceled", "done"]
    brooq.replay(db, enqueued(db)[1].id)
    assert run() == ["done"]


def test_outage_of_the_result_backend_delays_tasks_and_reports(app: Any, db: Session, run: Run) -> None:
    task = app.task(add, name="add")
    last = (task.s(1, 2) | task.s(3).set(countdown=1)).delay()
    expired = task.apply_async((1, 2), countdown=2, expires=1)
    run()

    with patch.object(type(app.backend), "get_task_meta", side_effect=ConnectionError):
        for _ in range(6):
            advance(db, "1m")
            run()
    advance(db, "1m")
    run()

    assert (last.result, expired.state) == (6, "REVOKED")


def test_canvas(app: Any, db: Session, run: Run) -> None:
    @app.task
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    task = app.task(add, name="add")
    summed = (celery.group(task.s(1, 2), task.s(3, 4)) | total.s() | task.s(10)).delay()
    broken = celery.chord([task.s(1, 2), task.s(3, 4).set(countdown=60, expires=1)])(total.s())

    for _ in range(3):
        run()
        advance(db, "2s")

    assert summed.result == 20
    assert isinstance(broken.result, ChordError)


def test_chord_with_results_in_postgresql(make_app: MakeApp, engine: Engine, session: Session) -> None:
    app = make_app(result_backend=f"db+{render_url(engine.url)}")
    task = app.task(add, name="add")
    result = celery.chord([task.s(1, 2), task.s(3, 4)])(task.s([10]))

    drain(session, app.register_tasks())
    advance(session, "1m")
    drain(session, app.register_tasks())

    assert result.get(timeout=1) == [3, 7, 10]


def test_task_that_has_not_started_at_a_shutdown_runs(app: Any, run: Run) -> None:
    result = app.task(add).delay(1, 2)

    with interrupt(brooq.Shutdown):
        assert run() == ["requeued", "done"]
    assert result.result == 3


def test_rate_limit_covers_the_calls_in_all_queues(app: Any, db: Session, run: Run, make_app: MakeApp) -> None:
    task = app.task(add, name="add", rate_limit="0.5/m")

    task.apply_async((1, 2), queue="mail")
    make_app().send_task("add", (1, 2), queue="mail")  # does not know the limit

    assert run() == ["done"] * 3
    assert len(enqueued(db, "celery.queue.mail.add")) == 2
    assert app._queue._state.registry.handlers["add"].options.rate_limit == "1/120s"


def test_dashboard_names_the_task_and_masks_its_arguments(app: Any, engine: Engine, session: Session) -> None:
    @app.task(bind=True, name="Shop:Login", autoretry_for=[OSError])
    def login(self: Any, name: str, password: str, *others: Any, **options: Any) -> None:
        raise self.retry(countdown=60, args=None if options else [password, name])

    link = login.s("hunter3", "hunter4")
    login.apply_async(["ada", "hunter1", "hunter2"], {"card": {"pin": "hunter5"}, "then": link}, link=link)
    app.send_task("unknown", ["hunter6"], {"name": "ada", "password": "hunter7", "score": float("nan")})
    login.apply_async(["hunter", "hunter8"], argsrepr="(...)", queue="mail")
    drain(session, app.register_tasks())
    session.commit()

    client, jobs = ApiClient(engine, masks=["payload.password", "card.pin"]), committed_jobs(engine)
    assert jobs[0].available_at > jobs[0].created_at + timedelta(seconds=59)
    for job, name in zip(jobs, ["Shop:Login", "unknown", "Shop:Login", "Shop:Login"], strict=True):
        for shown in client.get_page(f"/jobs/{job.id}"), str(client.get(f"jobs/{job.id}")):
            assert name in shown
            assert "hunter" not in shown
            assert bool(re.search(r"\bada\b", shown)) == (job in jobs[:2])
    assert "cannot be searched" in client.get_error("jobs?payload.celery_message.arguments=guess")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_has_its_own_connection(app: Any, engine: Engine) -> None:
    pids = []
    event.listen(engine, "begin", lambda c: pids.append(c.connection.driver_connection.info.backend_pid))
    app.send_task("before")
    if (child := os.fork()) == 0:
        try:
            app.send_task("child")
        finally:
            os._exit(int(pids[-1] == pids[0]))
    assert os.waitpid(child, 0)[1] == 0
    app.send_task("after")

    assert pids[-1] == pids[0]
    assert topics(engine) == ["before", "child", "after"]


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
