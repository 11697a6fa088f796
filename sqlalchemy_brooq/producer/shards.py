"""Refuse a job that would take another job to the wrong shard or schema. Nothing here sends SQL.

A new parent is stored with its child, a failure hook with the failed job, and a tick with its schedule. If the
application has chosen another database for one of these, its task would change the wrong data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NoReturn

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Mapper, Session
from sqlalchemy.orm.attributes import instance_state

from sqlalchemy_brooq.db.engines import Database, sync_engine
from sqlalchemy_brooq.errors import InvalidJob
from sqlalchemy_brooq.models import BIND_ARGUMENTS, JOB, MAPPER, Job, parents_of, without_enqueue_hooks
from sqlalchemy_brooq.producer.graph import new_ancestors
from sqlalchemy_brooq.schedules import Schedule
from sqlalchemy_brooq.util.compat import INSTANCE_STATE, shard_router

_LOCATION: Final = "brooq_location"
"""The key in the ``info`` of a job's ORM state that says where the job was last enqueued."""
_TICK_COLUMNS: Final = ("topic", "payload", "priority", "headers", "on_failure")
_CHOOSER_ERRORS: Final = (AttributeError, LookupError, TypeError)
"""What a shard chooser raises for a job that it does not know. It need not know those that no session enqueues."""


def get_bind(session: Session, job: Job) -> Engine | Connection:
    """Return the bind that *session* chooses for *job*, without connecting."""
    return session.get_bind(MAPPER, instance=job) if shard_router(session) else session.get_bind(**BIND_ARGUMENTS)


def check_jobs(session: Session, jobs: Collection[Job]) -> None:
    """Raise `InvalidJob` if *session* chooses different shards for a new job and its parent or failure hook."""
    if shard_router(session) is None:
        return
    for job in [*jobs, *new_ancestors(jobs)]:
        engine = get_bind(session, job).engine
        for parent in parents_of(job):
            if isinstance(parent, Job) and _can_route(parent) and get_bind(session, parent).engine is not engine:
                _reject_parent(parent)
        _check_hook(session, vars(job), engine)


def check_own_shard(database: Database, job: Job) -> None:
    """Raise `InvalidJob` unless *job*, which is enqueued without a session, belongs to the shard of *database*."""
    if not isinstance(job, Job) or (session := database.sharded_session()) is None:
        return
    with suppress(*_CHOOSER_ERRORS):
        if _location(get_bind(session, job)) != _location(sync_engine(database.engine)):
            raise InvalidJob(
                f"the job of topic {job.topic} belongs to another shard than the queue's engine; enqueue it in a"
                " sharded session, such as that of queue.begin(), or with the queue of its shard"
            )
        check_jobs(session, [job])


def record_location(connection: Connection, jobs: Iterable[Job]) -> None:
    """Note for `check_ancestors` that *jobs* were enqueued on *connection*."""
    location = _location(connection)
    for job in jobs:
        instance_state(job).info[_LOCATION] = location


def check_ancestors(connection: Connection, ancestors: Iterable[Job]) -> None:
    """Raise `InvalidJob` if one of the *ancestors* to insert on *connection* was added or enqueued somewhere else."""
    location = _location(connection)
    for job in ancestors:
        state = instance_state(job)
        if state.session is not None:
            bind = get_bind(state.session, job)
            if bind.engine is not connection.engine and _location(bind) != location:
                _reject_parent(job)
        elif job.created is not None and state.info.get(_LOCATION, location) != location:
            _reject_parent(job)


def _location(bind: Engine | Connection) -> tuple[object, ...]:
    """Return the server, database and schema of *bind*, as far as its URL and its options show them."""
    url, schemas = bind.engine.url, bind.get_execution_options().get("schema_translate_map") or {}
    return url.host, url.port, url.database, *map(url.query.get, ("host", "port", "options")), schemas.get(JOB.schema)


def _can_route(job: Job) -> bool:
    """Return False for a job that a session without shards has loaded. The insert looks for its row instead."""
    state = instance_state(job)
    return state.key is None or state.identity_token is not None


def _reject_parent(parent: Job) -> NoReturn:
    raise InvalidJob(
        f"the parent {parent!r} belongs to another shard or schema than its child; keep a workflow in one database,"
        " or let the parent's task enqueue the child"
    )


def _check_hook(session: Session, values: Mapping[str, Any], engine: Engine) -> None:
    if (hook := values.get("on_failure")) and _belongs_elsewhere(session, {**values, "topic": hook}, engine):
        raise InvalidJob(
            f"the on_failure task {hook} belongs to another shard than {values['topic']}, but a hook runs where its"
            " job has failed; choose the same shard for both"
        )


def _belongs_elsewhere(session: Session, values: Mapping[str, Any], engine: Engine) -> bool:
    """Return whether *session* would choose another shard than *engine* for a job with the attributes *values*."""
    with without_enqueue_hooks():
        job = Job(values["topic"])
    vars(job).update((name, value) for name, value in values.items() if name != INSTANCE_STATE)
    try:
        return get_bind(session, job).engine is not engine
    except _CHOOSER_ERRORS:
        return False


@event.listens_for(Schedule, "before_insert", propagate=True)
@event.listens_for(Schedule, "before_update", propagate=True)
def _check_schedule(_mapper: Mapper[Schedule], connection: Connection, schedule: Schedule) -> None:
    state = instance_state(schedule)
    if state.session is None or shard_router(state.session) is None:
        return
    if not any(state.attrs[name].history.has_changes() for name in _TICK_COLUMNS):
        return  # a schedule that is declared on every shard can still be paused
    tick = {name: getattr(schedule, name) for name in _TICK_COLUMNS}
    tick.update(schedule._job_options or {}, meta={"headers": tick.pop("headers")})  # noqa: SLF001
    if _belongs_elsewhere(state.session, tick, connection.engine):
        raise InvalidJob(
            f"the jobs of schedule {schedule.name!r} belong to another shard than the schedule, but run where it is"
            " stored; choose the same shard for both"
        )
    _check_hook(state.session, tick, connection.engine)
