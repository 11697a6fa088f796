"""Runs one job on a real worker until it has finished."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.handlers import register
from tests.support.queues import MakeQueue, add_jobs
from tests.support.waiting import eventually, job_row


def run_to_end(
    engine: Engine,
    make_queue: MakeQueue,
    kind: str,
    body: Any,
    *,
    options: dict[str, Any] | None = None,
    **settings: Any,
) -> dict[str, Any]:
    """Run one job whose handler is *body*, and return its row once it has finished."""
    (job_id,) = add_jobs(engine, brooq.Job("t", {"n": 1}))
    queue = make_queue(engine, **settings)
    register(queue, "t", kind, body, **(options or {}))
    queue.start()
    eventually(
        lambda: job_row(engine, job_id)["state"] in ("done", "dead", "canceled"),
        message=f"{kind} {job_row(engine, job_id)}",
    )
    queue.stop()
    return dict(job_row(engine, job_id))
