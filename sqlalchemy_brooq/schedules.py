"""The `Schedule` model, and the declarations of schedules in code.

Every tick up to a row's ``fired_until`` has been handled; ``next_at`` only says when to look again. The ``planned_*``
columns are a copy of the timing (such as ``cron``) from which both were computed. If an edit makes the timing differ
from that copy, the row becomes due, and a worker restarts the schedule from the present. This needs no trigger, and
covers bulk updates and plain SQL.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import Any, Final, cast
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy import Column, Connection, event, func, text
from sqlalchemy.dialects.postgresql import ARRAY, JSONB
from sqlalchemy.orm import Mapped, Mapper, Session, mapped_column, validates
from sqlalchemy.orm.attributes import instance_state, set_committed_value

from sqlalchemy_brooq import models
from sqlalchemy_brooq.config.fields import BOOLEAN
from sqlalchemy_brooq.config.options import OPTIONS, SCHEDULE_OPTIONS, Missed, Overlap, find_ignored_timing
from sqlalchemy_brooq.errors import InvalidJob
from sqlalchemy_brooq.models import Base, MergedIfChanged
from sqlalchemy_brooq.models.topics import HasTopic, TopicLike
from sqlalchemy_brooq.payload import EMPTY, encode_payload
from sqlalchemy_brooq.states import MAX_NAME_LENGTH
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import DurationLike
from sqlalchemy_brooq.util.log import LogEvent, log

DECLARATION_TTL: Final = timedelta(seconds=30)
"""How long a schedule counts as declared after a worker last renewed its declaration."""
TIMING: Final = ("cron", "every", "timezone", "paused")
"""The columns that decide when a schedule fires. Each has a copy named ``planned_<column>``."""
ARGUMENTS: Final = ("name", "topic", "payload", "priority", "paused", "headers", "on_failure", *SCHEDULE_OPTIONS)

_TIMESTAMP: Final = sa.DateTime(timezone=True)
_PRESENT: Final = func.statement_timestamp()  # in a long transaction, now() is in the past

ScheduleDeclaration = Mapping[str, Any]
"""The column values of a schedule that is declared in code, with JSON as text, and their ``fingerprint``."""


class _MergedIfGiven(MergedIfChanged):
    """A column that operators write. ``session.merge()`` of a new object does not reset it to its default."""

    inherit_cache = True

    def merge(
        self, session: Session, source: Any, source_dict: Any, dest: Any, dest_dict: Any, load: bool, *args: Any
    ) -> None:
        if source.key or not dest.key or source.attrs[self.key].history.added:
            super().merge(session, source, source_dict, dest, dest_dict, load, *args)


class Schedule(Base):
    """A schedule, which enqueues one job at each tick: a row of the table ``brooq_schedule``.

    Store it with ``session.add()``, and query, edit or delete it like any other model; or declare it in code with
    `Queue.schedule`. Creating, editing or resuming a schedule never fires a past tick.

    Args:
        name: The primary key: 1 to 255 printable characters.
        topic: The topic of the jobs, or a task. The job defaults of a task or of ``task.using()`` are copied when the
            schedule is created, with the keys for *payload*. The arguments below override them.
        payload: The payload of the jobs; ``{}`` by default. For a task, its arguments by name.
        cron: A cron expression with five fields, or six with the seconds first.
        every: Instead of *cron*, an interval of at least one second, aligned to the Unix epoch.
        timezone: The IANA time zone of *cron*.
        priority: The priority of the jobs, from -2 to 2. By default that of the task, or 0.
        missed: After downtime, ``"latest"`` fires the newest missed tick, and ``"all"`` fires each.
        catch_up: Missed ticks older than this duration are dropped.
        overlap: ``"allow"``, or ``"skip"`` to drop a tick while the previous job is unfinished.
        paused: Whether ticks are dropped. By default, a new schedule is active and a merged one keeps its state.
        headers: The headers of the jobs.
        on_failure: The task or topic that runs for each job that becomes ``dead`` or ``canceled``; see `Job`.

    Raises:
        TypeError: *payload* lacks an argument of the task, or has an unknown one.
        InvalidJob: An argument or an assigned value is invalid, or would have no effect: a *timezone* with *every*, or
            ``missed="all"`` with ``overlap="skip"``. The task has a default that would drop ticks, such as an
            ``idempotency_key``. At flush: an edit leaves such a pair, or both or neither of *cron* and *every*, or
            changes more than *paused* of a schedule that is declared in code.
    """

    __tablename__ = "brooq_schedule"
    __table_args__ = (sa.PrimaryKeyConstraint("name", name="brooq_schedule_pkey"),)

    name: Mapped[str]
    topic: Mapped[str]
    payload: Mapped[Any] = mapped_column(JSONB, nullable=False, server_default=text("'{}'::jsonb"))
    cron: Mapped[str | None]
    every: Mapped[timedelta | None]
    timezone: Mapped[str] = mapped_column(server_default=text("'UTC'::text"))
    priority: Mapped[int] = mapped_column(sa.SmallInteger, server_default=text("0"))
    missed: Mapped[Missed] = mapped_column(sa.Text, server_default=text("'latest'::text"))
    catch_up: Mapped[timedelta] = mapped_column(server_default=text("'1 day'::interval"))
    overlap: Mapped[Overlap] = mapped_column(sa.Text, server_default=text("'allow'::text"))
    paused: Mapped[bool] = _MergedIfGiven(Column(sa.Boolean, nullable=False, server_default=text("false")))
    headers: Mapped[dict[str, str] | None] = mapped_column(JSONB(none_as_null=True))
    on_failure: Mapped[str | None]

    next_at: Mapped[datetime] = MergedIfChanged(Column(_TIMESTAMP, nullable=False, server_default=_PRESENT))
    """The next tick. Workers compute it within a second of each change."""
    last_job_id: Mapped[UUID | None] = MergedIfChanged(Column(sa.Uuid))
    """The id of the latest job."""
    last_error: Mapped[str | None] = MergedIfChanged(Column(sa.Text))
    """Why the schedule cannot fire, or ``None``."""
    declared_at: Mapped[datetime | None] = MergedIfChanged(Column(_TIMESTAMP))
    """When a worker last had this schedule in its code; ``None`` for a stored schedule."""

    _task = cast("HasTopic | None", None)  # the task that was given as the topic; a loaded row has only its name

    def __init__(
        self,
        name: str,
        topic: TopicLike,
        payload: Any = EMPTY,
        *,
        cron: str | None = None,
        every: timedelta | str | None = None,
        timezone: str = "UTC",
        priority: int | None = None,
        missed: Missed = "latest",
        catch_up: DurationLike = "1d",
        overlap: Overlap = "allow",
        paused: bool | None = None,
        headers: Mapping[str, str] | None = None,
        on_failure: TopicLike | None = None,
    ) -> None:
        require_one_timing(cron, every)
        options = {}
        if isinstance(topic, HasTopic):
            options = topic._tick_keywords(validate_payload(topic, payload), on_failure)  # noqa: SLF001
        task_priority = options.pop("priority", 0)
        task_headers = options.pop("headers", None)
        task_hook = options.pop("on_failure", None)
        super().__init__(
            name=name,
            topic=topic,
            payload=payload,
            priority=task_priority if priority is None else priority,
            headers=task_headers if headers is None else headers,
            on_failure=task_hook if on_failure is None else on_failure,
            cron=cron,
            every=every,
            timezone=timezone,
            missed=missed,
            catch_up=catch_up,
            overlap=overlap,
        )
        if paused is None:
            set_committed_value(self, "paused", value=False)
        else:
            self.paused = paused
        self._job_options = options
        _reject_ignored_timing(self)

    def __repr__(self) -> str:
        identity = instance_state(self).identity  # reading an expired attribute would send SQL
        return f"<Schedule {identity[0] if identity else self.name}>"

    @validates(*ARGUMENTS)
    def _validate(self, column: str, value: Any) -> Any:
        if column == "topic":
            self._task = value if isinstance(value, HasTopic) else None
        if isinstance(value, sa.ClauseElement):
            return value
        return validate_payload(self._task, value) if column == "payload" else validate_column(column, value)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_task": None}  # the result of task.using() cannot be pickled


SCHEDULE: Final = cast(sa.Table, Schedule.__table__)


def _planned_column(name: str) -> Column[Any]:
    return Column(f"planned_{name}", SCHEDULE.c[name].type, default=lambda run: run.get_current_parameters().get(name))


# These columns are added after the class was mapped, so the ORM neither loads them nor writes stale values back.
_EDITED: Final = " OR ".join(f"{name} IS DISTINCT FROM planned_{name}" for name in TIMING)
_DUE_AT: Final = (
    f"CASE WHEN {_EDITED} THEN fired_until WHEN NOT paused THEN next_at ELSE NULL::timestamp with time zone END"
)
# Any UPDATE of a paused row, including the one that resumes it, moves fired_until to the present: it sees the old value
# of paused. So the ticks during a pause are skipped even if no worker has noticed the pause.
# It has a subquery because Citus rejects the current time in a CASE.
_SKIP_PAUSE: Final = func.greatest(
    sa.column("fired_until"), sa.select(_PRESENT).where(SCHEDULE.c.paused).correlate(SCHEDULE).scalar_subquery()
)
for _column in (
    Column("declarations", ARRAY(sa.Text)),
    Column("job_options", JSONB),
    Column("fired_until", _TIMESTAMP, nullable=False, server_default=_PRESENT, onupdate=_SKIP_PAUSE),
    *map(_planned_column, TIMING),
    Column("due_at", _TIMESTAMP, sa.Computed(_DUE_AT, persisted=True)),
    Column("earlier_job_ids", ARRAY(sa.Uuid)),  # jobs that were unfinished when the schedule was run by hand
):
    SCHEDULE.append_column(_column)
sa.Index("brooq_schedule_due", SCHEDULE.c.due_at)
# job_options has the keywords of Job that have no column here. It is mapped, so session.add() and merge() write it.
sa.inspect(Schedule).add_property("_job_options", SCHEDULE.c.job_options)

MARK_PLANNED: Final = {f"planned_{name}": SCHEDULE.c[name] for name in TIMING}
"""The SET clause that copies a row's timing to its ``planned_*`` columns, so that it no longer counts as edited."""
IS_DECLARED: Final = SCHEDULE.c.declared_at > func.now() - DECLARATION_TTL
"""SQL for whether a live worker has this schedule in its code. It is NULL for a schedule that was never declared."""
HAS_DUE_TICK: Final = sa.and_(
    SCHEDULE.c.next_at > SCHEDULE.c.fired_until, SCHEDULE.c.next_at <= _PRESENT, ~SCHEDULE.c.planned_paused
)
"""SQL for whether a tick that a worker has planned is due. Restarting the schedule drops that tick."""
EDIT_REASON: Final = "its timing was changed, or it was paused, before a worker fired them"


def log_dropped_ticks(level: int, name: str, topic: str, reason: str) -> None:
    """Log that ticks of the schedule *name* get no job."""
    extra = {"brooq_event": LogEvent.TICKS_DROPPED.value, "topic": topic}
    log.log(level, "schedule %r dropped ticks: %s", name, reason, extra=extra)


def restart(connection: Connection, name: str) -> None:
    """Make a schedule count its ticks from the present, after its timing was changed."""
    if topic := connection.scalar(sa.select(SCHEDULE.c.topic).where(SCHEDULE.c.name == name, HAS_DUE_TICK)):
        log_dropped_ticks(logging.INFO, name, topic, EDIT_REASON)
    values = {"fired_until": func.greatest(SCHEDULE.c.fired_until, _PRESENT), "next_at": _PRESENT, **MARK_PLANNED}
    connection.execute(sa.update(SCHEDULE).filter_by(name=name).values(values))


def to_declaration(schedule: Schedule) -> ScheduleDeclaration:
    """Return the column values of a *schedule* that is declared in code, with a fingerprint that changes with them."""
    values = {column: getattr(schedule, column) for column in ARGUMENTS} | {"job_options": schedule._job_options or {}}  # noqa: SLF001
    fingerprint = hashlib.sha256(json.dumps(values, sort_keys=True, default=str).encode()).hexdigest()[:16]
    documents = {column: json.dumps(values[column]) for column in values if isinstance(SCHEDULE.c[column].type, JSONB)}
    return {**values, **documents, "fingerprint": fingerprint}


def validate_column(column: str, value: Any) -> Any:
    """Return the value to store for an argument of `Schedule`, or raise `InvalidJob`."""
    try:
        return _VALIDATORS[column](value)
    except InvalidJob:
        raise
    except ValueError as error:
        raise InvalidJob(f"{column}: {error}") from None


def validate_payload(task: HasTopic | None, payload: Any) -> Any:
    """Return the *payload* to store. If the *task* is known, raise what its ``job()`` would for these arguments."""
    return validate_column("payload", payload if task is None else task._tick_payload(payload))  # noqa: SLF001


def require_one_timing(cron: object, every: object) -> None:
    """Raise `InvalidJob` unless exactly one of *cron* and *every* is set."""
    if (cron is None) == (every is None):
        raise InvalidJob(f"a schedule needs either cron or every, got {'neither' if cron is None else 'both'}")


def _reject_ignored_timing(schedule: Schedule) -> None:
    values = {name: getattr(schedule, name) for name in SCHEDULE_OPTIONS}
    known = {name: value for name, value in values.items() if not isinstance(value, sa.ClauseElement)}
    if problems := list(find_ignored_timing(known)):
        raise InvalidJob("; ".join(problems))


def _validate_name(name: str) -> str:
    if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME_LENGTH or not name.isprintable():
        raise InvalidJob(f"name must be 1 to {MAX_NAME_LENGTH} printable characters, got {short_repr(name)}")
    return str.__str__(name)


_VALIDATORS: Final[dict[str, Callable[[Any], Any]]] = {
    "name": _validate_name,
    "topic": models.validate_topic,
    "payload": lambda payload: {} if payload is EMPTY else json.loads(encode_payload(payload)),
    "priority": models.validate_priority,
    "paused": BOOLEAN.check,
    "on_failure": models.validate_on_failure,
    "headers": lambda headers: None if headers is None else models.validate_headers(headers),
    **{name: OPTIONS[name].validate for name in SCHEDULE_OPTIONS},
}


def _changed_columns(schedule: Schedule) -> set[str]:
    return {column for column in ARGUMENTS if instance_state(schedule).attrs[column].history.has_changes()}


@event.listens_for(Schedule, "before_insert", propagate=True)
@event.listens_for(Schedule, "before_update", propagate=True)
def _before_write(_mapper: Mapper[Schedule], connection: Connection, schedule: Schedule) -> None:
    models.use_tables(connection.dialect)
    require_one_timing(schedule.cron, schedule.every)
    if _changed_columns(schedule).intersection(SCHEDULE_OPTIONS):  # a row that breaks this rule can still be paused
        _reject_ignored_timing(schedule)
    if "topic" in _changed_columns(schedule) and not isinstance(schedule.payload, sa.ClauseElement):
        validate_payload(schedule._task, schedule.payload)  # noqa: SLF001 - not earlier: the payload may be assigned next
    if schedule.declared_at and _changed_columns(schedule) - {"paused"}:
        raise InvalidJob(f"schedule {schedule.name!r} is declared in code: change it there, or only set paused")


@event.listens_for(Schedule, "after_update", propagate=True)
def _after_update(_mapper: Mapper[Schedule], connection: Connection, schedule: Schedule) -> None:
    # Restart the schedule now. A worker would restart it only when it notices the edit, and drop the ticks in between.
    if schedule.last_error or _changed_columns(schedule).intersection(TIMING):
        restart(connection, schedule.name)


@event.listens_for(Schedule, "before_delete", propagate=True)
def _before_delete(_mapper: Mapper[Schedule], connection: Connection, schedule: Schedule) -> None:
    if schedule.declared_at and connection.scalar(sa.select(IS_DECLARED).where(SCHEDULE.c.name == schedule.name)):
        raise InvalidJob(f"schedule {schedule.name!r} is declared in code: remove it there first, or pause it")
