"""Statements for the list of workers. It is for display only: claims and leases never read it.

The column ``hung`` has a list of attempts for each topic, such as ``{"email": [{"job_id": ..., "claimed_at": ...}]}``.
``claimed_at`` is a Unix time. It tells a hung attempt from a retry of the same job on the same worker. A handler is
listed as soon as it is overdue. The entries have ``"spare": true`` while the worker runs a job in its spare slot.

The column ``limits`` has the limits of each topic. While a worker has a `Fault`, it also has the key `FAULTS`, with the
topics that each fault keeps the worker from claiming: ``{"(faults)": {"eventloop": ["fetch"]}}``. No topic can have
that name.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import timedelta
from typing import Any, Final

from sqlalchemy import Text, and_, case, delete, exists, func, literal_column, or_, select, true
from sqlalchemy.dialects.postgresql import JSONB, insert
from sqlalchemy.sql.expression import ColumnElement, Executable

from sqlalchemy_brooq.db.sql.common import NOW, AnySelect, json_object, leased
from sqlalchemy_brooq.models import JOB, WORKERS

STOPPING: Final[Mapping[str, Any]] = {"topics": [], "limits": {}, "slots": 0}
"""The column values that mark a worker as stopping: it claims no more jobs, but may still be running some."""

FAULTS: Final = "(faults)"

_FAULTS_KEY: Final = literal_column(f"'{FAULTS}'::text", Text())
_LIMITS: Final = WORKERS.c.limits.op("-", return_type=JSONB)(_FAULTS_KEY).label("limits")
_IS_PRESENT: Final = WORKERS.c.expires_at > func.now()
_IS_LIVE: Final = and_(_IS_PRESENT, WORKERS.c.slots > 0)
_HUNG_SLOTS: Final = func.jsonb_array_length(func.jsonb_path_query_array(WORKERS.c.hung, literal_column("'$.*[*]'")))


def register(worker: Mapping[str, Any], ttl: timedelta, exited: Collection[str] = ()) -> Executable:
    """Insert or renew the row of *worker*, given as column values, to expire after *ttl*.

    It also deletes the expired rows that killed workers have left behind, and those of the *exited* workers.
    """
    is_gone = or_(~_IS_PRESENT, WORKERS.c.name.in_(exited))
    others = select(WORKERS.c.name).where(is_gone, WORKERS.c.name != worker["name"])
    purge = delete(WORKERS).where(WORKERS.c.name.in_(others.with_for_update(skip_locked=True))).cte("purge")
    statement = insert(WORKERS).values(**worker, expires_at=func.now() + ttl).add_cte(purge)
    renewed = {name: statement.excluded[name] for name in ("seen_at", "expires_at", "hung", *STOPPING)}
    return statement.on_conflict_do_update(index_elements=[WORKERS.c.name], set_=renewed)


def unregister(name: str) -> Executable:
    """Remove a worker from the list."""
    return delete(WORKERS).where(WORKERS.c.name == name)


def present() -> AnySelect:
    """Select the live and stopping workers by name. ``busy`` includes the hung handlers, which may have no lease."""
    working = select(JOB.c.locked_by, func.count().label("jobs")).where(leased(), ~handler_hung())
    leases = working.group_by(JOB.c.locked_by).subquery()
    # The leases beyond the slots are prefetched jobs.
    spare = case((func.jsonb_path_exists(WORKERS.c.hung, literal_column("'$.*[*].spare'")), 1), else_=0)
    busy = func.least(func.coalesce(leases.c.jobs, 0) + _HUNG_SLOTS, func.nullif(WORKERS.c.slots, 0) + spare)
    faults = func.coalesce(func.jsonb_extract_path(WORKERS.c.limits, _FAULTS_KEY), json_object(), type_=JSONB)
    columns = WORKERS.c["name", "host", "version", "topics", "slots", "hung", "started_at", "seen_at"]
    workers = select(*columns, _LIMITS, faults.label("faults"), busy.label("busy"))
    workers = workers.add_columns((~_IS_LIVE).label("is_stopping"), NOW.label("as_of"))
    workers = workers.outerjoin_from(WORKERS, leases, leases.c.locked_by == WORKERS.c.name)
    return workers.where(_IS_PRESENT).order_by(WORKERS.c.name)


def live(topic: str) -> AnySelect:
    """Select those of the `present` workers that serve *topic*."""
    return present().where(_IS_LIVE, WORKERS.c.topics.contains([topic]))


def hung_by_topic() -> AnySelect:
    """Count the hung handlers: (topic, hung)."""
    entry = func.jsonb_each(WORKERS.c.hung).table_valued("key", "value").lateral()
    counts = select(entry.c.key.label("topic"), func.sum(func.jsonb_array_length(entry.c.value)).label("hung"))
    return counts.join_from(WORKERS, entry, true()).where(_IS_PRESENT).group_by(entry.c.key)


def topics_with_all_slots_hung() -> AnySelect:
    """Select the topics whose live workers have a hung handler, of any topic, in every slot."""
    topic, is_full = served_topics().add_columns((WORKERS.c.slots <= _HUNG_SLOTS).label("is_full")).subquery().c
    return select(topic).group_by(topic).having(func.bool_and(is_full))


def handler_hung() -> ColumnElement[bool]:
    """Match the jobs whose latest attempt is hung. A job may have been canceled or failed meanwhile."""
    attempt = json_object(job_id=JOB.c.id, claimed_at=func.extract("epoch", JOB.c.claimed_at))
    is_listed = WORKERS.c.hung.contains(func.jsonb_build_object(JOB.c.topic, func.jsonb_build_array(attempt)))
    is_its_worker = JOB.c.locked_by.is_(None) | (WORKERS.c.name == JOB.c.locked_by)
    return exists().where(is_its_worker, _IS_PRESENT, is_listed).correlate(JOB)


def declared_limits() -> AnySelect:
    """Select (name, topics, limits) of the live workers, newest first."""
    return select(*WORKERS.c["name", "topics"], _LIMITS).where(_IS_LIVE).order_by(WORKERS.c.started_at.desc())


def worker_gone() -> ColumnElement[bool]:
    """Match the running jobs whose worker has no current row in ``brooq_worker``.

    The worker has probably died, but it may also be alive and unable to write its row.
    """
    return and_(leased(), ~exists().where(WORKERS.c.name == JOB.c.locked_by, _IS_PRESENT).correlate(JOB))


def served_topics() -> AnySelect:
    """Select the topics that have a live worker."""
    return select(func.jsonb_array_elements_text(WORKERS.c.topics)).where(_IS_LIVE)


def limit_members() -> AnySelect:
    """Select (name, member) for each member of a `Limit`, once for each live worker that declares it."""
    entry = func.jsonb_each(WORKERS.c.limits).table_valued("key", "value").lateral()
    member = func.jsonb_array_elements_text(func.jsonb_extract_path(entry.c.value, literal_column("'topics'")))
    return select(entry.c.key.label("name"), member.label("member")).join_from(WORKERS, entry, true()).where(_IS_LIVE)
