"""Shorthands for the queries and bulk actions of `sqlalchemy_brooq.admin`."""

from __future__ import annotations

from datetime import timedelta
from typing import Any
from uuid import UUID

from sqlalchemy import URL, Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import jobs
from sqlalchemy_brooq.admin.bulk import BulkResult, IdList, cancel_jobs, replay_jobs
from sqlalchemy_brooq.admin.details import JobDetails, get_details
from sqlalchemy_brooq.admin.jobs import JobQuery, JobView
from sqlalchemy_brooq.admin.redact import Redactor
from tests.support.commands import invoke_json
from tests.support.queues import transactions_on

TIMEOUT = timedelta(seconds=30)


def list_jobs(engine: Engine, query: JobQuery, limit: int = 1_000_000, **options: Any) -> list[JobView]:
    return list(jobs.iter_jobs(transactions_on(engine), query, limit=limit, timeout=TIMEOUT, **options))


def get_job(engine: Engine, job_id: UUID, **options: Any) -> JobDetails:
    return get_details(transactions_on(engine), job_id, Redactor(), timeout=TIMEOUT, **options)


def get_page(engine: Engine, query: JobQuery, limit: int = 1_000, **options: Any) -> jobs.JobPage:
    return jobs.get_page(transactions_on(engine), query, limit=limit, timeout=TIMEOUT, **options)


def cancel(engine: Engine, ids: list[UUID], **options: Any) -> BulkResult:
    counts = BulkResult()
    cancel_jobs(transactions_on(engine), IdList(sorted(ids)), counts=counts, **options)
    assert counts.total == len(ids)
    return counts


def replay(engine: Engine, ids: list[UUID], **options: Any) -> BulkResult:
    counts = BulkResult()
    replay_jobs(transactions_on(engine), IdList(sorted(ids)), counts=counts, **options)
    assert counts.total == len(ids)
    return counts


def set_limits(engine: Engine, topic: Any = "t", **arguments: Any) -> bool:
    with Session(engine) as session, session.begin():
        return brooq.set_limits(session, topic, **arguments)


def ready_ids(url: URL) -> set[UUID]:
    return {UUID(job["id"]) for job in invoke_json(url, "jobs") if job["is_ready"]}
