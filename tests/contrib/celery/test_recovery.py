"""Celery tasks whose worker fails between the task and its outcome, or is replaced by one with other settings."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest
from sqlalchemy import event
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import advance, drain
from sqlalchemy_brooq.testing.connection import WorkerCrashed
from sqlalchemy_brooq.worker.execution.steprecords import StepRecords
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from tests.contrib.celery.conftest import MakeApp, Run

pytestmark = pytest.mark.extended


OUTAGE = OperationalError(None, None, OSError("the database is down"))


def nothing() -> None:
    pass


def drain_without_outcome(db: Session, queue: brooq.Queue) -> None:
    """Run one attempt, whose lease then remains as after a crash."""
    with patch.object(AttemptTracker, "settle", side_effect=WorkerCrashed):
        drain(db, queue)


def test_crash_after_a_stored_retry_keeps_its_countdown(app: Any, db: Session, run: Run) -> None:
    seen = []

    @app.task(bind=True)
    def task(self: Any) -> None:
        seen.append(self.request.retries)
        if not self.request.retries:
            raise self.retry(countdown=3600)

    task.delay()
    drain_without_outcome(db, app.register_tasks())

    advance(db, "59m")
    assert run() == []
    advance(db, "2m")
    assert (run(), seen) == (["done"], [0, 1])


def test_outage_before_the_start_uses_no_attempt(app: Any, db: Session, run: Run) -> None:
    @app.task(bind=True, max_retries=5)
    def task(self: Any) -> None:
        if self.request.retries < 5:
            raise self.retry(countdown=1)

    result = task.delay()
    for _ in range(5):
        run()
        advance(db, "1s")
    with patch.object(StepRecords, "update_job", side_effect=OUTAGE):
        run()
    advance(db, "1h")
    run()

    assert result.state == "SUCCESS"


def test_changed_retry_after_many_others_survives_a_failed_outcome(app: Any, db: Session, run: Run) -> None:
    @app.task(bind=True, max_retries=6)
    def task(self: Any, is_last: bool = False) -> None:
        if not is_last:
            raise self.retry([True] if self.request.retries == 5 else None, countdown=1)

    def fail(_: Session) -> None:
        raise OUTAGE

    result = task.delay()
    for _ in range(5):
        run()
        advance(db, "1s")
    event.listen(Session, "before_commit", fail)
    try:
        run()
    finally:
        event.remove(Session, "before_commit", fail)
    for _ in range(2):
        advance(db, "1h")
        run()

    assert result.state == "SUCCESS"


@pytest.mark.parametrize(("ending", "expected"), [("retry", [0, 1]), ("crash", [0])])
def test_new_rate_limit_repeats_no_task(app: Any, db: Session, make_app: MakeApp, ending: str, expected: Any) -> None:
    seen = []

    def task(self: Any) -> None:
        seen.append(self.request.retries)
        if ending == "retry" and not self.request.retries:
            raise self.retry(countdown=1)

    app.task(task, name="a", bind=True).apply_async(queue="mail")
    (drain if ending == "retry" else drain_without_outcome)(db, app.register_tasks())
    limited = make_app()
    limited.task(task, name="a", bind=True, rate_limit="1/s")
    for _ in range(2):
        advance(db, "1h")
        drain(db, limited.register_tasks())

    assert seen == expected


def test_new_route_strands_no_job_of_a_limited_task(app: Any, db: Session, make_app: MakeApp) -> None:
    result = app.task(nothing, name="a", rate_limit="1/s").apply_async(queue="mail")
    rerouted = make_app(task_routes={"a": {"queue": "mail"}})
    rerouted.task(nothing, name="a", rate_limit="1/s")

    drain(db, rerouted.register_tasks())

    assert result.state == "SUCCESS"
