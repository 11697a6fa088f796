"""Statements for the list of workers. It is for display only: claims and leases never read it."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final

from sqlalchemy import and_, delete, exists, func, select
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.sql.expression import ColumnElement, Executable

from sqlalchemy_brooq.db.sql.common import NOW, AnySelect, leased
from sqlalchemy_brooq.models import JOB, WORKERS

STOPPING: Final[Mapping[str, Any]] = {"topics": [], "limits": {}, "slots": 0}
"""The column values that mark a worker as stopping: it claims no more jobs, but may still be running some."""

_IS_PRESENT: Final = WORKERS.c.expires_at > func.now()
_IS_LIVE: Final = and_(_IS_PRESENT, WORKERS.c.slots > 0)


def register(worker: Mapping[str, Any], ttl: timedelta) -> Executable:
    """Insert or renew the row of *worker*, given as column values, to expire after *ttl*.

    It also deletes the expired rows that killed workers have left behind.
    """
    others = select(WORKERS.c.name).where(~_IS_PRESENT, WORKERS.c.name != worker["name"])
    purge = delete(WORKERS).where(WORKERS.c.name.in_(others.with_for_update(skip_locked=True))).cte("purge")
    statement = insert(WORKERS).values(**worker, expires_at=func.now() + ttl).add_cte(purge)
    renewed = {name: statement.excluded[name] for name in ("seen_at", "expires_at", *STOPPING)}
    return statement.on_conflict_do_update(index_elements=[WORKERS.c.name], set_=renewed)


def unregister(name: str) -> Executable:
    """Remove a worker from the list."""
    return delete(WORKERS).where(WORKERS.c.name == name)


def live(topic: str | None = None) -> AnySelect:
    """Select the live workers by name, with their number of ``busy`` slots; if given, only those that serve *topic*."""
    leases = select(JOB.c.locked_by, func.count().label("jobs")).where(leased()).group_by(JOB.c.locked_by).subquery()
    busy = func.least(func.coalesce(leases.c.jobs, 0), WORKERS.c.slots)  # the other leases are prefetched jobs
    columns = WORKERS.c["name", "host", "version", "topics", "limits", "slots", "started_at", "seen_at"]
    workers = select(*columns, busy.label("busy"), NOW.label("as_of")).where(_IS_LIVE)
    workers = workers.outerjoin_from(WORKERS, leases, leases.c.locked_by == WORKERS.c.name).order_by(WORKERS.c.name)
    return workers if topic is None else workers.where(WORKERS.c.topics.contains([topic]))


def declared_limits() -> AnySelect:
    """Select (topics, limits) of the live workers, newest first."""
    return select(WORKERS.c.topics, WORKERS.c.limits).where(_IS_LIVE).order_by(WORKERS.c.started_at.desc())


def worker_gone() -> ColumnElement[bool]:
    """Match the running jobs whose worker has no current row in ``brooq_worker``.

    The worker has probably died, but it may also be alive and unable to write its row.
    """
    return and_(leased(), ~exists().where(WORKERS.c.name == JOB.c.locked_by, _IS_PRESENT).correlate(JOB))


def served_topics() -> AnySelect:
    """Select the topics that have a live worker."""
    return select(func.jsonb_array_elements_text(WORKERS.c.topics)).where(_IS_LIVE)
