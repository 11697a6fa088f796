"""Helpers for the tests of the claim, settle and lease statements."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any

from sqlalchemy import Engine, select, text

from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.states import Event
from sqlalchemy_brooq.worker.store import JobStore

MakeStore = Callable[[str], JobStore]
DONE = Outcome(Event.DONE)
HOUR = timedelta(hours=1)
LEASE_COLUMNS = {"locked_by", "locked_until"}


def state(engine: Engine, job_id: Any) -> str:
    with engine.connect() as connection:
        return str(connection.scalar(select(JOB.c.state).where(JOB.c.id == job_id)))


def expire_all_leases(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET locked_until = now() - interval '1 s' WHERE state = 'processing'"))


def run(engine: Engine, sql: str, **parameters: Any) -> None:
    with engine.begin() as connection:
        connection.execute(text(sql), parameters)


def changed_columns(before: Mapping[str, Any], after: Mapping[str, Any]) -> set[str]:
    return {name for name in before if before[name] != after[name]}
