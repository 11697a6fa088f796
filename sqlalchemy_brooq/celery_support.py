"""The private interface on which the Celery integration, `contrib.celery`, is built. It does not import Celery.

The integration needs more than a handler gets, because Celery has its own rules for retries, time limits and crashes.
It imports only this module and the public names.
"""

from __future__ import annotations

import contextvars
import json
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, cast
from uuid import UUID

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from sqlalchemy_brooq.claim import Claim, claim_state
from sqlalchemy_brooq.config import has_default_grace
from sqlalchemy_brooq.config.options import HandlerOptions, Limit
from sqlalchemy_brooq.db.connecting import CONNECT_TIMEOUT, check_out, limit_connect, reconnect_delays
from sqlalchemy_brooq.db.engines import Database
from sqlalchemy_brooq.db.errors import format_error, is_transient, standard_errors
from sqlalchemy_brooq.db.sockets import SocketHandle, SocketTimeout, abort_after
from sqlalchemy_brooq.db.sql.steps import renewed_attempts, update_unfinished
from sqlalchemy_brooq.db.transactions import short_transaction
from sqlalchemy_brooq.errors import ConfigError, LeaseLost, MaxExecutionExceeded, PreserveAttempt, Shutdown
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.payload.jsonb import to_jsonb
from sqlalchemy_brooq.producer.api import enqueue_and_commit
from sqlalchemy_brooq.producer.orm.session import get_state
from sqlalchemy_brooq.producer.shards import check_own_shard
from sqlalchemy_brooq.queue import Queue, queue_state
from sqlalchemy_brooq.runtime.handlers import Integration
from sqlalchemy_brooq.runtime.lifecycle import running_queue
from sqlalchemy_brooq.schedules import Schedule
from sqlalchemy_brooq.states import HOOK_FOR, OPAQUE_KEY, Event, JobState
from sqlalchemy_brooq.util.forks import ExitIfForked
from sqlalchemy_brooq.util.signatures import qualified_name
from sqlalchemy_brooq.worker.execution.attempt import InterruptibleThread
from sqlalchemy_brooq.worker.execution.eventloop import ThreadFuture
from sqlalchemy_brooq.worker.execution.retry import ExactOutcome
from sqlalchemy_brooq.worker.execution.stacks import as_traceback
from sqlalchemy_brooq.worker.execution.steps import AttemptSteps
from sqlalchemy_brooq.worker.execution.threads import DaemonThreadPool, prepared_threads

__all__ = [
    "OPAQUE_KEY",
    "ExitIfForked",
    "InterruptibleThread",
    "Producer",
    "RunningJob",
    "SocketHandle",
    "ThreadFuture",
    "Topic",
    "format_error",
    "handler_thread",
    "has_default_grace",
    "is_transient",
    "qualified_name",
    "register",
    "to_jsonb",
]

_CONFIRMATION_TTL: Final = 0.1
"""Seconds for which `RunningJob.confirm` trusts its last query, so that a large group does not need one per job."""


class Topic(NamedTuple):
    """The options of a topic for `register`."""

    pool: str
    limit: Limit | None = None


def register(
    queue: Queue,
    name: str,
    handler: Callable[[Claim], None],
    lifespan: Callable[[], Iterator[None]],
    topics: Mapping[str, Topic],
    schedules: Sequence[Schedule],
) -> None:
    """Register one *handler* for all *topics*, replacing what the integration *name* has registered before.

    The handler has no time limit. A call that would change nothing is allowed even after the queue has started.

    Raises:
        RegistrationError: A topic or a schedule's name is in use, or the queue was started.
    """
    state = queue_state(queue)
    integration = Integration(lifespan, topics, frozenset(schedule.name for schedule in schedules))
    if state.registry.integrations.get(name) == integration:
        return
    with state.registering(f"the tasks of {name}") as current:
        for registry in (current.copy(), current):  # first a copy, so that an error changes nothing
            registry.replace_integration(name, integration)
            for topic, (pool, limit) in topics.items():
                options = HandlerOptions(pool=pool, limit=limit, attempt_timeout="never")
                registry.add(topic, handler, options, queue.config)
            for schedule in schedules:
                registry.add_schedule(schedule)


@contextmanager
def handler_thread() -> Iterator[Callable[[Callable[[], object]], None]]:
    """In a lifespan, start the worker's first handler thread, and yield a function that runs a callable there.

    A worker with one slot runs all sync handlers in that thread. Context variables that the callable sets count as
    the lifespan's own.
    """
    threads = DaemonThreadPool("handler")
    prepared_threads.set(threads)

    def call(function: Callable[[], object]) -> None:
        context = contextvars.copy_context()
        threads.call(partial(context.run, function))
        for variable, value in context.items():
            variable.set(value)

    try:
        yield call
    finally:
        threads.close(timeout=0.1)


class Producer:
    """Enqueues and updates jobs in the database of *queue*.

    In a handler that runs in a `Queue.copy` of *queue*, it uses the database of that copy. Except for `add`, its
    methods use a second connection pool, because the caller may have the last connection of the application's pool.
    """

    def __init__(self, queue: Queue) -> None:
        self._state = queue_state(queue)

    def check_engine(self) -> None:
        """Raise `ConfigError` if the queue has an ``AsyncEngine``."""
        if self._state.is_bound and not isinstance(self._state.database.engine, Engine):
            raise ConfigError(["queue: calls of these tasks are sync, so it needs an Engine, got an AsyncEngine"])

    def enqueue(self, job: Job, timeout: SocketTimeout | None = None) -> None:
        """Insert *job* and commit. *timeout* limits each wait for the server."""
        check_own_shard(self._database(), job)
        with (
            check_out(self._engine(), timeout) as connection,
            standard_errors(connection.dialect),
            abort_after(timeout, connection.connection.driver_connection),
        ):
            enqueue_and_commit(connection, job)

    def add(self, session: Session, job: Job, task_name: str) -> None:
        """Add *job* to *session*. If the session is closed without a commit, the warning names *task_name*."""
        session.add(job)
        get_state(session).uncommitted.task_names.setdefault(job.topic, set()).add(task_name)

    def begin(self) -> AbstractContextManager[Connection]:
        """Return a context manager with a connection, which commits at the end."""
        return short_transaction(self._engine())

    def update_meta(
        self, connection: Connection, meta: Mapping[str, Any], *, key: str, values: Collection[str]
    ) -> list[tuple[UUID, JobState, dict[str, Any]]]:
        """Add *meta* to the unfinished jobs whose payload has one of *values* under *key*, except to failure hooks.

        Returns:
            The ID, the state and the new ``meta`` of each job.
        """
        jobs = connection.execute(update_unfinished(key, values), {"json": json.dumps(meta)})
        return [(job.id, JobState(job.state), json.loads(job.meta)) for job in jobs]

    def _engine(self) -> Engine:
        return self._database().engine_with_second_pool()

    def _database(self) -> Database:
        self.check_engine()
        running = running_queue.get()
        state = running if running and running.original is self._state else self._state
        return state.database


class RunningJob:
    """Lets an integration's handler update the row of its running job, and choose the exact outcome of the attempt."""

    def __init__(self, claim: Claim) -> None:
        state = claim_state(claim)
        self._records = cast("Callable[[Claim], AttemptSteps]", state.open_steps)(claim).records
        self._attempt, self._tracker = self._records.attempt, self._records.tracker
        self._confirmed_until = 0.0
        self._stack: str | None = None
        self.claim = claim
        self.meta = state.read_meta()
        """The job's ``meta`` at the time of the claim."""
        self.is_hook = HOOK_FOR in self.meta
        """Whether this is the ``on_failure`` job of another job."""
        self.expires_at = None if state.expires_at is None else datetime.fromtimestamp(state.expires_at, UTC)
        self.max_requeues = self._attempt.handler.options.max_requeues
        self.owns_process = self._tracker.retirement is not None
        """Whether ``brooq-worker run`` has started the process, as opposed to an application with a worker in it."""

    @property
    def has_ended(self) -> bool:
        """Whether the worker has abandoned the handler, as after a cancellation. `Claim.check` then raises."""
        return self._attempt.is_abandoned

    def delaying_shutdown(self) -> AbstractContextManager[None]:
        """Return a context manager for the whole handler. A signal waits for it, unless ``shutdown_grace`` is set."""
        self._attempt.outlasts_grace = True
        return self._tracker.task_status.running(self._attempt)

    def set_time_limit(self, seconds: float | None) -> None:
        """Have the supervisor kill the process if it is frozen after *seconds*. ``None`` removes the limit.

        Any thread may call this, within `delaying_shutdown`.
        """
        self._tracker.task_status.set_deadline(self._attempt, time.monotonic() + seconds if seconds else math.inf)

    def set_consequence_if_abandoned(self, consequence: str) -> None:
        """Give the text to log, instead of "the job will run again", if a shutdown abandons this attempt."""
        self._attempt.consequence_if_abandoned = consequence

    def confirm(self) -> None:
        """Ask the database whether the worker still owns the job. During an outage, wait as long as the lease holds.

        Raises:
            Interruption: The job has ended or its lease has run out, or the handler was interrupted while it waited.
        """
        self._call_if_owned(lambda: None)

    def enqueue(self, producer: Producer, job: Job) -> None:
        """Like `confirm`, and then commit *job*. Each try has the same ID, so a lost response causes no duplicate."""
        with limit_connect():
            self._call_if_owned(partial(producer.enqueue, job, self._limit_wait))

    def enqueue_within_lease(self, producer: Producer, job: Job) -> None:
        """Commit *job*, even if the running job was canceled. During an outage, wait until the lease ends.

        Raises:
            DBAPIError: The database is still unavailable, or the worker is stopping.
        """
        delays = reconnect_delays()
        while True:
            try:
                with limit_connect():
                    return producer.enqueue(job, self._limit_wait)
            except DBAPIError as error:
                lease_left = self._attempt.lease_end - time.monotonic()
                if not is_transient(error) or lease_left <= 0 or isinstance(self.claim.cause, Shutdown):
                    raise
            time.sleep(min(next(delays), lease_left))  # Claim.wait would raise in a canceled task

    def _call_if_owned(self, function: Callable[[], None]) -> None:
        delays = reconnect_delays()
        while True:
            try:
                if not self._is_owned():
                    break
                return function()
            except DBAPIError as error:
                if not is_transient(error):
                    raise
            self._confirmed_until = 0.0
            self.claim.wait(next(delays))
        self._tracker.on_lease_lost(self._attempt)
        raise self.claim.cause or LeaseLost("the attempt has ended")

    def _is_owned(self) -> bool:
        if self.has_ended:
            return False
        if (now := time.monotonic()) >= self._confirmed_until:
            if not self._records.is_owned():
                return False
            self._confirmed_until = now + _CONFIRMATION_TTL
        return time.monotonic() < self._attempt.lease_end

    @contextmanager
    def _limit_wait(self, socket: SocketHandle) -> Iterator[None]:
        """Have the watchdog abort a connection that no longer responds, while the lease leaves time for another try."""
        lease_left = self._attempt.lease_end - time.monotonic()
        self._attempt.watch_connection(socket, max_wait=max(lease_left / 4, CONNECT_TIMEOUT))
        try:
            yield
        finally:
            self._attempt.forget_connection()

    def update(self, meta: Mapping[str, Any], *, renew_attempts: bool = False, **columns: Any) -> dict[str, Any]:
        """Add *meta* to the job's ``meta``, set its *columns*, and commit. Return the new ``meta``.

        With *renew_attempts*, this attempt counts as the first. A replay does not get *meta*.

        Raises:
            Interruption: The worker no longer owns the job.
            PreserveAttempt: The database is unavailable.
        """
        if renew_attempts:
            columns |= renewed_attempts(is_running=True)
        try:
            merged: dict[str, Any] = self._records.update_job(meta, **columns)
        except DBAPIError as error:
            if is_transient(error):
                raise PreserveAttempt("the database is unavailable") from error
            raise
        claim_state(self.claim).has_progressed |= renew_attempts
        return merged

    def retry(self, error: BaseException, delay: timedelta) -> NoReturn:
        """End the attempt as ``failed`` and retry after *delay*, even if no attempts are left. No warning is logged."""
        raise ExactOutcome(replace(_dead(error), event=Event.FAILED, delay=delay, is_routine=True)) from error

    def fail(self, error: BaseException, *, is_logged: bool = False) -> NoReturn:
        """Make the job ``dead`` with *error* as its ``last_error``.

        Pass *is_logged* if the other library has logged the error, so that error trackers do not get it twice.
        """
        raise ExactOutcome(replace(_dead(error), is_logged=is_logged)) from error

    def abandon(self, error: BaseException) -> None:
        """Make the job ``dead`` with *error* now, without waiting for the handler. Any thread may call this."""
        trace = as_traceback(self._stack, error) if self._stack else None
        if self._attempt.abandon(MaxExecutionExceeded(str(error))):
            is_logged = self.owns_process and self._attempt.is_stuck  # by mark_stuck()
            self._tracker.settle(self._attempt, replace(_dead(error), traceback=trace, is_logged=is_logged))

    def mark_stuck(self, error: BaseException) -> None:
        """Run no further job in the handler's thread because of *error*. Any thread may call this.

        If the worker `owns_process`, the process retires. `abandon` stores the stack that the handler has now.
        """
        self._stack = self._attempt.stack()
        self._tracker.mark_stuck(self._attempt, format_error(error))


def _dead(error: BaseException) -> Outcome:
    return Outcome(Event.DEAD, error=format_error(error))
