"""A workflow, a job with steps and a backfill, for the dashboard's browser tests and screenshots."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import Engine, insert

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.models import DEPENDENCY, STEP
from sqlalchemy_brooq.models.tables import WAIT
from tests.support.incident import insert_child, update_job
from tests.support.rows import insert_jobs

WORKFLOW_JOB_ID: Final = UUID("0197a5a0-0000-7000-8000-0000a1b0c0de")
STEPS_JOB_ID: Final = UUID("0197a5a0-0000-7000-8000-00005eed5eed")
BACKFILL_JOB_ID: Final = UUID("0197a5a0-0000-7000-8000-0000bacf111e")


def add_edges(engine: Engine, children: Iterable[UUID], parent: UUID, *, required: bool = True) -> None:
    rows = [{"job_id": child, "parent_id": parent, "required": required, "position": 0} for child in children]
    with engine.begin() as connection:
        connection.execute(insert(DEPENDENCY), rows)


def insert_sample_workflow(engine: Engine) -> None:
    """Insert a fan-out of 1,000 jobs, next to a dead job with a hook, whose replay blocks the rest."""
    (root,) = insert_jobs(engine, "done", topic="album.import")
    photos = insert_jobs(engine, "done", topic="photo.resize", count=1_000)
    error = "'ReadTimeout: geo.example did not respond within 10 s'"
    (dead,) = insert_jobs(engine, "dead", topic="album.geotag", last_error=error)
    add_edges(engine, [*photos, dead], root)
    (hook,) = insert_jobs(engine, "done", topic="owner.notify", meta=f"jsonb_build_object('hook_for', '{dead}')")
    add_edges(engine, [hook], dead, required=False)
    publish = insert_child(engine, dead, photos, topic="album.publish", id=f"'{WORKFLOW_JOB_ID}'")
    insert_child(engine, publish, topic="email.send")
    add_edges(engine, [insert_child(engine, publish, topic="upload.delete")], root, required=False)
    with engine.begin() as connection:
        replay = brooq.replay(connection, dead).id
    retry_at = datetime.now(UTC) + timedelta(minutes=4)
    update_job(engine, replay, state="failed", attempts=2, waits_for=None, available_at=retry_at)


def insert_sample_steps(engine: Engine) -> None:
    """Insert a job that has run some steps and now waits for a message, and a backfill between two batches."""
    now = datetime.now(UTC)
    start, deadline = now - timedelta(minutes=9), now + timedelta(days=3)
    insert_jobs(engine, "pending", topic="order.refund", id=f"'{STEPS_JOB_ID}'", updated_at="now() - interval '2 min'")
    update_job(engine, STEPS_JOB_ID, receiving=["approval"], available_at=deadline, created_at=start)
    update_job(engine, STEPS_JOB_ID, claimed_at=start + timedelta(seconds=395))
    steps = [
        (2, "result", "load order", {"id": 4711, "total": "129.00"}),
        (41, "result", "check stock", "returned"),
        (95, "failure", "void payment", {"error": '"CardError: The charge has already been captured"'}),
        (95.1, "sleep", "cool off", {"sleep": 300.0}),
        (420, "result", "ask manager", {"ticket": "REF-208"}),
    ]
    rows = [
        {
            "job_id": STEPS_JOB_ID,
            "kind": kind,
            "name": name,
            "data": value,
            "created_at": start + timedelta(seconds=seconds),
        }
        for seconds, kind, name, value in steps
    ]
    insert_jobs(engine, "pending", topic="search.index", id=f"'{BACKFILL_JOB_ID}'", updated_at="now()")
    update_job(engine, BACKFILL_JOB_ID, claimed_at=now, available_at=now, progress={"done": 54_000, "total": 200_000})
    rows.append(
        {
            "job_id": BACKFILL_JOB_ID,
            "kind": "cursor",
            "name": "batches",
            "data": {"batches": 54, "rows": 54_000},
            "created_at": start,
        }
    )
    with engine.begin() as connection:
        connection.execute(insert(STEP), rows)
        connection.execute(insert(WAIT).values(job_id=STEPS_JOB_ID, name="approval", expires_at=deadline))
