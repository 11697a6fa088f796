"""Settles attempts that write more than their outcome: transactional handlers, chained jobs, ``on_success``
callbacks.

Everything is written in one transaction, so either all of it commits or nothing. The outcome is the last statement
before the commit: if the lease was lost in the meantime, the transaction is rolled back.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, Transaction, TwoPhaseTransaction, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from sqlalchemy_brooq.claim import Claim, callback, chained
from sqlalchemy_brooq.db.connection import READ_COMMITTED, abort_connection
from sqlalchemy_brooq.db.errors import DATA_EXCEPTION, LOCK_ERRORS, format_error, sqlstate
from sqlalchemy_brooq.db.sql.common import is_blocking_lock_holder, set_lock_timeout
from sqlalchemy_brooq.errors import BrooqError, LifecycleError, TransactionMisused
from sqlalchemy_brooq.models import BIND_ARGUMENTS, Job
from sqlalchemy_brooq.producer import api
from sqlalchemy_brooq.producer.session import start_notifying
from sqlalchemy_brooq.states import Event, LogEvent, Outcome
from sqlalchemy_brooq.telemetry.logs import format_traceback
from sqlalchemy_brooq.util.compat import is_flushing
from sqlalchemy_brooq.util.forks import ExitIfForked
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.attempt import Attempt, AttemptTracker, Stage
from sqlalchemy_brooq.worker.eventloop import run_in_thread, running_loop
from sqlalchemy_brooq.worker.events import claim_fields
from sqlalchemy_brooq.worker.results import Results
from sqlalchemy_brooq.worker.store import (
    CLAIM_STATUSES,
    LOCKED_RETRY_DELAY,
    SETTLE,
    Settlement,
    claim_parameters,
    settlement_parameters,
)

# Passes a session to transactional handlers and callbacks, and prevents that they end its transaction.
#
# The engine has to commit the transaction together with the outcome. This module also closes the session, whatever
# state
# the handler has left it in.


COMMITS: Final = {False: ("commit",), True: ("prepare_twophase", "commit_twophase")}
ROLLBACK: Final = {False: "rollback", True: "rollback_twophase"}
"""The events of a connection that mean a commit, and a rollback; by whether its transaction is a two-phase one."""
ENDING: Final = re.compile(
    r"(?:\s|--[^\n]*+|/\*(?:[^*]|\*(?!/))*+\*/)*+"
    r"(?:commit|end|abort|prepare\s+transaction|rollback(?!\s+(?:(?:work|transaction)\s+)?to\b))\b",
    re.IGNORECASE,
)
"""Matches SQL that ends a transaction, but not ``ROLLBACK TO SAVEPOINT``."""
ENDED: Final = (
    "the worker ends this transaction, your code must not: return to commit it, raise to roll it back, and use"
    " session.begin_nested() for a part that may fail"
)
FLUSH_FAILED: Final = (
    "a flush failed, and what was written was rolled back with it; to go on all the same, put what may fail"
    " into `with session.begin_nested():`"
)
LOST: Final = "the connection of this transaction is gone, and what was written with it"


class GuardedSession:
    """A session with a transaction of the engine. For an `AsyncSession` all methods must be called with
    ``run_sync``.

    A transaction can be ended by the session, by its connection, or by a transaction object of either. All of these
    trigger the connection's events, whose listeners raise `TransactionMisused` here.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self.connection: Connection
        self._root: SessionTransaction | None = None
        self._transaction: Transaction | None = None
        self._driver: Any = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._listening = False
        self._lent = False
        self._doubtful = False

    def begin(self) -> None:
        """Connect, and begin the transaction.

        If the session has several binds, that of the table ``job`` is used. The isolation level is READ COMMITTED: with
        REPEATABLE READ, writing the outcome would fail if the heartbeat has renewed the lease in the meantime.
        """
        if not self.session.in_transaction():
            self.session.begin()  # for a sessionmaker with autobegin=False
        self.connection = self.session.connection(
            bind_arguments=BIND_ARGUMENTS, execution_options={"isolation_level": READ_COMMITTED}
        )
        self._driver = self.connection.connection.driver_connection
        self._loop = running_loop()
        self._root = self.session.get_transaction()
        self._transaction = self.connection.get_transaction()

    @contextlib.contextmanager
    def lent(self) -> Iterator[None]:
        """Prevent that the transaction is ended while the block runs.

        Raises:
            TransactionMisused: It was ended nevertheless, because the handler has caught the exception, or a flush has
                failed.
        """
        self._listen()
        self._lent = True
        try:
            with ExitIfForked():
                yield
        finally:
            self._lent = False
        self._check()

    def finish(self) -> None:
        """Write what is pending in the session, so that the commit has nothing left to write."""
        while (savepoint := self.session.get_nested_transaction()) is not None:
            savepoint.commit()  # the handler has not closed it
        self.session.flush()
        start_notifying(self.session)

    def commit(self) -> None:
        """Commit the transaction."""
        try:
            self.session.commit()
        except BaseException:
            self._doubtful = True
            raise

    def let_go(self) -> None:
        """Close the session, which rolls back if it was not committed.

        The connection goes back to the pool. If its state is not known, it is closed instead: the next user could
        otherwise get a connection that still has a transaction.
        """
        try:
            if self._doubtful:
                self.session.invalidate()
            else:
                self.session.close()
        except Exception as error:  # noqa: BLE001 - it broke, so that the server rolls back; no outcome changes with that
            log.warning("a session could not be closed, its connection is dropped: %s", format_error(error))
            self._doubtful = True
        if self._doubtful and self._transaction is not None and not self.connection.closed:
            with contextlib.suppress(Exception):
                self.connection.invalidate()
            with contextlib.suppress(Exception):
                self.connection.close()

    def break_off(self) -> bool:
        """Break the connection, because the server doesn't answer. May be called from any thread.

        Returns:
            False if the driver doesn't give access to its socket.
        """
        self._doubtful = True  # closing the session may not need the server, and so not find out
        if self._loop is None or not hasattr(self._driver, "terminate"):
            return abort_connection(self._driver)
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._driver.terminate)  # asyncpg has no `fileno`
            return True
        return False

    def _listen(self) -> None:
        if self._listening:
            return
        self._listening = True
        kind = isinstance(self._transaction, TwoPhaseTransaction)
        for name in COMMITS[kind]:
            event.listen(self.connection, name, self._on_commit)
        event.listen(self.connection, ROLLBACK[kind], self._on_rollback)
        event.listen(self.connection, "before_cursor_execute", self._on_statement)

    def _check(self) -> None:
        session, transaction = self.session, self._transaction
        same = session.get_transaction() is self._root
        if same and not session.is_active:
            raise TransactionMisused(FLUSH_FAILED)
        active = transaction is not None and transaction.is_active
        if not (same and active and self.connection.get_transaction() is transaction):
            self._doubtful = True
            raise TransactionMisused(ENDED)
        if self.connection.invalidated:
            raise TransactionMisused(LOST)

    def _on_commit(self, *_: Any) -> None:
        self._refuse()

    def _on_rollback(self, *_: Any) -> None:
        if not is_flushing(self.session):  # a flush that fails rolls back by itself, and raises
            self._refuse()

    def _on_statement(self, _connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        if self._lent and ENDING.match(statement):
            raise TransactionMisused(ENDED)

    def _refuse(self) -> None:
        if self._lent:
            self._doubtful = True
            raise TransactionMisused(ENDED)


LOCK_WAIT: Final = "500ms"
"""How long an insert of chained jobs waits for a lock before it is tried again; less than ``deadlock_timeout``."""

TOUCHED: Final = (
    "the job's own row was changed in the transaction that settles it, which was rolled back: raise brooq.CancelJob to"
    " call the job off"
)

Aside = Callable[[Callable[[], None]], Awaitable[None]]
T = TypeVar("T")


class LockConflict(BrooqError, RuntimeError):  # noqa: N818 - names the situation
    """Another transaction has locked the job's row, and the outcome can't be written.

    Either it held the lock until the lease ended, or it waits for a row that the handler has written. The latter is a
    deadlock that PostgreSQL doesn't detect, since we don't wait for the lock but try again and again.
    """


class CommitState:
    """The progress of a settling transaction."""

    __slots__ = ("outcome", "written")

    def __init__(self) -> None:
        self.outcome: Outcome | None = None
        """The outcome to write; ``None`` until the attempt is concluded."""
        self.written = False
        """Whether the transaction has committed."""

    def commit(self, loan: GuardedSession) -> None:
        """Commit the transaction. The caller may not get to note that itself: its task can be canceled meanwhile."""
        loan.commit()
        self.written = True


class TransactionRunner:
    """Runs and settles these attempts, each in a session of its own.

    Args:
        desk: Records what happens to attempts.
        results: Converts return values to JSON text.
        sessions: Makes a `Session`.
        async_sessions: Makes an `AsyncSession`; ``None`` if the queue has a plain engine.
        aside: Runs a blocking function without blocking the event loop.
    """

    def __init__(
        self,
        tracker: AttemptTracker,
        results: Results,
        sessions: Callable[[], Session],
        async_sessions: Callable[[], AsyncSession] | None,
        aside: Aside = run_in_thread,
    ) -> None:
        self._tracker = tracker
        self._results = results
        self._sessions = sessions
        self._async_sessions = async_sessions
        self._aside = aside

    # -- on a thread, with a Session

    def transactional(self, attempt: Attempt, call: Callable[[Session], Any]) -> None:
        """Run a plain transactional handler, and commit its outcome together with what it has written.

        Args:
            attempt: The attempt.
            call: Calls the handler with a session.
        """
        self._run(attempt, call)

    def settle_with(self, attempt: Attempt, text: str | None) -> None:
        """Call the callbacks, enqueue the chained jobs and write the outcome of a handler that has succeeded.

        Args:
            attempt: The attempt.
            text: The handler's result as JSON text, if it is kept.
        """
        self._run(attempt, text=text)

    def _run(self, attempt: Attempt, call: Callable[[Session], Any] | None = None, text: str | None = None) -> None:
        with self._recorded(attempt) as sealing, self._opened(attempt) as loan:
            if call is not None:
                with loan.lent():
                    text = self._results.text(attempt, call(loan.session))
            if callback(attempt.claim, 0) is not None:
                with loan.lent():
                    _call_back(attempt.claim, loan.session)
            self._prepare(attempt, loan)
            attempt.await_server(loan.break_off)
            if not attempt.conclude():
                return  # the watchdog was faster: closing the session rolls it back
            sealing.outcome = Outcome(Event.DONE, result=text)
            while (written := self._fence(attempt, loan, sealing.outcome)) is None:
                time.sleep(LOCKED_RETRY_DELAY)
            if written:
                sealing.commit(loan)

    @contextlib.contextmanager
    def _opened(self, attempt: Attempt) -> Iterator[GuardedSession]:
        loan = GuardedSession(self._sessions())
        try:
            loan.begin()
            attempt.lent = loan.break_off
            yield loan
        finally:
            attempt.await_server(loan.break_off)
            loan.let_go()
            attempt.abort = None

    # -- in the loop, with an AsyncSession

    async def atransactional(self, attempt: Attempt) -> None:
        """`transactional` for an async handler."""
        await self._arun(attempt, partial(attempt.handler.function, attempt.claim))

    async def asettle_with(self, attempt: Attempt, text: str | None) -> None:
        """`settle_with` for an async handler. With a plain engine it runs on a thread, since its callbacks may
        block.
        """
        if self._async_sessions is None:
            await self._aside(lambda: self.settle_with(attempt, text))
        else:
            await self._arun(attempt, text=text)

    async def _arun(
        self, attempt: Attempt, call: Callable[[AsyncSession], Awaitable[Any]] | None = None, text: str | None = None
    ) -> None:
        """`_run` without blocking the event loop."""
        with self._recorded(attempt) as sealing:
            async with self._aopened(attempt) as (session, loan):
                if call is not None:
                    with loan.lent():
                        text = self._results.text(attempt, await call(session))
                if callback(attempt.claim, 0) is not None:
                    with loan.lent():
                        await _acall_back(attempt.claim, session)
                await _spawn(session, self._prepare, attempt, loan)
                attempt.await_server(loan.break_off)
                if not attempt.conclude():
                    return
                outcome = sealing.outcome = Outcome(Event.DONE, result=text)
                while (written := await _spawn(session, self._fence, attempt, loan, outcome)) is None:  # noqa: ASYNC110 - a row's lock has no event
                    await asyncio.sleep(LOCKED_RETRY_DELAY)
                if written:
                    await _spawn(session, sealing.commit, loan)

    @contextlib.asynccontextmanager
    async def _aopened(self, attempt: Attempt) -> AsyncIterator[tuple[AsyncSession, GuardedSession]]:
        if self._async_sessions is None:
            raise LifecycleError("an async transactional handler needs a queue with an AsyncEngine")
        session = self._async_sessions()
        loan = GuardedSession(session.sync_session)
        try:
            await _spawn(session, loan.begin)
            attempt.lent = loan.break_off
            yield session, loan
        finally:
            attempt.await_server(loan.break_off)
            try:
                await _spawn(session, loan.let_go)
            finally:
                attempt.abort = None

    # -- both

    @contextlib.contextmanager
    def _recorded(self, attempt: Attempt) -> Iterator[CommitState]:
        """Record the end of an attempt, once its session is closed.

        Exceptions from before the attempt was concluded are raised: they are the handler's, or are treated like these.
        """
        sealing = CommitState()
        try:
            yield sealing
        except BaseException as error:
            if sealing.outcome is None:
                raise
            if not sealing.written:
                self._failed(attempt, error)
                return
        if sealing.written and sealing.outcome is not None:
            self._tracker.mark_written(attempt, sealing.outcome)
            attempt.outcome = sealing.outcome
        elif sealing.outcome is not None:
            # The row was not ours any more. Usually the lease is lost, and then this failure isn't written either. But
            # the handler may have changed the job's row itself. That is rolled back now, so the job is still ours, and
            # needs an outcome.
            if attempt.span is not None:
                attempt.span.end(None)
            self._tracker.fail(attempt, TransactionMisused(TOUCHED))

    def _prepare(self, attempt: Attempt, loan: GuardedSession) -> None:
        """Write everything but the outcome: enqueue the chained jobs, and flush the session."""
        # A job that has a row already needn't be enqueued.
        jobs = [job for job in chained(attempt.claim) if instance_state(job).key is None]
        for job in jobs:
            job.meta = {**(job.meta or {}), "chained_by": str(attempt.claim.id)}
        if any(job.idempotency_key for job in jobs):
            _enqueue_in_turns(attempt, loan, jobs)
        elif jobs:
            api.enqueue_many(loan.session, jobs)
        loan.finish()

    def _fence(self, attempt: Attempt, loan: GuardedSession, outcome: Outcome) -> bool | None:
        """Write the outcome with the statement of the pump, which never waits for a lock.

        Returns:
            True if it was written, False if the lease is lost, ``None`` if another transaction has locked the row.

        Raises:
            Standoff: The row is locked, and trying again would not help.
        """
        claim, connection = attempt.claim, loan.connection
        if self._write(claim, connection, outcome):
            attempt.mark_unconfirmed(outcome)
            return True
        fate = connection.execute(CLAIM_STATUSES, claim_parameters(self._tracker.worker, [claim])).first()
        if fate is None or not fate.held:
            return False
        if time.monotonic() >= attempt.lease_end:
            raise LockConflict(f"the row of job {claim.id} was held by somebody else until its lease ran out")
        if connection.scalar(is_blocking_lock_holder(), {"job_id": claim.id}):
            raise LockConflict(f"whoever holds the row of job {claim.id} waits for what its handler has written")
        attempt.settling_since = time.monotonic()  # for the watchdog: the server still answers
        return None

    def _write(self, claim: Claim, connection: Connection, outcome: Outcome) -> bool:
        """Write *outcome*, and without its result if the database refuses that. Returns whether the row was updated."""
        parameters = {"worker": self._tracker.worker, **settlement_parameters([Settlement(claim, outcome)])}
        if outcome.result is None:
            return not connection.execute(SETTLE, parameters).scalar_one()
        try:
            with connection.begin_nested():
                return not connection.execute(SETTLE, parameters).scalar_one()
        except DBAPIError as error:
            if not (sqlstate(error) or "").startswith(DATA_EXCEPTION):
                raise
            text = "the result of %s %s can't be stored; the job is done without it: %s"
            extra = {"event": LogEvent.RESULT_LEFT_OUT.value, **claim_fields(claim)}
            log.error(text, claim.topic, claim.id, format_error(error), extra=extra)
            return self._write(claim, connection, replace(outcome, result=None))

    def _failed(self, attempt: Attempt, error: BaseException) -> None:
        """Settle the attempt as failed, because its transaction has failed.

        If the transaction has committed nevertheless, and only the answer was lost, the fence prevents this write.
        """
        trace = format_traceback(error)
        if attempt.span is not None:
            attempt.span.trace = trace
        self._tracker.reporter.raised(attempt.claim, trace)
        self._tracker.fail(attempt, error)


def _call_back(claim: Claim, session: Session) -> None:
    for call in _each(claim):
        answer = call(session)
        if inspect.isawaitable(answer):
            if inspect.iscoroutine(answer):
                answer.close()
            raise TypeError(f"on_success() was given {call!r}, which is async: here it takes a plain function")


async def _acall_back(claim: Claim, session: AsyncSession) -> None:
    for call in _each(claim):
        answer = call(session)
        if not inspect.isawaitable(answer):
            raise TypeError(f"on_success() was given {call!r}, which is not async: here it takes an async function")
        await answer


def _each(claim: Claim) -> Iterator[Callable[[Any], Any]]:
    """Yield the callbacks of *claim* in order, including those that are added by a callback. Then the claim is
    closed.
    """
    number = 0
    while (found := callback(claim, number)) is not None:
        yield found
        number += 1


def _enqueue_in_turns(attempt: Attempt, loan: GuardedSession, jobs: Sequence[Job]) -> None:
    """Enqueue jobs with idempotency keys, which may have to wait for another transaction that writes the same keys.

    Each try waits for a short time, and then releases its locks by rolling back to a savepoint. So a deadlock ends
    before PostgreSQL detects it, and cancels one of the transactions.
    """
    while True:
        try:
            with loan.session.begin_nested():
                before = loan.connection.scalar(set_lock_timeout(), {"limit": LOCK_WAIT})
                api.enqueue_many(loan.session, jobs)
                loan.connection.execute(set_lock_timeout(), {"limit": before})
        except DBAPIError as error:
            if sqlstate(error) not in LOCK_ERRORS or attempt.stage is not Stage.RUNNING:
                raise
        else:
            return


async def _spawn(session: AsyncSession, work: Callable[..., T], *arguments: Any) -> T:
    """Run the sync function *work* in the greenlet of *session*, even if the task is canceled in the meantime.

    The cancellation is meant for the handler, and could leave the connection in an undefined state. It is raised once
    *work* has succeeded.
    """
    task = asyncio.ensure_future(session.run_sync(lambda _: work(*arguments)))
    canceled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            canceled = error
    if canceled is not None and not task.cancelled() and task.exception() is None:
        raise canceled
    return task.result()
