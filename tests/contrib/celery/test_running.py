"""Running Celery tasks: their arguments, hooks, retries, outcomes and time limits."""

from __future__ import annotations

import logging
import re
import sys
import threading
import time
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import uuid4

import celery
import pytest
from celery import signals
from celery.exceptions import (
    ChordError,
    Ignore,
    MaxRetriesExceededError,
    NotRegistered,
    Reject,
    SoftTimeLimitExceeded,
    TimeLimitExceeded,
    WorkerLostError,
)
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.cli.logs import JsonFormatter
from sqlalchemy_brooq.testing import advance, drain, enqueued
from tests.contrib.celery.conftest import MakeApp, Run, add, committed_jobs, states
from tests.support.commands import render_url
from tests.support.queues import MakeQueue
from tests.support.waiting import WAIT_TIMEOUT, eventually
from tests.support.web import ApiClient


def test_arguments_keep_their_types_and_order(app: Any, run: Run) -> None:
    received = []
    values = {"zz": Decimal("1.10"), "a": uuid4(), "when": datetime.now(UTC), "big": 1e22, "nul": "\0", "b": b"\xff"}

    @app.task
    def task(*args: Any, **kwargs: Any) -> None:
        received.append((args, kwargs))

    task.delay(values, (1, 2), **values)

    assert run() == ["done"]
    assert repr(received) == repr([((values, [1, 2]), values)])


def test_json_log_has_no_arguments(app: Any, run: Run, caplog: pytest.LogCaptureFixture) -> None:
    @app.task
    def reset(user: str, code: str, fails: bool) -> None:
        logging.getLogger("shop").info("resetting", extra={"data": "the application's own"})
        if fails:
            raise OSError

    caplog.set_level(logging.INFO)
    for fails in (False, True):
        reset.delay("lovelace", code="t0p", fails=fails)

    assert run() == ["done", "dead"]
    output = "\n".join(map(JsonFormatter().format, caplog.records))
    assert output.count('"logger": "celery.app.trace"') == output.count("the application's own") == 2
    assert not re.search("lovelace|t0p", output)


def test_task_class_hooks_and_signals(app: Any, db: Session, connect: Any) -> None:
    calls = []
    names = ["before_task_publish", "after_task_publish", "task_received", "task_prerun", "task_postrun"]
    names += ["task_success", "worker_process_init", "worker_process_shutdown"]
    sent = [connect(getattr(signals, name)) for name in names]

    class Base(celery.Task):
        def __call__(self, *args: Any) -> Any:
            calls.append("call")
            return super().__call__(*args)

        def on_success(self, result: Any, *_: Any) -> None:
            calls.append(result)

    @app.task(base=Base, bind=True)
    def describe(self: Any) -> Any:
        request = self.request
        return [request.id, request.delivery_info["routing_key"], request.get("tenant"), request.called_directly]

    describe.apply_async(task_id="order-7", queue="mail", headers={"tenant": "ada"})
    drain(db, app.register_tasks(), lifespan=True)

    assert calls == ["call", ["order-7", "mail", "ada", False]]
    assert [len(each) for each in sent] == [1] * len(names)


def test_outcomes(app: Any, db: Session, run: Run, connect: Any) -> None:
    failures = connect(signals.task_failure)
    errors = [Ignore(), ValueError("boom"), Reject("no"), brooq.Snooze("1s"), SystemExit(3)]

    @app.task
    def fail(index: int) -> None:
        raise errors[index]

    results = [fail.delay(index) for index in range(len(errors))]

    assert run() == ["done", "dead", "dead", "dead", "dead", "done"]  # the last one reports the exit
    assert enqueued(db)[1].last_error == "ValueError: boom"
    assert [result.state for result in results] == ["PENDING", *["FAILURE"] * 4]
    assert isinstance(results[-1].result, WorkerLostError)
    assert len(failures) == 4


def test_only_celery_decides_on_retries(app: Any, db: Session, run: Run) -> None:
    seen = []

    @app.task(bind=True, max_retries=5)
    def flaky(self: Any, secret: str) -> None:
        seen.append((self.request.retries, self.request.get("round")))
        with app.in_transaction(db):
            raise self.retry(countdown=3600, headers={"round": len(seen)})

    result = flaky.delay("hunter2")
    for _ in range(5):
        assert (run(), result.state) == (["failed"], "RETRY")
        advance(db, "59m")
        assert run() == []
        advance(db, "1m")

    assert run() == ["dead"]
    assert seen == [(0, None), *((number, number) for number in range(1, 6))]
    assert isinstance(result.result, MaxRetriesExceededError)
    (job,) = enqueued(db)
    assert "hunter2" not in f"{job.last_error} {job.errors}"

    brooq.replay(db, job.id)
    assert (run(), seen[-1]) == (["failed"], (0, None))


@pytest.mark.extended
def test_retry_that_the_task_class_postpones_is_an_error(app: Any, db: Session, run: Run) -> None:
    class Postponing(celery.Task):
        def apply_async(self, *args: Any, **options: Any) -> None:
            """Wait for a commit that never comes."""

    @app.task(name="task", base=Postponing, bind=True)
    def task(self: Any) -> None:
        raise self.retry(countdown=0)

    result = app.send_task("task")
    (job,) = enqueued(db)

    assert run() == ["dead"]
    db.refresh(job)
    assert "no retry was sent" in str(job.last_error)
    assert result.state == "RETRY"  # as in Celery


def test_countdown_expiry_revoke_and_cancel(app: Any, db: Session, run: Run, connect: Any) -> None:
    revocations = connect(signals.task_revoked)
    task = app.task(add, name="add")
    kept, revoked, canceled = (task.apply_async((1, 2), countdown=60) for _ in range(3))
    expired = task.apply_async((1, 2), countdown=60, expires=30)

    revoked.revoke()
    assert revoked.state == "REVOKED"
    brooq.cancel(db, enqueued(db)[2].id)
    run()
    assert kept.state == "PENDING"
    advance(db, "60s")
    run()
    kept.revoke()

    assert [job.state for job in enqueued(db, "add")] == ["done", "canceled", "canceled", "canceled"]
    assert [kept.state, canceled.state, expired.state] == ["SUCCESS", "REVOKED", "REVOKED"]
    assert {call["request"].id: call["expired"] for call in revocations} == {
        revoked.id: False,
        canceled.id: False,
        expired.id: True,
    }


@pytest.mark.extended
def test_unknown_task_in_the_topic_of_a_queue_is_dead(app: Any, run: Run) -> None:
    result = app.send_task("unknown", queue="mail")

    assert run() == ["dead", "done"]
    assert isinstance(result.result, NotRegistered)


def spin() -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT
    while time.monotonic() < deadline:
        time.sleep(0.01)


@pytest.mark.parametrize("is_blocked", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_time_limits(make_app: MakeApp, make_queue: MakeQueue, engine: Engine, connect: Any, is_blocked: bool) -> None:
    if is_blocked and sys.gettrace() and sys.version_info < (3, 12):
        pytest.skip("in Python 3.11, traced threads stall while an exception is pending for a blocked thread")
    app = make_app(make_queue(engine, attempt_timeout="10ms", max_execution_timeout="10ms"))
    failures, release = connect(signals.task_failure), threading.Event()

    @app.task(soft_time_limit=1, time_limit=60)
    def cleans_up() -> str:
        try:
            spin()
        except SoftTimeLimitExceeded:
            time.sleep(0.1)
        return "cleaned up"

    @app.task(time_limit=0.1)
    def block() -> None:
        release.wait(WAIT_TIMEOUT)

    soft = cleans_up.apply_async(queue="mail")
    hard = block.delay() if is_blocked else app.task(spin, time_limit=0.1, acks_late=True).apply_async(queue="mail")
    with app.register_tasks():
        eventually(lambda: soft.ready() and hard.ready() and failures)
        release.set()

    assert soft.result == "cleaned up"
    assert type(app.AsyncResult(hard.id).result) is TimeLimitExceeded
    assert states(engine)[:2] == ["done", "dead"]
    assert str(committed_jobs(engine)[1].last_error).startswith("TimeLimitExceeded")
    assert len(failures) == 1


@pytest.mark.extended
@pytest.mark.parametrize("is_blocked", [pytest.param(False, marks=pytest.mark.extended), True])
def test_time_limit_releases_locks(make_app: MakeApp, make_queue: MakeQueue, engine: Engine, is_blocked: bool) -> None:
    if is_blocked and sys.gettrace() and sys.version_info < (3, 12):
        pytest.skip("in Python 3.11, traced threads stall while an exception is pending for a blocked thread")
    app = make_app(make_queue(engine))
    lock = text("SELECT pg_try_advisory_xact_lock(1)")
    session, is_locked, release = Session(engine), threading.Event(), threading.Event()

    @app.task(time_limit=1)
    def hold() -> None:
        assert session.scalar(lock)
        is_locked.set()
        if is_blocked:
            release.wait(WAIT_TIMEOUT * 2)
        spin()

    hold.delay()
    with app.register_tasks(), engine.connect() as other:
        try:
            eventually(is_locked.is_set)
            eventually(lambda: other.scalar(lock))
        finally:
            release.set()
            session.invalidate()


@pytest.mark.extended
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


@pytest.mark.extended
def test_retry_can_change_the_expiry(app: Any, db: Session, run: Run) -> None:
    @app.task(bind=True, name="a")
    def task(self: Any) -> None:
        raise self.retry(countdown=60, expires=30)

    result = task.delay()
    run()
    advance(db, "1m")
    run()

    assert (enqueued(db, "a")[0].state, result.state) == ("canceled", "REVOKED")


@pytest.mark.extended
def test_call_that_has_already_expired_does_not_run(app: Any, run: Run) -> None:
    task = app.task(add, name="add")
    results = [task.apply_async((1, 2), expires=expires) for expires in (0, -1, 60)]

    run()

    assert [result.state for result in results] == ["REVOKED", "REVOKED", "SUCCESS"]


@pytest.mark.extended
def test_revoked_member_of_a_chain_runs_only_as_a_replay(app: Any, db: Session, run: Run) -> None:
    task = app.task(add, name="add")
    last = (task.s(1, 2) | task.s(3)).delay()

    last.revoke()

    assert run() == ["done", "canceled", "done"]
    brooq.replay(db, enqueued(db)[1].id)
    assert run() == ["done"]


@pytest.mark.extended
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


@pytest.mark.extended
def test_chord_with_results_in_postgresql(make_app: MakeApp, engine: Engine, session: Session) -> None:
    app = make_app(result_backend=f"db+{render_url(engine.url)}")
    task = app.task(add, name="add")
    result = celery.chord([task.s(1, 2), task.s(3, 4)])(task.s([10]))

    drain(session, app.register_tasks())
    advance(session, "1m")
    drain(session, app.register_tasks())

    assert result.get(timeout=1) == [3, 7, 10]


@pytest.mark.extended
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
