"""Helpers for tests of dependencies between jobs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from uuid import UUID

from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, text

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.worker.execution.events import EventReporter
from sqlalchemy_brooq.worker.service import ServiceConnection
from sqlalchemy_brooq.worker.services.resolver import Resolver
from tests.support.queues import fast_config


def chain(length: int, topic: str = "t") -> list[Job]:
    """Return jobs that each depend on the one before. The payload has their position as ``n``."""
    jobs: list[Job] = []
    for n in range(length):
        jobs.append(Job(topic, {"n": n}, depends_on=jobs[-1:]))
    return jobs


def edges(engine: Engine) -> set[tuple[UUID, UUID, bool]]:
    """Return the committed (child, parent, required)."""
    with engine.connect() as connection:
        return {(row[0], row[1], row[2]) for row in connection.execute(text("SELECT * FROM brooq_dependency"))}


def end(engine: Engine, state: str, *ids: UUID) -> None:
    """End jobs with plain SQL."""
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET state = :state WHERE id = ANY(:ids)"), {"state": state, "ids": [*ids]})


def statuses(engine: Engine, *ids: UUID) -> list[str]:
    """Return the states of jobs, with ``ready`` or ``blocked`` instead of ``pending``."""
    status = "CASE WHEN state <> 'pending' THEN state WHEN available_at <= now() THEN 'ready' ELSE 'blocked' END"
    with engine.connect() as connection:
        found = {row[0]: row[1] for row in connection.execute(text(f"SELECT id, {status} FROM job"))}
    return [found.get(job_id, "deleted") for job_id in ids]


@contextmanager
def open_resolver(engine: Engine) -> Iterator[Resolver]:
    """Yield a resolver without a thread."""
    with closing(PrivateConnection(engine)) as connection:
        reporter = EventReporter(Metrics(CollectorRegistry()))
        yield Resolver(ServiceConnection(connection, 10.0), fast_config(), reporter, lambda: None)


def resolve(engine: Engine, passes: int = 1) -> None:
    """Run the resolver. A cancellation takes one pass per generation."""
    with open_resolver(engine) as resolver:
        for _ in range(passes):
            resolver.run_once()
