"""The table ``job`` as a declarative model: columns, CHECK constraints and partial indexes.

The model validates what producers set, and does nothing else. The migrations create the same table; a test compares the
two.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import MAXYEAR, MINYEAR, UTC, datetime, timedelta
from types import MappingProxyType
from typing import Any, ClassVar, Final, cast
from uuid import UUID

from sqlalchemy import (
    DDL,
    CheckConstraint,
    ClauseElement,
    DateTime,
    Index,
    Integer,
    Interval,
    MetaData,
    SmallInteger,
    Table,
    Text,
    Uuid,
    event,
    func,
    inspect,
    literal,
    text,
    update,
)
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Mapper,
    mapped_column,
)
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.base import NO_VALUE
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.functions import FunctionElement

from sqlalchemy_brooq import payload as payloads
from sqlalchemy_brooq.errors import InvalidJob, ProtectedColumn
from sqlalchemy_brooq.states import CLAIMABLE, MAX_NAME_LENGTH, PRIORITIES, TERMINAL, JobState
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import parse_duration
from sqlalchemy_brooq.util.uuid7 import new_id

# Prevents that ORM code changes the columns of a job that only the engine may write.
#
# The model derives from `Protected`, and calls `guard` once it is mapped.


_CALL_OFF: Final = "call cancel(session, job_id) to call a job off, replay(session, job_id) to run a finished one again"
_ENGINE: Final = f"the engine alone writes it, when it claims a job and when it settles one; {_CALL_OFF}"

#: column -> what to do instead of assigning it.
ENGINE_COLUMNS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "state": _CALL_OFF,
        "attempts": _ENGINE,
        "requeues": _ENGINE,
        "claimed_at": _ENGINE,
        "locked_by": _ENGINE,
        "locked_until": _ENGINE,
        "last_error": _ENGINE,
        "result": f"{_ENGINE}; a handler's return value gets there with keep_result=True",
    }
)
_OTHERS: Final = frozenset(
    {"id", "topic", "priority", "payload", "available_at", "idempotency_key", "meta", "created_at", "updated_at"}
)
"""The columns that may be assigned."""


class Protected:
    """Base class of a model whose engine columns can't be assigned once an object represents a row.

    They can be assigned as long as there is no row. Loading and refreshing an object is not affected.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        if name in ENGINE_COLUMNS:
            _refuse(self, name)
        super().__setattr__(name, value)

    def __delattr__(self, name: str) -> None:
        if name in ENGINE_COLUMNS:
            _refuse(self, name)
        if name in _OTHERS and instance_state(self).key is not None:
            # No flush of SQLAlchemy's can write that: it ends in a KeyError.
            raise InvalidJob(f"job.{name} can't be deleted from a stored job: assign another value")
        super().__delattr__(name)


def _refuse(job: object, name: str) -> None:
    if instance_state(job).key is not None:
        raise ProtectedColumn(f"job.{name} can't be assigned or deleted: {ENGINE_COLUMNS[name]}")


def guard(model: type[Protected], checks: Mapping[str, Callable[[Any], Any]]) -> None:
    """Register the listeners that protect the engine's columns of *model*, and validate the others.

    Args:
        model: The mapped class.
        checks: For each column, a function that returns the value to store, or raises.
    """
    for name in ENGINE_COLUMNS:
        event.listen(getattr(model, name), "set", _keep, retval=True, active_history=True)
    for name, check in checks.items():
        event.listen(getattr(model, name), "set", _checking(name, check), retval=True)


def _keep(job: Protected, value: Any, loaded: Any, _initiator: Any) -> Any:
    """Keep the value of the row, so that ``session.merge()`` with an old copy doesn't restore an old state."""
    return value if instance_state(job).key is None or loaded is NO_VALUE else loaded


def _checking(name: str, check: Callable[[Any], Any]) -> Callable[..., Any]:
    """Return a listener that validates values with *check* when they are assigned to the column *name*."""

    def checked(job: Protected, value: Any, _loaded: Any, _initiator: Any) -> Any:
        stored = instance_state(job).key is not None
        if stored and isinstance(value, ClauseElement):
            return value  # an UPDATE may compute it
        if stored and value is None and name == "available_at":
            raise InvalidJob("available_at can't be None on a stored job: give it a datetime with a time zone")
        return check(value)

    return checked


REVISION: Final = "brooq0001"
"""The migration that creates the table as this model describes it."""
VERSION_MARK: Final = "sqlalchemy-brooq: "
"""The beginning of the table's comment; the revision follows."""

#: Makes a UUID of version 7 for rows inserted with plain SQL. Written as PostgreSQL prints it, so that `alembic check`
#: finds no difference.
ID_DEFAULT: Final = (
    "(encode(set_bit(set_bit(OVERLAY(uuid_send(gen_random_uuid()) PLACING"
    ' "substring"(int8send((floor((EXTRACT(epoch FROM clock_timestamp()) * (1000)::numeric)))::bigint), 3)'
    " FROM 1 FOR 6), (52)::bigint, 1), (53)::bigint, 1), 'hex'::text))::uuid"
)
STORAGE_PARAMETERS: Final = {
    "autovacuum_vacuum_scale_factor": "0.02",
    "autovacuum_vacuum_threshold": "100",
    "fillfactor": "70",
}
MAX_DELAY: Final = timedelta(days=36_500)
"""A century. With a longer delay ``available_at`` could be a timestamp that drivers can't read."""
_ALPHABET: Final = frozenset("abcdefghijklmnopqrstuvwxyz0123456789.-_")


class Later(FunctionElement[datetime]):
    """The SQL expression ``now() + delay``: the ``available_at`` of a delayed job until the job is written.

    As an expression it is computed by the database, whatever writes the object, such as ``session.merge()``.
    """

    inherit_cache = True
    type = DateTime(timezone=True)

    def __init__(self, delay: timedelta) -> None:
        super().__init__(literal(delay, Interval()))
        self.delay = delay


@compiles(Later)
def _compile_later(element: Later, compiler: SQLCompiler, **options: Any) -> str:
    return f"now() + {compiler.process(element.clauses, **options)}"


class Base(DeclarativeBase):
    """The declarative base of this library's own table."""

    metadata = MetaData()
    type_annotation_map: ClassVar[dict[Any, Any]] = {str: Text, datetime: DateTime(timezone=True)}


def _states(states: frozenset[JobState]) -> str:
    """Return *states* as SQL literals in the order of their declaration."""
    return ", ".join(f"'{state}'" for state in JobState if state in states)


READY_PREDICATE: Final = f"state IN ({_states(CLAIMABLE)})"
# Every job fulfils the condition on the priority. It keeps the planner from using the index of all topics for a query
# about one topic, which doesn't have the condition: with outdated statistics it would, and read a million other jobs.
LEVEL_PREDICATE: Final = f"{READY_PREDICATE} AND priority >= {PRIORITIES[0]}"
LEASED_PREDICATE: Final = "state = 'processing' AND locked_until IS NOT NULL"
TERMINAL_PREDICATE: Final = f"state IN ({_states(TERMINAL)})"
KEYED_PREDICATE: Final = "idempotency_key IS NOT NULL"


class Job(Protected, Base):
    """A job: a row of the table ``job``.

    Creating the object validates the arguments and copies the payload; it sends no SQL. The job becomes part of a
    session's transaction with ``session.add(job)`` or `enqueue`.

    Args:
        topic: The kind of work, which selects the handler: 1 to 255 characters of ``a-z 0-9 . - _``, beginning with a
            letter or digit.
        payload: Any JSON value; ``None`` is JSON's ``null``. Objects of dataclasses, msgspec Structs and pydantic
            models are written as JSON, also within lists and dicts.
        idempotency_key: No two jobs of a topic can have the same key, as long as their rows exist. ``""`` means none.
        available_at: The job does not run before this time: a ``datetime`` with a time zone.
        delay: The job does not run before this time has passed since the transaction began, by the database's clock: a
            ``timedelta``, or text with a unit such as ``"30s"``.
        priority: From -2 to 2; jobs with a higher priority run first.

    Raises:
        InvalidJob: An argument is not valid, or both *available_at* and *delay* are given.
        PayloadError: PostgreSQL's ``jsonb`` can't store the payload.
    """

    __tablename__ = "job"
    __allow_unmapped__ = True  # for the attributes below the columns
    __table_args__ = (
        CheckConstraint(f"state IN ({_states(frozenset(JobState))})", name="job_state"),
        CheckConstraint(f"priority BETWEEN {PRIORITIES[0]} AND {PRIORITIES[-1]}", name="job_priority"),
        CheckConstraint(
            "state <> 'processing' OR (locked_by IS NOT NULL AND locked_until IS NOT NULL AND claimed_at IS NOT NULL)",
            name="job_lease",
        ),
        {"comment": VERSION_MARK + REVISION},
    )

    # insert_sentinel: a flush can then insert many rows with one statement, and match them to the objects by their ids.
    id: Mapped[UUID] = mapped_column(
        Uuid, primary_key=True, default=new_id, insert_sentinel=True, server_default=text(ID_DEFAULT)
    )
    topic: Mapped[str]
    priority: Mapped[int] = mapped_column(SmallInteger, server_default=text("0"))
    payload: Mapped[Any] = mapped_column(JSONB(none_as_null=False), nullable=False, server_default=text("'{}'::jsonb"))
    state: Mapped[str] = mapped_column(server_default=text("'pending'::text"))
    attempts: Mapped[int] = mapped_column(Integer, server_default=text("0"))
    requeues: Mapped[int] = mapped_column(Integer, server_default=text("0"))
    available_at: Mapped[datetime] = mapped_column(server_default=func.now())
    claimed_at: Mapped[datetime | None]
    locked_by: Mapped[str | None]
    locked_until: Mapped[datetime | None]
    last_error: Mapped[str | None]
    result: Mapped[Any | None] = mapped_column(JSONB(none_as_null=True))
    idempotency_key: Mapped[str | None]
    meta: Mapped[Any | None] = mapped_column(JSONB(none_as_null=True))
    created_at: Mapped[datetime] = mapped_column(server_default=func.now())
    updated_at: Mapped[datetime] = mapped_column(server_default=func.now(), onupdate=func.now())

    created: bool | None = None
    """False if a job with this topic and key existed already, True if not; ``None`` before the job is written."""

    def __init__(
        self,
        topic: str,
        payload: Any = payloads.EMPTY,
        *,
        idempotency_key: str | None = None,
        available_at: datetime | None = None,
        delay: timedelta | str | None = None,
        priority: int = 0,
    ) -> None:
        if available_at is not None and delay is not None:
            raise InvalidJob(
                f"available_at={short_repr(available_at)} and delay={short_repr(delay)} exclude each other: "
                "give one of them"
            )
        values = {
            "id": new_id(),
            "topic": validate_topic(topic),
            "payload": {} if payload is payloads.EMPTY else payloads.copy_payload(payload),
            "priority": checked_priority(priority),
            "idempotency_key": checked_key(idempotency_key),
        }
        if available_at is not None:
            values["available_at"] = checked_moment(available_at)
        if delay is not None:
            values["available_at"] = Later(checked_delay(delay))
        # Not by attribute access: SQLAlchemy has no changes to track before there is a row, and would validate again.
        self.__dict__.update(values)


JOB: Final = cast(Table, Job.__table__)

Index("job_ready", Job.priority.desc(), Job.available_at, Job.id, postgresql_where=text(LEVEL_PREDICATE))
Index(
    "job_ready_topic", Job.topic, Job.priority.desc(), Job.available_at, Job.id, postgresql_where=text(READY_PREDICATE)
)
Index("job_idempotency", Job.topic, Job.idempotency_key, unique=True, postgresql_where=text(KEYED_PREDICATE))
Index("job_leased", Job.locked_until, postgresql_where=text(LEASED_PREDICATE))
Index("job_terminal", Job.updated_at, postgresql_where=text(TERMINAL_PREDICATE))

# SQLAlchemy 2.0 has no construct for storage parameters.
event.listen(
    JOB,
    "after_create",
    # Untyped in SQLAlchemy itself.
    DDL(  # type: ignore[no-untyped-call]
        f"ALTER TABLE %(fullname)s SET ({', '.join(f'{name} = {value}' for name, value in STORAGE_PARAMETERS.items())})"
    ),
)

metadata = Base.metadata


def validate_topic(topic: str) -> str:
    """Return *topic* as a plain ``str``; raise `InvalidJob` if it is not valid."""
    if (
        isinstance(topic, str)
        and 0 < len(topic) <= MAX_NAME_LENGTH
        and _ALPHABET.issuperset(topic)
        and topic[0] not in ".-_"
    ):
        return str.__str__(topic)  # drivers treat a StrEnum differently
    length = f" ({len(topic)} characters)" if isinstance(topic, str) and len(topic) > MAX_NAME_LENGTH else ""
    raise InvalidJob(
        f"topic {short_repr(topic)}{length} is refused: 1 to {MAX_NAME_LENGTH} characters of a-z 0-9 . - _ ,"
        " beginning with a letter or digit"
    )


def checked_key(key: str | None) -> str | None:
    """Return *key* as a plain ``str``, or ``None`` if it is empty; raise `InvalidJob` if it is not valid."""
    if key is None or key == "":
        return None
    if not isinstance(key, str):
        raise InvalidJob(f"idempotency_key {short_repr(key)} is refused: text, or None for no key")
    if len(key) > MAX_NAME_LENGTH:
        raise InvalidJob(
            f"idempotency_key {short_repr(key)} has {len(key)} characters: at most {MAX_NAME_LENGTH} are taken"
        )
    if "\x00" in key or not _is_utf8(key):
        raise InvalidJob(f"idempotency_key {short_repr(key)} is refused: no NUL character and no lone surrogate")
    return str.__str__(key)


def _is_utf8(value: str) -> bool:
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def checked_priority(priority: int) -> int:
    """Return *priority*; raise `InvalidJob` if it is not a whole number from -2 to 2."""
    if isinstance(priority, bool) or not isinstance(priority, int) or priority not in PRIORITIES:
        raise InvalidJob(
            f"priority {short_repr(priority)} is refused: a whole number from {PRIORITIES[0]} to {PRIORITIES[-1]}"
        )
    return int(priority)


def checked_moment(moment: datetime) -> datetime:
    """Return *moment* in UTC; raise `InvalidJob` if it is not a ``datetime`` with a time zone."""
    if not isinstance(moment, datetime):
        raise InvalidJob(f"available_at {short_repr(moment)} is refused: a datetime with a time zone")
    try:
        is_naive = moment.utcoffset() is None
    except Exception as error:  # the time zone's own code
        raise InvalidJob(
            f"available_at {short_repr(moment)} is refused: its time zone tells no offset "
            f"but raised {type(error).__name__}"
        ) from error
    if is_naive:
        raise InvalidJob(f"available_at {short_repr(moment)} is naive: give it a time zone, such as datetime.now(UTC)")
    # Drivers read only the years 1 to 9999, and PostgreSQL returns the time in the session's zone: so one year less at
    # both ends.
    if MINYEAR < moment.year < MAXYEAR:
        return moment.astimezone(UTC)
    raise InvalidJob(
        f"available_at {short_repr(moment)} is refused: the years {MINYEAR + 1} to {MAXYEAR - 1} are taken"
    )


def checked_delay(delay: timedelta | str) -> timedelta:
    """Return *delay* as a ``timedelta``; raise `InvalidJob` if it is negative, or longer than `MAX_DELAY`."""
    try:
        duration = parse_duration(delay)
    except ValueError as error:
        raise InvalidJob(f"delay is refused: {error}") from error
    if duration > MAX_DELAY:
        raise InvalidJob(f"delay {short_repr(delay)} is refused: at most {MAX_DELAY.days} days are taken")
    return duration


guard(
    Job,
    {
        "topic": validate_topic,
        "priority": checked_priority,
        "payload": payloads.copy_payload,
        "idempotency_key": checked_key,
        "available_at": lambda moment: (
            moment if moment is None or isinstance(moment, Later) else checked_moment(moment)
        ),
    },
)


MAPPER: Final[Mapper[Job]] = inspect(Job)


WRITING: Final = update(JOB)
"""Tells ``get_bind()`` of a session that reads from other servers than it writes to: jobs are written."""
BIND_ARGUMENTS: Final[dict[str, Any]] = {"mapper": MAPPER, "clause": WRITING}
"""The ``bind_arguments`` for jobs."""
