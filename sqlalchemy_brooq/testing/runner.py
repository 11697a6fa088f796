"""`drain` and `run_job`, which run jobs in a test, and their async forms.

Both forms share the same plain code. The async functions run it in SQLAlchemy's greenlet, where it can await.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from functools import partial
from typing import Final, TypeVar
from uuid import UUID

from sqlalchemy.util import await_only

from sqlalchemy_brooq.db.sql import testing as statements
from sqlalchemy_brooq.errors import JobNotFound, LifecycleError, RegistrationError
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.producer.api import AsyncSessionLike, SessionLike
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.states import CLAIMABLE
from sqlalchemy_brooq.testing import faults
from sqlalchemy_brooq.testing.place import Place, arun, place_of
from sqlalchemy_brooq.testing.records import AttemptRecord
from sqlalchemy_brooq.testing.routing import AnyEngine, engine_of, route
from sqlalchemy_brooq.testing.worker import RunTask, StandIn, Surroundings
from sqlalchemy_brooq.util import pluralize
from sqlalchemy_brooq.util.durations import DurationLike, parse_duration
from sqlalchemy_brooq.worker.executor import StartTask

# Lets time pass for the jobs in a test.
#
# The database's ``now()`` doesn't change within a transaction. So the times in the jobs' rows are moved into the past.


ADVANCE: Final = statements.advance_time()


def advance(session: SessionLike, by: DurationLike) -> None:
    """Let time pass for all jobs: those that are scheduled within the duration *by* become ready, and leases expire.

    All times in the rows of the jobs are moved into the past. The clock and your own tables don't change. Nothing runs
    before the next `drain`.

    Args:
        session: The test's ``Session``, ``scoped_session`` or ``Connection``.
        by: A ``timedelta``, or a string with a unit such as ``"90s"``.

    Raises:
        ValueError: *by* is negative or not a duration.
    """
    _advance(place_of("advance", session), parse_duration(by))


async def aadvance(session: AsyncSessionLike, by: DurationLike) -> None:
    """Like `advance`, for an async session."""
    duration = parse_duration(by)
    await arun("aadvance", session, lambda place: _advance(place, duration))


def _advance(place: Place, by: timedelta) -> None:
    with place.settled() as connection:
        connection.execute(ADVANCE, {"by": by})


log = logging.getLogger("sqlalchemy_brooq.testing")

LIMIT: Final = 1_000
"""The number of attempts after which `drain` assumes that it would never end."""

T = TypeVar("T")


def drain(
    session: SessionLike, queue: Queue, *, limit: int = LIMIT, engines: Sequence[AnyEngine] = ()
) -> list[AttemptRecord]:
    """Run all ready jobs, and those that become ready by this, in the transaction of *session*.

    That includes jobs that were committed to the database before the test, so use a database for tests alone.

    The jobs run one by one in the calling thread, in the same order and with the same statements as in a worker. What
    handlers and the queue commit on connections of the queue's engine becomes a part of the session's transaction. A
    failed job waits for its next attempt as usual; see `advance`.

    Args:
        session: The test's ``Session``, ``scoped_session`` or ``Connection``. A session is flushed first. Afterwards
            its objects are expired, so that they show what the handlers have written.
        queue: The queue with the handlers.
        limit: The maximum number of attempts, because a job that chains itself would never end.
        engines: Other engines that the handlers use for the same database.

    Returns:
        A record of each attempt, in their order.

    Raises:
        TypeError: The queue's engine can't use the session's connection, because its driver is different.
        LifecycleError: A worker of this queue is running, or an event loop is running and a handler is async.
        AssertionError: There were more than *limit* attempts.
    """
    with plain_tasks(queue) as run_task:
        return _drain(place_of("drain", session), queue, engines, run_task, limit)


async def adrain(
    session: AsyncSessionLike, queue: Queue, *, limit: int = LIMIT, engines: Sequence[AnyEngine] = ()
) -> list[AttemptRecord]:
    """Like `drain`, for an async session. Async handlers run in the running event loop.

    The loaded attributes of the session's objects are refreshed immediately.
    """
    return await arun("adrain", session, lambda place: _drain(place, queue, engines, in_this_loop, limit))


def run_job(
    session: SessionLike, queue: Queue, job: Job | UUID | str, *, engines: Sequence[AnyEngine] = ()
) -> AttemptRecord:
    """Make one attempt at *job* in the transaction of *session*, whether the job is ready or not.

    In all else this is like `drain`. Jobs that the handler chains are enqueued, but not run.

    Args:
        session: As for `drain`.
        queue: The queue with the handler.
        job: A new `Job`, which is enqueued first, a stored one, or its ID.
        engines: As for `drain`.

    Returns:
        A record of the attempt.

    Raises:
        JobNotFound: There is no job with this ID.
        RegistrationError: The queue has no handler for the job's topic.
        LifecycleError: The job has ended, or another transaction has it locked. Other errors are those of `drain`.
    """
    with plain_tasks(queue) as run_task:
        return _run_job(place_of("run_job", session), queue, job, engines, run_task)


async def arun_job(
    session: AsyncSessionLike, queue: Queue, job: Job | UUID | str, *, engines: Sequence[AnyEngine] = ()
) -> AttemptRecord:
    """Like `run_job`, for an async session."""
    return await arun("arun_job", session, lambda place: _run_job(place, queue, job, engines, in_this_loop))


# -- how tasks are run


@contextmanager
def plain_tasks(queue: Queue) -> Iterator[RunTask]:
    """Yield a function that runs a task to its end, in an event loop that is created with the first task."""
    if _is_in_loop() and any(handler.is_async for handler in queue.handler_registry.handlers.values()):
        raise LifecycleError(
            "async handlers can't be run by a plain call inside of a running loop: await the async one"
        )
    runners: list[asyncio.Runner] = []
    with ExitStack() as stack:

        def run_task(start: StartTask) -> None:
            if not runners:
                runners.append(stack.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop)))
            runners[0].run(_to_its_end(start))

        yield run_task


def _is_in_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def in_this_loop(start: StartTask) -> None:
    """Run a task to its end in the running event loop. An interruption can cancel it without canceling the test's
    task.
    """
    await_only(_to_its_end(start))


async def _to_its_end(start: StartTask) -> None:
    await start(asyncio.get_running_loop())


# -- the core


@contextmanager
def routed(
    place: Place, queue: Queue, engines: Sequence[AnyEngine], run_task: RunTask
) -> Iterator[Callable[[Surroundings], StandIn]]:
    """Route the engines to the connection of *place*, and yield a function that creates stand-ins for the queue's
    worker.
    """
    engine = engine_of(queue)
    if queue.health() is not None:
        raise LifecycleError("a worker of this queue is running, and would run its handlers too: stop it first")
    with place.settled() as connection:
        shared, routes = route([connection.engine, engine, *engines], connection)
        with routes:
            yield partial(StandIn, queue, shared, run_task)


def _drain(
    place: Place, queue: Queue, engines: Sequence[AnyEngine], run_task: RunTask, limit: int
) -> list[AttemptRecord]:
    with routed(place, queue, engines, run_task) as make:
        stand_in = make(faults.active)
        stand_in.reap()
        stand_in.run(limit)
        for topic, number in stand_in.unserved().items():
            left = pluralize(number, "ready job")
            log.warning("drain: left %s of %s, for which %r has no handler", left, topic, queue)
        return stand_in.records


def _run_job(
    place: Place, queue: Queue, job: Job | UUID | str, engines: Sequence[AnyEngine], run_task: RunTask
) -> AttemptRecord:
    with routed(place, queue, engines, run_task) as make:
        return run_one(make(faults.active), queue, place.stored(job))


def run_one(stand_in: StandIn, queue: Queue, job_id: UUID) -> AttemptRecord:
    """Make one attempt at a stored job, and return its record."""
    stand_in.reap()
    found = stand_in.find(job_id)
    if found is None:
        raise JobNotFound(job_id)
    state, topic = found
    if topic not in queue.topics:
        raise RegistrationError(f"{queue!r} has no handler for {topic!r}, the topic of job {job_id}")
    if state not in CLAIMABLE:
        raise LifecycleError(f"job {job_id} is {state}: only one that is pending or failed can be run")
    stand_in.run_one(job_id)
    if not stand_in.records:
        raise LifecycleError(f"job {job_id} can't be claimed: another transaction holds its row")
    return stand_in.records[-1]
