"""Tell workers about the jobs that a transaction has enqueued and canceled.

Other processes get a ``NOTIFY``, and the subscribers in this process are called. Both are hints that may get lost, so
workers also poll.

``NOTIFY`` is sent after the commit, in a transaction of its own. A transaction that notifies holds a server-wide lock
until its commit is flushed, and a transaction without writes has nothing to flush. Only a ``Connection`` notifies
inside its transaction, because it has no event after the commit.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Dialect, TwoPhaseTransaction, event

from sqlalchemy_brooq.db.errors import IN_FAILED_TRANSACTION, ConnectionClosedError, format_error, sqlstate
from sqlalchemy_brooq.db.schema import translated_schema
from sqlalchemy_brooq.db.sql.enqueue import job_table_oid, notify
from sqlalchemy_brooq.db.transactions import Transactions, is_autocommit, single_statement
from sqlalchemy_brooq.states import CANCEL_PREFIX, RESOLVE_WAKEUP
from sqlalchemy_brooq.telemetry.logs import redact_tracebacks
from sqlalchemy_brooq.util.log import SafeLogger

log: Final = SafeLogger(redact_tracebacks(logging.getLogger(__name__)))

THROTTLE_INTERVAL: Final = 0.005
"""Minimum seconds between two notifications for a topic. A notified worker keeps checking for longer than this."""
_MAX_PAYLOAD_BYTES: Final = 7_999
_MAX_THROTTLED_TOPICS: Final = 1_000


@dataclass(slots=True)
class JobChanges:
    """What a transaction or savepoint has enqueued and canceled."""

    counts: Counter[tuple[str, bool]] = field(default_factory=Counter)
    """The number of enqueued jobs by ``(topic, created)``."""
    topics: set[str] = field(default_factory=set)
    """The topics whose workers should look for jobs."""
    owners: set[str] = field(default_factory=set)
    """The workers that own the canceled jobs, and must interrupt their handlers."""
    wakes_resolver: bool = False
    """Whether the resolver has work: some of the new jobs have parents, or a message was sent."""
    tables: set[int] = field(default_factory=set)
    """The OIDs of the job tables that were written. After the commit, the ``search_path`` may find another table."""

    def count(self, topic: str, *, created: bool, scheduled: bool = False) -> None:
        """Record that a job of *topic* was enqueued. Workers are not notified of a job *scheduled* for later."""
        self.counts[topic, created] += 1
        if created and not scheduled:
            self.topics.add(topic)

    def merge(self, other: JobChanges) -> None:
        """Add *other* to these changes."""
        self.counts.update(other.counts)
        self.topics |= other.topics
        self.owners |= other.owners
        self.wakes_resolver |= other.wakes_resolver
        self.tables |= other.tables

    def find_table(self, connection: Connection) -> None:
        """Look up the OID of the job table, unless an insert has returned it. Call this before the commit."""
        if not self.tables and self.wakeups():
            self.tables.update(connection.scalars(job_table_oid(), {"schema": translated_schema(connection)}))

    def wakeups(self) -> set[str]:
        """Return the ``NOTIFY`` payloads for these changes."""
        cancels = (f"{CANCEL_PREFIX}{owner}" for owner in self.owners)
        wakeups = self.topics.union(cancel for cancel in cancels if len(cancel.encode()) <= _MAX_PAYLOAD_BYTES)
        if self.wakes_resolver:
            wakeups.add(RESOLVE_WAKEUP)
        return wakeups


Subscriber = Callable[[JobChanges, str | None], object]


def subscribe(callback: Subscriber) -> Callable[[], object]:
    """Call *callback* after each commit in this process that changed jobs. Return a function that unsubscribes.

    The callback gets the changes and the `translated_schema`, and must be fast. Its exceptions are logged. For a
    ``Connection`` without a session, it is called just before the commit, when the rows are not visible yet.
    """
    token = object()
    _subscribers[token] = callback
    return partial(_subscribers.pop, token, None)


@contextmanager
def transaction(transactions: Transactions) -> Iterator[tuple[Connection, JobChanges]]:
    """Yield a connection in a new transaction, and the `JobChanges` to report after its commit."""
    changes = JobChanges()
    with transactions() as connection:
        yield connection, changes
        changes.find_table(connection)
    _publish(connection, changes)
    _send(transactions, _notifications(connection, changes, throttle=False), connection.dialect)


def report(connection: Connection, changes: JobChanges) -> None:
    """Report *changes* now if *connection* has committed them, and otherwise when it does."""
    if connection.in_transaction() and not is_autocommit(connection):
        if connection not in _connection_states:
            _connection_states[connection] = _ConnectionState()
        _connection_states[connection].add(connection, changes)
    else:
        _publish(connection, changes)
        _send(partial(single_statement, connection), _notifications(connection, changes), connection.dialect)


def _publish(connection: Connection, changes: JobChanges) -> None:
    if changes.counts or changes.topics or changes.owners or changes.wakes_resolver:
        for callback in _subscribers.copy().values():
            try:
                callback(changes, translated_schema(connection))
            except Exception:
                log.exception("a subscriber failed on %r; the commit is not affected", changes)


def _notifications(connection: Connection, changes: JobChanges, *, throttle: bool = True) -> list[dict[str, Any]]:
    """Return the parameters of `notify` for each table. With *throttle*, omit the topics that were just notified."""
    now = time.monotonic()
    sent_at = _sent_at.setdefault(connection.dialect, {}) if throttle else {}  # each engine has its own dialect
    if len(sent_at) > _MAX_THROTTLED_TOPICS:
        sent_at.clear()
    notifications = []
    for table in changes.tables:
        due = [each for each in changes.wakeups() if now >= sent_at.get((table, each), -math.inf) + THROTTLE_INTERVAL]
        sent_at.update({(table, each): now for each in due if not each.startswith(CANCEL_PREFIX)})
        if due:
            notifications.append({"wakeups": sorted(due), "table": table, "schema": translated_schema(connection)})
    return notifications


def _send(transactions: Transactions, notifications: list[dict[str, Any]], dialect: Dialect) -> None:
    for parameters in notifications:
        # A worker that stops does not wait for the notifications of its services. The other workers poll.
        with _ignore_failure(dialect), suppress(ConnectionClosedError), transactions() as connection:
            connection.execute(notify(limit_wait=True), parameters)


@contextmanager
def _ignore_failure(dialect: Dialect, *, committing: Connection | None = None) -> Iterator[None]:
    """Suppress the error of a notification, and log it unless the previous notification failed too.

    The error is raised if it has invalidated the connection that is *committing*, because the transaction is then lost.
    """
    try:
        yield
    except Exception as error:  # the application's listeners may raise anything
        if committing is not None and committing.invalidated:
            raise
        if dialect not in _failing:
            log.warning("could not notify the workers, which will find the jobs by polling: %s", format_error(error))
        _failing.add(dialect)
    else:
        _failing.discard(dialect)


class _ConnectionState:
    """Collects the changes in the open transaction of a ``Connection``, and reports them just before it commits."""

    def __init__(self) -> None:
        self._changes: list[JobChanges] = []
        self._events: set[str] = set()
        self._savepoints: list[int] = []
        """The length of `_changes` at the start of each open savepoint."""
        self._untracked_start = 0
        """The length of `_changes` when the savepoint listeners were registered.

        The start of a savepoint that was already open was not seen. Its rollback undoes the changes from here on.
        """

    def add(self, connection: Connection, changes: JobChanges) -> None:
        """Add *changes*, and register the listeners that the current transaction needs.

        Registering is slow, so it is done on demand. The engine's listeners must not change while threads use it.
        """
        if not self._events:
            self._listen(connection, commit=self._commit, rollback=self._reset)
        if "savepoint" not in self._events and connection.in_nested_transaction():
            self._untracked_start = len(self._changes)
            self._listen(connection, savepoint=self._push, release_savepoint=self._pop, rollback_savepoint=self._undo)
        if "commit_twophase" not in self._events and isinstance(connection.get_transaction(), TwoPhaseTransaction):
            self._listen(connection, commit_twophase=self._commit_twophase, rollback_twophase=self._reset)
        self._changes.append(changes)

    def _listen(self, connection: Connection, **listeners: Callable[..., object]) -> None:
        self._events.update(listeners)
        for name, listener in listeners.items():
            event.listen(connection, name, listener)

    def _push(self, *_: object) -> None:
        self._savepoints.append(len(self._changes))

    def _pop(self, *_: object) -> int:
        return self._savepoints.pop() if self._savepoints else self._untracked_start

    def _undo(self, *_: object) -> None:
        del self._changes[self._pop() :]

    def _reset(self, *_: object) -> JobChanges:
        """Forget the changes of the transaction, and return them."""
        merged = JobChanges()
        for changes in self._changes:
            merged.merge(changes)
        self._changes.clear()
        self._savepoints.clear()
        return merged

    def _commit(self, connection: Connection) -> None:
        changes = self._reset()
        try:
            for parameters in _notifications(connection, changes):
                # Only the notification may fail. After an error of the savepoint itself, COMMIT would roll back.
                savepoint = connection.begin_nested()
                end_savepoint = savepoint.rollback
                with _ignore_failure(connection.dialect, committing=connection):
                    connection.execute(notify(), parameters)
                    end_savepoint = savepoint.commit
                end_savepoint()
        except BaseException as error:
            if sqlstate(error) == IN_FAILED_TRANSACTION:
                return  # an earlier error of the application has aborted the transaction
            connection.invalidate()  # SQLAlchemy assumes that a failed commit has ended the transaction
            raise
        _publish(connection, changes)

    def _commit_twophase(self, connection: Connection, *_: object) -> None:
        _publish(connection, self._reset())  # PostgreSQL cannot prepare a transaction that has executed NOTIFY


# Every access to these collections is a single operation, so they need no lock, which a fork could leave locked.
_sent_at: Final[WeakKeyDictionary[Dialect, dict[tuple[int, str], float]]] = WeakKeyDictionary()
_failing: Final[WeakSet[Dialect]] = WeakSet()
_subscribers: Final[dict[object, Subscriber]] = {}
_connection_states: Final[WeakKeyDictionary[Connection, _ConnectionState]] = WeakKeyDictionary()
