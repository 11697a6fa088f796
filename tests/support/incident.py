"""The rows that an operator looks at during an incident, written with plain SQL."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Engine, func, insert, update

from sqlalchemy_brooq.models import DEPENDENCY, JOB, PAUSE, STEP, WORKERS
from tests.support.rows import insert_jobs
from tests.support.sample_jobs import DEAD_JOB_ID, RUNNING_JOB_ID

BLOCKED_JOB_ID: Final = UUID("0197a5a0-0000-7000-8000-0000b10cced0")
SMTP_ERROR: Final = "SMTPServerDisconnected: Connection unexpectedly closed"
TRACEBACK: Final = f"""Traceback (most recent call last):
  File "/app/shop/jobs.py", line 41, in send_receipt
    smtp.send_message(message)
  File "/usr/lib/python3.13/smtplib.py", line 405, in getreply
    raise SMTPServerDisconnected("Connection unexpectedly closed")
smtplib.{SMTP_ERROR}"""


def insert_worker(engine: Engine, name: str = "w1", **columns: Any) -> None:
    """List a worker. By default, it serves the topic and holds the leases of `insert_jobs`."""
    row = {"name": name, "host": name.partition(":")[0], "version": "0.1.0", "topics": ["t"], "limits": {}, "slots": 4}
    times = {"started_at": func.now() - timedelta(hours=5), "expires_at": func.now() + timedelta(hours=1)}
    with engine.begin() as connection:
        connection.execute(insert(WORKERS).values({**row, **times, **columns}))


def update_job(engine: Engine, job_id: UUID, **columns: Any) -> None:
    with engine.begin() as connection:
        connection.execute(update(JOB).where(JOB.c.id == job_id).values(updated_at=JOB.c.updated_at, **columns))


def insert_steps(engine: Engine, job_id: UUID, steps: dict[str, Any], kind: str = "result") -> None:
    start = datetime.now(UTC) - timedelta(seconds=len(steps))
    rows = [
        {"job_id": job_id, "name": name, "kind": kind, "data": value, "created_at": start + timedelta(seconds=n)}
        for n, (name, value) in enumerate(steps.items())
    ]
    with engine.begin() as connection:
        connection.execute(insert(STEP), rows)


def insert_child(engine: Engine, waits_for: UUID, others: Iterable[UUID] = (), **columns: Any) -> UUID:
    """Insert a job that is blocked by *waits_for*, and also depends on *others*."""
    (job_id,) = insert_jobs(engine, "pending", waits_for=f"'{waits_for}'", available_at="'9999-01-01Z'", **columns)
    with engine.begin() as connection:
        edges = [{"job_id": job_id, "parent_id": id_, "position": n} for n, id_ in enumerate((waits_for, *others))]
        connection.execute(insert(DEPENDENCY), edges)
    return job_id


def failed_attempt(attempt: int, **values: Any) -> dict[str, Any]:
    at = (datetime.now(UTC) - timedelta(seconds=393 - 60 * attempt)).isoformat()
    entry = {"attempt": attempt, "at": at, "worker": "worker-7c9f-1:42:a81c9e", "error": SMTP_ERROR}
    return {**entry, "traceback": TRACEBACK, **values}


def insert_sample_incident(engine: Engine) -> None:
    """Add workers, a pause, a mistyped topic, an error history and a workflow to the sample jobs."""
    topics = ["email.send", "invoice.print", "ledger.post", "search.index", "thumbnail.make"]
    limits = {"email.send": {"rate_limit": "100/s"}, "ledger.post": {"fifo": True, "global_concurrency": 8}}
    for n, slots in enumerate((8, 8, 4)):
        insert_worker(engine, f"worker-7c9f-{n}:{41 + n}:a81c9e", topics=topics, limits=limits, slots=slots)
    with engine.begin() as connection:
        connection.execute(insert(PAUSE).values(topic="ledger.post", paused_at=func.now() - timedelta(minutes=4)))
    insert_jobs(engine, "pending", topic="email.sned", count=3)
    update_job(engine, DEAD_JOB_ID, errors=[failed_attempt(n) for n in (1, 2, 4, 5)])
    update_job(
        engine,
        RUNNING_JOB_ID,
        progress={"done": 1280, "total": 2000, "message": "Resizing to 512 px"},
        concurrency_key="account-17",
        expires_at=func.now() + timedelta(hours=1),
        meta={"headers": {"tenant": "acme", "request_id": "7f3a91"}},
    )
    insert_steps(engine, RUNNING_JOB_ID, {"download": {"path": "uploads/cat.png", "bytes": 482113}, "scan": "clean"})
    done = insert_jobs(engine, "done", topic="thumbnail.make", count=4)
    insert_child(engine, RUNNING_JOB_ID, done, topic="search.index", id=f"'{BLOCKED_JOB_ID}'")
    insert_child(engine, BLOCKED_JOB_ID, topic="email.send")
