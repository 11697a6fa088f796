"""The functions of `producer` for async sessions. Each runs the sync function with ``run_sync``."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar, cast
from uuid import UUID
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect
from sqlalchemy.engine.interfaces import IsolationLevel
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from sqlalchemy_brooq import tracing
from sqlalchemy_brooq.db.sql.enqueue import cancel_job, default_isolation, find_job, find_replay, replay_job
from sqlalchemy_brooq.errors import BrooqError, InvalidJob, JobNotFound
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.producer import bulk, notify
from sqlalchemy_brooq.producer import session as unit_of_work
from sqlalchemy_brooq.producer.insert import ROUNDS
from sqlalchemy_brooq.producer.notify import CommittedChanges, PendingChanges, subscribe
from sqlalchemy_brooq.states import REPLAY_KEY_PREFIX, TERMINAL, Enqueued, JobState
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.uuid7 import new_id

# The functions that enqueue, cancel and replay jobs in the transaction of the consumer's session or connection.
#
# `aio` runs the same functions for async sessions. They validate their arguments before they send SQL, and never leave
# the consumer's transaction in a failed state.


__all__ = ["CommittedChanges", "SessionLike", "cancel", "enqueue", "enqueue_many", "replay", "subscribe"]

SessionLike: TypeAlias = Session | scoped_session[Any] | Connection
"""What the functions for producers take as ``session``."""
SESSIONS: Final = (Session, scoped_session, Connection)
READ_COMMITTED: Final = "READ COMMITTED"
_defaults: Final[WeakKeyDictionary[Dialect, bool]] = WeakKeyDictionary()
"""Whether the server's default isolation level is READ COMMITTED, by the engine's dialect."""


def enqueue(session: SessionLike, job: Job) -> Enqueued:
    """Enqueue *job* in the transaction of *session*.

    Afterwards the object is persistent in the session. (If it is called while a flush is running, the object may be
    pending until the flush ends.) If a job with the same topic and idempotency key exists, the object represents that
    job. If the session already has an object for it, the new object only gets the id, and stays transient. With a
    ``Connection`` the object always stays transient.

    Args:
        session: A ``Session``, ``scoped_session`` or ``Connection``. The job exists once its transaction commits.
        job: The job. If the same object is given again, no second job is created.

    Returns:
        The id of the job's row, and whether this call created it.

    Raises:
        InvalidJob: The job is not valid; no SQL was sent. It is a `PayloadError` if ``jsonb`` can't store the payload.
        TypeError: *session* or *job* has the wrong type.
    """
    target = resolve_session("enqueue", session)
    bulk.check("enqueue", job)
    if isinstance(target, Session):
        return unit_of_work.enqueue(target, job)
    answer, tally = bulk.write_one(target, job)
    _note(target, tally)
    return answer


def enqueue_many(session: SessionLike, jobs: Iterable[Job]) -> list[Enqueued]:
    """Enqueue many jobs in the transaction of *session*, with few statements.

    *jobs* are read and written in slices of up to 10,000, so a generator can give any number of them; it may use the
    session. If a job is not valid, or the generator raises, the jobs that this call has written are deleted again. The
    objects stay transient; their ``id`` is that of their row.

    With psycopg, jobs that have neither a key nor a time are written by COPY, for which SQLAlchemy's event
    ``before_cursor_execute`` is not called. Two producers that write the same keys at the same time can't deadlock,
    since keys are written in sorted order. This holds within a slice: sort your jobs by key if there are more.

    Args:
        session: As for `enqueue`.
        jobs: Any iterable of `Job` objects.

    Returns:
        For each job what `enqueue` returns, in the order of *jobs*.

    Raises:
        InvalidJob: A job is not valid.
        TypeError: *session*, *jobs* or one of the jobs has the wrong type.
    """
    target = resolve_session("enqueue_many", session)
    if not isinstance(jobs, Iterable):
        raise TypeError(f"enqueue_many() takes an iterable of Job objects, not a {type(jobs).__name__}")
    results, tally = bulk.write(target, jobs)
    _note(target, tally)
    return results


def enqueue_and_commit(connection: Connection, job: Job) -> Enqueued:
    """Enqueue *job* in a READ COMMITTED transaction of its own, on a *connection* without a transaction.

    If one statement is enough, because no worker has to be woken, it runs in autocommit mode, which saves the round
    trips of BEGIN and COMMIT. That needs a server whose default isolation level is READ COMMITTED.
    """
    bulk.check("enqueue", job)
    quiet = notify.is_quiet(connection, job.__dict__.get("topic", ""))  # what is persistent may be expired
    level: IsolationLevel = "AUTOCOMMIT" if quiet and _defaults.get(connection.dialect) else READ_COMMITTED
    with connection.execution_options(isolation_level=level).begin():
        answer, tally = bulk.write_one(connection, job)
        tally.announced.append(notify.wake(connection, tally.wakeups()))
        if connection.dialect not in _defaults:
            _defaults[connection.dialect] = connection.scalar(default_isolation()) == READ_COMMITTED.lower()
    notify.publish(tally)
    return answer


def cancel(session: SessionLike, job_id: UUID | str) -> bool:
    """Cancel a waiting or running job in the transaction of *session*.

    The handler of a running job is interrupted once the transaction has committed. Its return value is not stored.

    Args:
        session: As for `enqueue`.
        job_id: The job's ``id``, as a UUID or as text.

    Returns:
        Whether this call canceled it; False if it was done, dead or canceled already.

    Raises:
        JobNotFound: There is no such job.
        InvalidJob: *job_id* is not a UUID.
        TypeError: *session* has the wrong type.
    """
    target = resolve_session("cancel", session)
    job_id = parse_job_id(job_id)
    fate = _canceled(bulk.connect(target), job_id)
    if isinstance(target, Session):
        unit_of_work.show(target, job_id, {"state": fate.state, "updated_at": fate.updated_at})
    _note(target, PendingChanges(holders={fate.holder} if fate.holder else ()))
    return fate.canceled


class _Fate(NamedTuple):
    """The state of a job after a call to `cancel`."""

    canceled: bool
    """Whether this call canceled it."""
    state: str
    updated_at: datetime
    holder: str | None = None
    """The worker that was running it."""


def _canceled(connection: Connection, job_id: UUID) -> _Fate:
    """Cancel a job, unless it is terminal already."""
    for _ in range(ROUNDS):
        written = connection.execute(cancel_job(), {"job_id": job_id}).one_or_none()
        if written is not None:
            return _Fate(True, JobState.CANCELED.value, *written)
        found = connection.execute(find_job(), {"job_id": job_id}).one_or_none()
        if found is None:
            raise JobNotFound(job_id)
        updated_at, state = found
        if state in TERMINAL:
            return _Fate(False, state, updated_at)
        # Another transaction changed it between the two statements: try again.
    raise BrooqError(
        f"job {job_id} is {state}, and was not canceled {ROUNDS} times over: a trigger or a policy that isn't this"
        " library's keeps the change out"
    )


def replay(session: SessionLike, job_id: UUID | str) -> Enqueued:
    """Enqueue a new job with the topic, payload and priority of a job that is done, dead or canceled.

    The new job has the idempotency key ``replay:<id>``, so a second call creates no second job: it returns the first.

    Args:
        session: As for `enqueue`.
        job_id: The ``id`` of the job to replay, as a UUID or as text.

    Returns:
        The id of the new job, and whether this call created it.

    Raises:
        JobNotFound: There is no such job.
        InvalidJob: The job is not done, dead or canceled, or *job_id* is not a UUID.
        BrooqError: The new job could neither be inserted nor found, since others insert and delete it again and again.
        TypeError: *session* has the wrong type.
    """
    target = resolve_session("replay", session)
    topic, answer = _replayed(bulk.connect(target), parse_job_id(job_id))
    _note(target, PendingChanges({(topic, answer.created): 1}))
    return answer


def _replayed(connection: Connection, job_id: UUID) -> tuple[str, Enqueued]:
    """Insert the replay of a job, or find the one that exists; return its topic as well."""
    meta: dict[str, Any] = {"replays": str(job_id)}
    if (tracer := tracing.active) is not None:
        meta = tracer.inject(meta)
    key = f"{REPLAY_KEY_PREFIX}{job_id}"
    for _ in range(ROUNDS):
        new = new_id()
        values = {"job_id": job_id, "id": new, "key": key, "meta": json.dumps(meta)}
        topic = connection.scalar(replay_job(), values)
        if topic is not None:
            return topic, Enqueued(new, created=True)
        found = connection.execute(find_replay(), {"job_id": job_id, "key": key}).one_or_none()
        if found is None:
            raise JobNotFound(job_id)
        topic, state, there = found
        if state not in TERMINAL:
            raise InvalidJob(f"job {job_id} is {state}: only a job that is done, dead or canceled can be replayed")
        if there is not None:
            return topic, Enqueued(there, created=False)
    raise BrooqError(
        f"a replay of job {job_id} can be neither inserted nor found, {ROUNDS} times over: either a unique index"
        " that isn't this library's refuses it, or a row with its key comes and goes"
    )


def resolve_session(door: str, session: SessionLike) -> Session | Connection:
    """Return *session* as a ``Session`` or ``Connection``; raise ``TypeError`` if it is neither.

    Args:
        door: The name of the public function that was called, for the error.
        session: What it was called with.
    """
    if isinstance(session, scoped_session):
        session = cast("Session", session())
    if isinstance(session, Session | Connection):
        return session
    name = type(session).__name__
    hint = ""
    if name.startswith(("Async", "async")):
        hint = f": await a{door}() instead"
    elif name == "Engine":
        hint = ": open a Session on it, or use Queue.begin()"
    raise TypeError(f"{door}() takes a Session, scoped_session or Connection, not {name}{hint}")


def parse_job_id(job_id: UUID | str) -> UUID:
    """Return *job_id* as a UUID; raise `InvalidJob` if it is none."""
    if isinstance(job_id, UUID):
        return job_id
    try:
        return UUID(job_id)
    except (ValueError, AttributeError, TypeError):
        raise InvalidJob(f"job id {short_repr(job_id)} is refused: a UUID, or its text") from None


def _note(target: Session | Connection, tally: PendingChanges) -> None:
    """Publish *tally* once the transaction of *target* has committed.

    A ``Connection`` has no event before its commit, so its workers' wake-up is sent now, within the transaction.
    """
    if isinstance(target, Session):
        unit_of_work.note(target, tally)
    elif tally:
        tally.announced.append(notify.wake(target, tally.wakeups()))
        notify.keep(target, tally)


AsyncSessionLike: TypeAlias = AsyncSession | async_scoped_session[Any] | AsyncConnection
"""What these functions take as ``session``."""
T = TypeVar("T")


async def aenqueue(session: AsyncSessionLike, job: Job) -> Enqueued:
    """`enqueue` in the transaction of an async session."""
    return await run_sync("aenqueue", session, lambda inner: enqueue(inner, job))


async def aenqueue_many(session: AsyncSessionLike, jobs: Iterable[Job]) -> list[Enqueued]:
    """`enqueue_many` in the transaction of an async session."""
    return await run_sync("aenqueue_many", session, lambda inner: enqueue_many(inner, jobs))


async def acancel(session: AsyncSessionLike, job_id: UUID | str) -> bool:
    """`cancel` in the transaction of an async session."""
    return await run_sync("acancel", session, lambda inner: cancel(inner, job_id))


async def areplay(session: AsyncSessionLike, job_id: UUID | str) -> Enqueued:
    """`replay` in the transaction of an async session."""
    return await run_sync("areplay", session, lambda inner: replay(inner, job_id))


async def run_sync(door: str, session: AsyncSessionLike, function: Callable[[Any], T]) -> T:
    """Run the sync *function* with the sync session or connection of *session*.

    Args:
        door: The name of the public function that was called, for errors.
        session: What it was called with.
        function: What to run.

    Raises:
        TypeError: *session* has the wrong type.
    """
    if isinstance(session, async_scoped_session):
        session = session()
    if isinstance(session, AsyncSession | AsyncConnection):
        return await session.run_sync(function)
    name = type(session).__name__
    hint = f": call {door[1:]}() instead" if isinstance(session, SESSIONS) else ""
    raise TypeError(f"{door}() takes an AsyncSession, async_scoped_session or AsyncConnection, not {name}{hint}")
