"""Celery tasks with and without ``acks_late``. Each call retries twice: as the same job, and then as a new one.

Besides meeting the random faults, some calls lose their lease just before their task starts, and some while it runs.
An operator replays the jobs that end up dead.
"""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, Final
from uuid import uuid4

from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.celery import Celery
from tests.chaos.recorder import Recorder

EARLY_TASK, LATE_TASK = "acks.early", "acks.late"
TASKS: Final = (EARLY_TASK, LATE_TASK)
CELERY_QUEUE: Final = "default"
"""The pool of this name is served by both workers that have a sync engine."""
CELERY_TOPICS: Final = (*TASKS, f"celery.queue.{CELERY_QUEUE}")
BEFORE_START, WHILE_RUNNING = "before the start", "while running"
AT_ONCE, COMMITTED, ROLLED_BACK = "at once", "committed", "rolled back"
CALLS: Final = tuple(itertools.product([AT_ONCE, COMMITTED, ROLLED_BACK], [None, BEFORE_START, WHILE_RUNNING], TASKS))
"""How a task is called, and when it loses its lease. The rounds of the producer take turns."""
RETRIES: Final = 2

CELERY_DDL: Final = f"""
CREATE TABLE task_call (task_id text PRIMARY KEY, mode text NOT NULL, is_committed boolean NOT NULL);
CREATE TABLE task_start (token uuid PRIMARY KEY, job_id uuid NOT NULL, retries int NOT NULL);
CREATE TABLE task_loss (task_id text NOT NULL, job_id uuid NOT NULL, loss text NOT NULL);
CREATE VIEW task_job AS
    SELECT *, payload ->> 'celery_task_id' AS task_id FROM job WHERE topic IN {TASKS};
"""
_REPEATED_STARTS: Final = """(
    SELECT topic FROM task_start JOIN task_job ON id = job_id GROUP BY topic, job_id, retries HAVING count(*) > 1
) AS repeated"""
_DEAD_TASKS: Final = """task_job WHERE state = 'dead'
AND id::text NOT IN (SELECT meta ->> 'replays' FROM task_job WHERE meta ->> 'replays' IS NOT NULL)"""
UNREPLAYED_TASKS: Final = f"SELECT count(*) FROM {_DEAD_TASKS}"
_UNSTARTED: Final = f"task_loss JOIN task_job ON id = job_id WHERE loss = '{BEFORE_START}'"
CELERY_VIOLATIONS: Final = {
    "tasks without acks_late that started twice": f"{_REPEATED_STARTS} WHERE topic = '{EARLY_TASK}'",
    # A worker can die between marking the start and calling the task, so task_start cannot tell which had started.
    "Celery jobs that failed, unless a task was lost after its start: once, or three times with acks_late": (
        f"job WHERE topic IN {CELERY_TOPICS} AND state <> 'done' AND (state = 'dead'"
        " AND last_error ~ '^WorkerLostError' AND meta -> 'celery_started' = 'true'"
        f" AND (topic = '{EARLY_TASK}' OR topic = '{LATE_TASK}' AND requeues >= 3"
        " AND meta -> 'celery_crashes' = '2')) IS NOT TRUE"
    ),
    "tasks that were given up before they had started": (
        f"{_UNSTARTED} AND state = 'dead'"
        " AND (SELECT count(*) FROM transition WHERE transition.job_id = id AND new = 'processing') <= 2"
    ),
    "calls that did not end in exactly two done jobs": (
        "task_call WHERE is_committed"
        " AND (SELECT count(*) FROM task_job WHERE task_id = task_call.task_id AND state = 'done') <> 2"
    ),
    "calls that skipped a retry or retried too often": (
        "task_call WHERE is_committed AND ARRAY("
        "SELECT DISTINCT retries FROM task_start JOIN task_job ON id = job_id WHERE task_id = task_call.task_id"
        f" ORDER BY retries) <> ARRAY{list(range(RETRIES + 1))}"
    ),
    "jobs of calls that were rolled back": "task_call JOIN task_job USING (task_id) WHERE NOT is_committed",
}
CELERY_EVENTS: Final = {
    "tasks called outside a transaction": f"task_call WHERE mode = '{AT_ONCE}'",
    "tasks called in a transaction": f"task_call WHERE mode = '{COMMITTED}' AND is_committed",
    "calls rolled back": f"task_call WHERE mode = '{ROLLED_BACK}'",
    "tasks without acks_late that ran after losing their lease before the start": (
        f"{_UNSTARTED} AND topic = '{EARLY_TASK}' AND job_id IN (SELECT job_id FROM task_start)"
    ),
    "tasks without acks_late that were lost and replayed": "task_job WHERE state = 'dead'",
    "tasks with acks_late that ran again": f"{_REPEATED_STARTS} WHERE topic = '{LATE_TASK}'",
}

_LOG_CALL: Final = text("INSERT INTO task_call VALUES (:task_id, :mode, :is_committed)")
_LOG_COMMIT: Final = text("UPDATE task_call SET is_committed = true WHERE task_id = :task_id")
_LOG_START: Final = "INSERT INTO task_start VALUES (:token, :id, :retries) ON CONFLICT DO NOTHING"
_LOSE_LEASE: Final = """
WITH lost AS (
    UPDATE job SET state = 'pending', requeues = requeues + 1, locked_by = NULL, locked_until = NULL, updated_at = now()
    WHERE id = :id AND state = 'processing' AND claimed_at = :claimed_at
    AND NOT EXISTS (SELECT FROM task_loss WHERE task_id = :task_id)
    RETURNING id
)
INSERT INTO task_loss SELECT :task_id, id, :loss FROM lost
"""
"""Requeues the job once for each call. Its worker is not notified."""


class Caller:
    """Calls the tasks by name."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._app = _create_app(brooq.Queue(engine, metrics_registry=CollectorRegistry()))

    def call(self, round_number: int) -> None:
        mode, loss, name = CALLS[round_number % len(CALLS)]
        row = {"task_id": str(uuid4()), "mode": mode}
        send = partial(self._app.send_task, name, kwargs={"loss": loss}, task_id=row["task_id"])
        if mode == AT_ONCE:
            send()
        with Session(self._engine) as session:
            session.execute(_LOG_CALL, {**row, "is_committed": mode == AT_ONCE})
            session.commit()
            if mode == AT_ONCE:
                return
            with self._app.in_transaction(session):
                send()
            session.flush()
            session.execute(_LOG_COMMIT, row)
            if mode == COMMITTED:
                session.commit()
            else:
                session.rollback()


def replay_lost_tasks(engine: Engine) -> None:
    with engine.begin() as connection:
        for job_id in connection.scalars(text(f"SELECT id FROM {_DEAD_TASKS}")).all():
            brooq.replay(connection, job_id)


def register_celery_tasks(queue: brooq.Queue, recorder: Recorder) -> None:
    def lose_lease(claim: brooq.Claim, loss: str) -> None:
        task_id = claim.payload["celery_task_id"]
        recorder.execute(_LOSE_LEASE, id=claim.id, claimed_at=claim.claimed_at, task_id=task_id, loss=loss)

    def before_start(claim: brooq.Claim) -> Iterator[None]:
        if claim.payload["loss"] == BEFORE_START and claim.attempt == 1:
            lose_lease(claim, BEFORE_START)
        yield

    def run(task: Any, loss: str | None) -> None:
        claim, retries = brooq.current_claim(), task.request.retries
        recorder.execute(_LOG_START, token=uuid4(), id=claim.id, retries=retries)
        time.sleep(random.uniform(0, 0.1))
        if loss == WHILE_RUNNING:
            lose_lease(claim, WHILE_RUNNING)
        if retries < RETRIES:
            raise task.retry(countdown=0.1, kwargs={"loss": loss if retries == 0 else "no more"})

    app = _create_app(queue)
    for name in TASKS:
        app.task(run, name=name, bind=True, shared=False, acks_late=name == LATE_TASK)
    app.register_tasks()
    queue.middleware(before_start, topics="acks.*")


def _create_app(queue: brooq.Queue) -> Any:
    app = Celery("chaos", queue=queue, set_as_current=False)
    app.conf.task_default_queue = CELERY_QUEUE
    return app
