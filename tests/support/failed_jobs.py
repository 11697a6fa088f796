"""Helpers for tests of failure hooks and replays."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row


def add_failed(engine: Engine, count: int = 1, /, **columns: str) -> list[UUID]:
    return insert_jobs(engine, "dead", count=count, on_failure="'hook'", **columns)


def hook_of(engine: Engine, job_id: UUID) -> Any:
    return job_row(engine, job_id)["hook_id"]


def replay(engine: Engine, job_id: UUID) -> UUID:
    with engine.begin() as connection:
        return brooq.replay(connection, job_id).id
