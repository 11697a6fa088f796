"""The `Job` model: its columns and indexes, the rules for combining its arguments, and the `on_enqueue` hooks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import MAXYEAR, UTC, datetime, timedelta
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, Final, TypeVar, cast
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy import CheckConstraint, Dialect, Index, Table, event, func, text
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.orm import Mapped, MappedSQLExpression, Mapper, Session, mapped_column
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.base import NO_VALUE
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.functions import FunctionElement

from sqlalchemy_brooq.errors import InvalidJob, ProtectedColumn, RegistrationError
from sqlalchemy_brooq.models.base import Base, TableDDL
from sqlalchemy_brooq.models.topics import TopicLike
from sqlalchemy_brooq.models.validation import (
    parse_job_id,
    validate_delay,
    validate_headers,
    validate_on_failure,
    validate_priority,
    validate_text,
    validate_timestamp,
    validate_topic,
)
from sqlalchemy_brooq.payload import EMPTY, copy_payload
from sqlalchemy_brooq.states import CLAIMABLE, PREDECESSORS, PRIORITIES, TERMINAL, UNSUCCESSFUL, JobState
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.uuid7 import new_id

REVISION: Final = "brooq0004"
"""The migration that creates the tables as the models describe them."""
VERSION_MARK: Final = "sqlalchemy-brooq: "
"""The prefix of the table comment; the revision follows."""
TABLE_COMMENT: Final = f"{VERSION_MARK}{REVISION}"
"""The comment of ``job``."""
LAST_TOPIC: Final = "_last_topic"
"""The attribute that keeps the topic of an enqueued job for its ``repr``, since a commit expires the columns."""

#: Generates a UUIDv7 for rows inserted with plain SQL. Written as PostgreSQL prints it, so that `alembic check`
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
DEFAULT_MAX_DELAY_FACTOR: Final = 10
"""A debounced job without ``max_delay`` is postponed by at most this many times its ``delay``."""
BLOCKED_UNTIL: Final = datetime(MAXYEAR, 1, 1, tzinfo=UTC)
"""The ``available_at`` of a job that waits for its parents. Drivers can't read ``infinity``."""
UNRESOLVED: Final = UUID(int=2**128 - 1)
"""The ``waits_for`` of a job whose parents the resolver has yet to examine. It sorts after all real job ids."""
PROTECTED_COLUMNS: Final = frozenset(
    {"state", "attempts", "requeues", "claimed_at", "locked_by", "locked_until", "last_error", "result"}
    | {"errors", "progress", "waits_for", "awaited", "receiving", "hook_id"}
)
"""The columns that ORM code cannot change once a job has a row."""

_TIMED_CHILD_MESSAGE: Final = (
    "depends_on and after cannot be combined with delay or available_at; delay a parent instead"
)
_STATES: Final = {state.value: state for state in JobState}

_Hook = TypeVar("_Hook", bound=Callable[["Job"], object])
_enqueue_hooks: Final[list[Callable[[Job], object]]] = []
_hooks_enabled: Final = ContextVar("brooq_enqueue_hooks", default=True)


class NowPlus(FunctionElement[datetime]):
    """SQL for the time of the statement plus *delay*. A new job has it in ``available_at`` or ``expires_at``.

    Being an expression, it is computed by the database even if the ORM writes it, as after ``session.merge()``.
    """

    inherit_cache = True
    type = sa.DateTime(timezone=True)

    def __init__(self, delay: timedelta) -> None:
        super().__init__(sa.literal(delay.total_seconds(), sa.Double()))  # a day could have 23 hours
        self.delay = delay


@compiles(NowPlus)
def _compile_now_plus(element: NowPlus, compiler: SQLCompiler, **options: Any) -> str:
    return f"statement_timestamp() + make_interval(secs => {compiler.process(element.clauses, **options)})"


class AfterParents(dict["Job | UUID", bool]):
    """The parents of a new job, each with whether it must succeed (``depends_on``) or only end (``after``).

    The job keeps this dict in ``available_at`` until it is inserted. As the value of a column, it is copied by
    ``session.merge()`` and restored by a rollback.
    """


class MergedIfChanged(MappedSQLExpression[Any]):
    """A column that workers write. ``session.merge()`` copies it only if it was assigned.

    A stale ``available_at`` would skip the backoff, and a stale ``updated_at`` would shorten the retention.
    """

    inherit_cache = True

    def merge(
        self, session: Session, source: Any, source_dict: Any, dest: Any, dest_dict: Any, load: bool, *args: Any
    ) -> None:
        """Copy the value to *dest*, unless *source* has merely loaded it."""
        if dest.key and isinstance(source_dict.get(self.key), AfterParents):
            return  # the stored job keeps its parents
        if not (load and source.key and dest.key) or source.attrs[self.key].history.added:
            super().merge(session, source, source_dict, dest, dest_dict, load, *args)


def _state_in(states: frozenset[JobState]) -> str:
    literals = ", ".join(f"'{state}'" for state in JobState if state in states)
    return f"state IN ({literals})"


class _StateText(sa.TypeDecorator[JobState]):
    """A text column that is read as a `JobState`. Unlike ``Enum``, it allows other strings in SQL expressions."""

    impl = sa.Text
    cache_ok = True

    @property
    def python_type(self) -> type[str]:
        return str  # for form and schema generators, which would otherwise get object

    def process_result_value(self, value: Any, dialect: Dialect) -> Any:  # noqa: ARG002
        return _STATES.get(value, value)


class Job(Base):
    """A job: a row of the ``job`` table.

    Creating the object validates the arguments and copies the payload; it sends no SQL. The job becomes part of a
    session's transaction with ``session.add(job)`` or `enqueue`.

    Args:
        topic: The kind of work, which selects the handler: 1 to 255 characters of ``a-z 0-9 . - _``, beginning with a
            letter or digit. A task stands for its topic; only ``task.job()`` checks the arguments and applies the
            defaults of the decorator.
        payload: Any JSON value; ``None`` is JSON's ``null``. Objects of dataclasses, msgspec Structs and pydantic
            models are written as JSON, also within lists and dicts. A ``UUID``, ``datetime``, ``date`` or ``Decimal``
            becomes a string, and an ``Enum`` its value.
        idempotency_key: No two jobs of a topic can have the same key, as long as their rows exist. ``""`` means none.
        unique_key: No two unfinished jobs of a topic can have the same key. It is free again once its job is ``done``,
            ``dead`` or ``canceled``. A job can have only one of *idempotency_key*, *unique_key* and *debounce_key*.
        available_at: The job does not run before this time: a ``datetime`` with a time zone.
        delay: The job does not run before this time has passed since its row was written, by the database's clock: a
            ``timedelta``, or a string with a unit such as ``"30s"``.
        priority: From -2 to 2; jobs with a higher priority run first.
        headers: Context for middleware, such as a tenant or a request id: strings by name, at most 8,192 characters in
            total. The worker reads them from `Claim.headers`.
        expires: No attempt starts after this time, and the job is canceled instead: a ``datetime`` with a time zone,
            or a duration that is measured like *delay*.
        concurrency_key: Groups the jobs of a topic or a `Limit` for the options ``key_concurrency``,
            ``key_rate_limit`` and ``fifo``.
        debounce_key: If the topic has a job with this key that was never claimed, no job is created. Instead, that
            job gets the payload, headers, start time, expiry and *on_failure* of this one.
        max_delay: A debounced job starts at most this long after it was first enqueued. By default ten times *delay*.
        depends_on: Jobs or job ids. The job runs when all of them are ``done``. If one of them is ``dead`` or
            ``canceled``, the job is canceled once its other parents have ended. New jobs among them are enqueued with
            it, and an unknown id raises `JobNotFound`. It cannot be combined with *available_at*, *delay* or
            *debounce_key*.
        after: Like *depends_on*, but these parents may end in any state.
        on_failure: A task or topic. If the job becomes ``dead`` or ``canceled``, for whatever reason, a worker enqueues
            exactly one job of that topic, with the same payload, headers and priority. Its parent is the failed job.

    Raises:
        InvalidJob: An argument is invalid, or two arguments cannot be combined.
        PayloadError: PostgreSQL's ``jsonb`` can't store the payload.
    """

    __tablename__ = "job"
    __allow_unmapped__ = True  # for the attributes below the columns
    __table_args__ = (
        CheckConstraint(_state_in(frozenset(JobState)), name="job_state"),
        CheckConstraint(f"priority >= {PRIORITIES[0]} AND priority <= {PRIORITIES[-1]}", name="job_priority"),
        CheckConstraint(
            "state <> 'processing' OR (locked_by IS NOT NULL AND locked_until IS NOT NULL AND claimed_at IS NOT NULL)",
            name="job_lease",
        ),
        # The year 9000. PostgreSQL would print a timestamp literal differently in each time zone.
        CheckConstraint("waits_for IS NULL OR available_at >= to_timestamp(221845392000)", name="job_blocked"),
        {"comment": TABLE_COMMENT},
    )

    # insert_sentinel: a flush can then insert many rows with one statement, and match them to the objects by their ids.
    id: Mapped[UUID] = mapped_column(
        sa.Uuid, primary_key=True, default=new_id, insert_sentinel=True, server_default=text(ID_DEFAULT)
    )
    topic: Mapped[str]
    priority: Mapped[int] = mapped_column(sa.SmallInteger, server_default=text("0"))
    payload: Mapped[Any] = mapped_column(JSONB(none_as_null=False), nullable=False, server_default=text("'{}'::jsonb"))
    state: Mapped[JobState] = mapped_column(_StateText, server_default=text("'pending'::text"))
    attempts: Mapped[int] = mapped_column(sa.Integer, server_default=text("0"))
    requeues: Mapped[int] = mapped_column(sa.Integer, server_default=text("0"))
    available_at: Mapped[datetime] = MergedIfChanged(
        sa.Column(sa.DateTime(timezone=True), nullable=False, server_default=func.now())
    )
    claimed_at: Mapped[datetime | None]
    locked_by: Mapped[str | None]
    locked_until: Mapped[datetime | None]
    last_error: Mapped[str | None]
    result: Mapped[Any | None] = mapped_column(JSONB(none_as_null=True))
    idempotency_key: Mapped[str | None]
    meta: Mapped[Any | None] = mapped_column(JSONB(none_as_null=True))
    created_at: Mapped[datetime] = mapped_column(server_default=func.now())
    updated_at: Mapped[datetime] = MergedIfChanged(
        sa.Column(sa.DateTime(timezone=True), nullable=False, server_default=func.now(), onupdate=func.now())
    )
    expires_at: Mapped[datetime | None]
    concurrency_key: Mapped[str | None]
    debounce_key: Mapped[str | None]
    waits_for: Mapped[UUID | None]
    awaited: Mapped[bool | None]
    errors: Mapped[Any | None] = mapped_column(JSONB(none_as_null=True))
    progress: Mapped[Any | None] = mapped_column(JSONB(none_as_null=True))
    unique_key: Mapped[str | None]
    receiving: Mapped[Any | None] = mapped_column(JSONB(none_as_null=True))
    on_failure: Mapped[str | None]
    hook_id: Mapped[UUID | None]

    max_delay: timedelta | None = None
    """The ``max_delay`` argument. It applies when the job is enqueued, and is not stored."""
    created: bool | None = None
    """False if a job with this topic and key already existed, True if not; ``None`` before the job is written."""

    def __init__(  # noqa: C901 - one branch per optional argument
        self,
        topic: TopicLike,
        payload: Any = EMPTY,
        *,
        idempotency_key: str | None = None,
        unique_key: str | None = None,
        available_at: datetime | None = None,
        delay: timedelta | str | None = None,
        priority: int = 0,
        headers: Mapping[str, str] | None = None,
        expires: datetime | timedelta | str | None = None,
        concurrency_key: str | None = None,
        debounce_key: str | None = None,
        max_delay: timedelta | str | None = None,
        depends_on: Iterable[Job | UUID | str] | None = None,
        after: Iterable[Job | UUID | str] | None = None,
        on_failure: TopicLike | None = None,
    ) -> None:
        # First, so that parents from a generator get their ids before their child.
        parents = None if depends_on is None and after is None else _validate_parents(depends_on, after)
        values = self.__dict__  # bypasses the instrumentation, which has nothing to track yet and would validate again
        values["id"] = new_id()
        values["topic"] = validate_topic(topic)
        values["payload"] = {} if payload is EMPTY else copy_payload(payload)
        values["priority"] = validate_priority(priority)
        if idempotency_key is not None:
            values["idempotency_key"] = validate_text(idempotency_key, "idempotency_key")
        if unique_key is not None:
            values["unique_key"] = validate_text(unique_key, "unique_key")
            validate_keys(values)
        if parents or available_at is not None or delay is not None:
            values["available_at"] = _validate_start(available_at, delay, parents)
        if expires is not None:
            values["expires_at"] = _validate_expires(expires)
        if concurrency_key is not None:
            values["concurrency_key"] = validate_text(concurrency_key, "concurrency_key")
        if debounce_key is not None or max_delay is not None:
            values["debounce_key"] = validate_text(debounce_key, "debounce_key")
            values["max_delay"] = None if max_delay is None else validate_delay(max_delay, "max_delay")
            validate_keys(values)
        if on_failure is not None:
            values["on_failure"] = validate_on_failure(on_failure)
        if headers is not None:
            self.headers = headers
        if _enqueue_hooks and _hooks_enabled.get():
            for hook in _enqueue_hooks:
                hook(self)

    @property
    def headers(self) -> MutableMapping[str, str]:
        """The job's headers, which are stored in ``meta``. Assigning an invalid one raises `InvalidJob`."""
        return _Headers(self)

    @headers.setter
    def headers(self, headers: Mapping[str, str]) -> None:
        meta = {**(self.meta or {}), "headers": validate_headers(headers)}
        if not headers:
            del meta["headers"]
        self.meta = meta or None

    def __repr__(self) -> str:
        # Reading an expired attribute would send SQL.
        values, identity = self.__dict__, instance_state(self).identity
        job_id = identity[0] if identity else values.get("id")
        state = values.get("state", "?" if identity else JobState.PENDING)
        topic = values.get("topic") or values.get(LAST_TOPIC, "?")
        return f"<{type(self).__name__} {topic} {job_id} {state}>"

    def __setattr__(self, name: str, value: Any) -> None:
        if name in PROTECTED_COLUMNS:
            _reject_if_stored(self, name)
        super().__setattr__(name, value)

    def __delattr__(self, name: str) -> None:
        if name in PROTECTED_COLUMNS:
            _reject_if_stored(self, name)
        super().__delattr__(name)


class _Headers(MutableMapping[str, str]):
    """A view of a job's headers. A change replaces ``meta``, since the ORM does not notice changes in place."""

    def __init__(self, job: Job) -> None:
        self._job = job

    def __repr__(self) -> str:
        return repr(dict(self))

    def __len__(self) -> int:
        return len(read_headers(self._job.meta))

    def __iter__(self) -> Iterator[str]:
        return iter(read_headers(self._job.meta))

    def __getitem__(self, name: str) -> str:
        return read_headers(self._job.meta)[name]

    def __setitem__(self, name: str, value: str) -> None:
        self._job.headers = {**read_headers(self._job.meta), name: value}

    def __delitem__(self, name: str) -> None:
        headers = read_headers(self._job.meta)
        del headers[name]
        self._job.headers = headers


JOB: Final = cast(Table, Job.__table__)
MAPPER: Final[Mapper[Job]] = sa.inspect(Job)
BIND_ARGUMENTS: Final[dict[str, Any]] = {"mapper": MAPPER, "clause": sa.update(JOB)}
"""The arguments for ``Session.get_bind()``. The UPDATE makes a session with read replicas choose the primary."""

_READY: Final = _state_in(CLAIMABLE)
# Every job meets the priority condition. Single-topic queries omit it, so the planner cannot choose `job_ready` for
# them. With stale statistics it otherwise would, and would scan the jobs of all other topics.
_READY_ANY_TOPIC: Final = f"{_READY} AND priority >= {PRIORITIES[0]}"
_HAS_KEY: Final = "idempotency_key IS NOT NULL"

Index("job_ready", Job.priority.desc(), Job.available_at, Job.id, postgresql_where=text(_READY_ANY_TOPIC))
Index("job_ready_topic", Job.topic, Job.priority.desc(), Job.available_at, Job.id, postgresql_where=text(_READY))
Index("job_idempotency", Job.topic, Job.idempotency_key, unique=True, postgresql_where=text(_HAS_KEY))
Index("job_leased", Job.locked_until, postgresql_where=text("state = 'processing' AND locked_until IS NOT NULL"))
Index("job_terminal", Job.updated_at, postgresql_where=text(_state_in(TERMINAL)))
Index("job_expiring", Job.expires_at, postgresql_where=text(f"expires_at IS NOT NULL AND {_READY}"))

_KEY_HASH: Final = text("hashtextextended(concurrency_key, 0::bigint)")
_KEYED: Final = f"{_KEY_HASH} IS NOT NULL AND state NOT IN ('processing', 'done', 'dead', 'canceled')"
_KEY_READY: Final = text(f"{_KEYED} AND priority >= {PRIORITIES[0]}")
_KEY_ORDER: Final = text(f"{_KEYED} AND priority <= {PRIORITIES[-1]}")
Index("job_key_ready", Job.topic, Job.priority, _KEY_HASH, Job.available_at, Job.id, postgresql_where=_KEY_READY)
Index("job_key_order", Job.topic, _KEY_HASH, Job.created_at, Job.id, postgresql_where=_KEY_ORDER)

DEBOUNCING: Final = text("debounce_key IS NOT NULL AND state = 'pending' AND claimed_at IS NULL")
"""The condition of the index ``job_debounce``: jobs with a debounce key that were never claimed.

Nothing resets ``claimed_at``, so a requeued job cannot collide with a newer job that has the same key.
"""
Index("job_debounce", Job.topic, Job.debounce_key, unique=True, postgresql_where=DEBOUNCING)

# A row never enters this index through an update, so no statement of a worker can conflict with a producer's insert.
_OWNS_UNIQUE_KEY: Final = text("unique_key IS NOT NULL AND state NOT IN ('done', 'dead', 'canceled')")
Index("job_unique", Job.topic, Job.unique_key, unique=True, postgresql_where=_OWNS_UNIQUE_KEY)

_BLOCKED: Final = "waits_for IS NOT NULL AND state NOT IN ('done', 'dead', 'canceled')"
Index("job_waiting", Job.waits_for, Job.id, postgresql_where=text(_BLOCKED))
Index("job_awaited", Job.id, postgresql_where=text(f"awaited AND {_state_in(TERMINAL)}"))

_HOOK_DUE: Final = f"on_failure IS NOT NULL AND hook_id IS NULL AND {_state_in(UNSUCCESSFUL)}"
Index("job_hook_due", Job.id, postgresql_where=text(_HOOK_DUE))

# Groups of columns for the other modules. A new column is in OPTION_COLUMNS unless another group here lists it.
BASIC_COLUMNS: Final = ("id", "topic", "priority", "payload", "meta")
"""The columns that every way of inserting a job can write, including COPY."""
_PLAIN_COLUMNS: Final = frozenset({*BASIC_COLUMNS, "available_at", "expires_at"})
_NOT_PLAIN_COLUMNS: Final = tuple(column.name for column in JOB.c if column.name not in _PLAIN_COLUMNS)
OPTION_COLUMNS: Final = tuple(
    name for name in _NOT_PLAIN_COLUMNS if name not in {*PROTECTED_COLUMNS, "created_at", "updated_at"}
)
"""The columns that store an optional argument of `Job`, such as ``unique_key`` or ``on_failure``.

The code that inserts, shows and masks jobs loops over them, so a new one needs no change there.
"""
KEY_COLUMNS: Final = tuple(name for name in OPTION_COLUMNS if name.endswith("_key"))
"""The ``*_key`` columns: short strings, which a task can build from its arguments."""
CONFLICT_COLUMNS: Final = tuple(
    name for name in OPTION_COLUMNS if any(index.unique and name in index.columns for index in JOB.indexes)
)
"""The key columns that have a unique index. A new job has a value in at most one, and a periodic task in none."""

# SQLAlchemy 2.0 has no construct for storage parameters.
_STORAGE: Final = ", ".join(f"{name} = {value}" for name, value in STORAGE_PARAMETERS.items())
event.listen(JOB, "after_create", TableDDL(f"ALTER TABLE %(fullname)s SET ({_STORAGE})"))  # type: ignore[no-untyped-call]


def on_enqueue(hook: _Hook) -> _Hook:
    """Decorate a function to be called with every `Job` that this process constructs, typically to add headers.

    Hooks run in the order of registration, in the caller's thread and context, and their exceptions propagate. They
    are not called for the ticks of schedules or for replays. Registering a function again has no effect.

    Raises:
        RegistrationError: *hook* is not a sync function.
    """
    if not callable(hook) or iscoroutinefunction(hook):
        raise RegistrationError(f"on_enqueue takes a sync function that accepts a job, got {hook!r}")
    if hook not in _enqueue_hooks:
        _enqueue_hooks.append(hook)
    return hook


@contextmanager
def without_enqueue_hooks() -> Iterator[None]:
    """Skip the `on_enqueue` hooks for the jobs that the block constructs."""
    token = _hooks_enabled.set(False)
    try:
        yield
    finally:
        _hooks_enabled.reset(token)


def validate_keys(values: Mapping[str, Any]) -> None:
    """Raise `InvalidJob` if the keys among a job's *values* conflict with each other, or with its other options."""
    _require_single_key(values)
    key = values.get("debounce_key")
    if key and isinstance(values.get("available_at"), AfterParents):
        raise InvalidJob("depends_on and after cannot be combined with debounce_key; pass only one")
    if not key and values.get("max_delay") is not None:
        raise InvalidJob("max_delay only applies to debounced jobs; pass a debounce_key too")


def parents_of(job: Job) -> Mapping[Job | UUID, bool]:
    """Return the parents of a job that is not written yet, and whether each is required."""
    parents = job.__dict__.get("available_at")
    return parents if isinstance(parents, AfterParents) else {}


def is_plain(job: Job) -> bool:
    """Return whether the row of the new *job* can be inserted without regard to other jobs and transactions.

    A plain job has no parents, and has values only in the `BASIC_COLUMNS`, ``available_at`` and ``expires_at``.
    """
    values = job.__dict__
    return not parents_of(job) and all(values.get(name) is None for name in _NOT_PLAIN_COLUMNS)


def conflict_key(job: Job) -> tuple[str, str, str] | None:
    """Return (topic, key, column) if the new *job* has an idempotency, unique or debounce key, and otherwise ``None``.

    Duplicate jobs get equal tuples. Inserting a job with such a key may have to wait for another transaction.
    """
    values = job.__dict__
    for name in CONFLICT_COLUMNS:
        if key := values.get(name):
            return values.get("topic", ""), str(key), name
    return None


def _require_single_key(values: Mapping[str, Any]) -> None:
    names = sorted(name for name in CONFLICT_COLUMNS if isinstance(values.get(name), str))
    if len(names) > 1:
        raise InvalidJob(f"{' and '.join(names)} are mutually exclusive; pass only one, or set the other to None")


def _validate_start(available_at: Any, delay: Any, parents: AfterParents | None) -> datetime | NowPlus | AfterParents:
    if parents and (available_at is not None or delay is not None):
        raise InvalidJob(_TIMED_CHILD_MESSAGE)
    if available_at is not None and delay is not None:
        raise InvalidJob("available_at and delay are mutually exclusive; pass only one")
    return parents or (validate_timestamp(available_at) if delay is None else NowPlus(validate_delay(delay)))


def _validate_parents(depends_on: Any, after: Any) -> AfterParents:
    parents = AfterParents()
    for name, given in (("depends_on", depends_on), ("after", after)):
        if isinstance(given, str) or not isinstance(given, Iterable | None):
            raise InvalidJob(f"{name} must be a list of jobs or job ids, got {short_repr(given)}")
        for parent in given or ():
            key = parent if isinstance(parent, Job) else parse_job_id(parent, f"a job id in {name}")
            parents.setdefault(key, name == "depends_on")
    return parents


def read_headers(meta: Any) -> dict[str, str]:
    """Return a copy of the valid headers in a decoded ``meta`` column, to which plain SQL can write any JSON."""
    headers = meta.get("headers") if isinstance(meta, dict) else None
    if not isinstance(headers, dict):
        return {}
    return {name: value for name, value in headers.items() if isinstance(value, str)}


def read_predecessors(meta: Any) -> list[UUID]:
    """Return the ids of the jobs that a replay continues, oldest first, from its decoded ``meta`` column."""
    try:
        return [UUID(job_id) for job_id in meta[PREDECESSORS]]
    except (AttributeError, KeyError, TypeError, ValueError):  # plain SQL can write any JSON
        return []


def _validate_expires(expires: datetime | timedelta | str) -> datetime | NowPlus:
    if isinstance(expires, datetime):
        return validate_timestamp(expires, "expires")
    return NowPlus(validate_delay(expires, "expires"))


def _reject_if_stored(job: Job, column: str) -> None:
    if instance_state(job).key is not None:
        raise ProtectedColumn(
            f"job.{column} is read-only on a stored job; use cancel(session, job_id) or replay(session, job_id)"
        )


def _keep_stored_value(job: Job, value: Any, stored: Any, _initiator: Any) -> Any:
    """Keep ``session.merge()``, which bypasses ``__setattr__``, from restoring the state of a stale copy."""
    return value if instance_state(job).key is None or stored is NO_VALUE else stored


def _validate_on_assignment(column: str, validate: Callable[[Any], Any]) -> None:
    @event.listens_for(getattr(Job, column), "set", retval=True, propagate=True)
    def on_set(job: Job, value: Any, old: Any, _initiator: Any) -> Any:
        if isinstance(value, AfterParents):
            return value
        if isinstance(old, AfterParents):
            raise InvalidJob(_TIMED_CHILD_MESSAGE)
        if instance_state(job).key is not None:
            is_computed = isinstance(value, sa.ClauseElement)
        else:
            is_computed = column in ("available_at", "expires_at") and isinstance(value, NowPlus | None)
        if is_computed:
            return value
        value = validate(value)
        if column in CONFLICT_COLUMNS and instance_state(job).key is None:  # a stored replay may have two keys
            _require_single_key({**job.__dict__, column: value})
        return value


_validate_on_assignment("topic", validate_topic)
_validate_on_assignment("priority", validate_priority)
_validate_on_assignment("on_failure", validate_on_failure)
_validate_on_assignment("payload", copy_payload)
_validate_on_assignment("available_at", validate_timestamp)
_validate_on_assignment("expires_at", lambda value: None if value is None else validate_timestamp(value, "expires_at"))
for _column in KEY_COLUMNS:
    _validate_on_assignment(_column, partial(validate_text, name=_column))
for _column in PROTECTED_COLUMNS:
    event.listen(getattr(Job, _column), "set", _keep_stored_value, retval=True, active_history=True, propagate=True)
