"""Helpers for tests of messages."""

from __future__ import annotations

from datetime import timedelta
from typing import Any
from uuid import UUID

from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import drain

HOUR = timedelta(hours=1)


def outcomes(session: Session, queue: brooq.Queue) -> list[str]:
    return [record.outcome for record in drain(session, queue)]


def add(session: Session, *args: Any, **options: Any) -> Job:
    session.add(job := Job(*args, **options))
    return job


def send(engine: Engine, job_id: UUID, value: Any = None) -> bool:
    with Session(engine) as session, session.begin():
        return brooq.send(session, job_id, "m", value)
