"""Running Celery tasks: their arguments, hooks, retries, outcomes and time limits."""

from __future__ import annotations

import sys
import threading
import time
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import uuid4

import celery
import pytest
from celery import signals
from celery.exceptions import (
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
from sqlalchemy_brooq.testing import advance, drain, enqueued
from tests.contrib.celery.conftest import MakeApp, Run, add, committed_jobs, states
from tests.support.queues import MakeQueue
from tests.support.waiting import WAIT_TIMEOUT, eventually


def test_arguments_keep_their_types_and_order(app: Any, run: Run) -> None:
    received = []
    values = {"zz": Decimal("1.10"), "a": uuid4(), "when": datetime.now(UTC), "big": 1e22, "nul": "\0", "b": b"\xff"}

    @app.task
    def task(*args: Any, **kwargs: Any) -> None:
        received.append((args, kwargs))

    task.delay(values, (1, 2), **values)

    assert run() == ["done"]
    assert repr(received) == repr([((values, [1, 2]), values)])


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
