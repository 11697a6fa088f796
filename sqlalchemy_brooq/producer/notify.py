"""Notify workers about enqueued and canceled jobs.

`send` reaches other processes with ``NOTIFY`` inside the transaction. `publish` calls the subscribers in this process
when it commits. Both are hints that may get lost, so workers also poll.

A notification is skipped while workers are still checking for jobs because of the previous one. The transaction may
outlast that, so skipped notifications are reconsidered as late as possible: after the commit of a session, and just
before that of a ``Connection``, which has no later event.
"""

from __future__ import annotations

import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, ExceptionContext, TwoPhaseTransaction, event
from sqlalchemy.dialects.postgresql.base import PGDialect

from sqlalchemy_brooq.db.errors import IN_FAILED_TRANSACTION, sqlstate
from sqlalchemy_brooq.db.schema import translated_schema
from sqlalchemy_brooq.db.sql.enqueue import notify
from sqlalchemy_brooq.states import CANCEL_PREFIX, RESOLVE_WAKEUP
from sqlalchemy_brooq.telemetry.logs import redact_tracebacks

log = redact_tracebacks(logging.getLogger(__name__))

THROTTLE_INTERVAL: Final = 0.020
"""Minimum seconds between two notifications for a topic. A notified worker keeps checking for longer than this."""
_MAX_PAYLOAD_BYTES: Final = 7_999
_PRUNE_THRESHOLD: Final = 1_000
"""The number of throttled topics above which expired entries are removed."""


class PendingChanges:
    """What an open transaction or savepoint has enqueued and canceled. See `CommittedChanges` for the attributes."""

    __slots__ = ("counts", "has_blocked", "holders", "schemas", "sent", "skipped")

    def __init__(self, counts: Mapping[tuple[str, bool], int] | None = None, holders: Iterable[str] = ()) -> None:
        self.counts = defaultdict(int, counts or {})
        self.holders = set(holders)
        self.has_blocked = False
        self.schemas: set[str | None] = set()
        self.sent: list[SentNotifications] = []
        self.skipped: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self.counts or self.holders)

    def merge(self, *others: PendingChanges) -> PendingChanges:
        """Add *others* to these changes, and return ``self``."""
        for other in others:
            for key, count in other.counts.items():
                self.counts[key] += count
            self.holders |= other.holders
            self.has_blocked |= other.has_blocked
            self.schemas |= other.schemas
            self.sent += other.sent
            self.skipped |= other.skipped
        return self

    def wakeups(self) -> set[str]:
        """Return the ``NOTIFY`` payloads for these changes."""
        wakeups = {topic for topic, created in self.counts if created}
        if self.has_blocked:
            wakeups.add(RESOLVE_WAKEUP)
        cancels = (f"{CANCEL_PREFIX}{holder}" for holder in self.holders)
        return wakeups.union(cancel for cancel in cancels if len(cancel.encode()) <= _MAX_PAYLOAD_BYTES)


class CommittedChanges(NamedTuple):
    """What a committed transaction has enqueued and canceled."""

    counts: Mapping[tuple[str, bool], int]
    """The number of enqueued jobs by ``(topic, created)``."""
    holders: frozenset[str]
    """The workers that hold the leases of the canceled jobs."""
    has_blocked: bool = False
    """Whether some of the new jobs have parents."""
    schemas: frozenset[str | None] = frozenset()
    """The schemas of the jobs, if known. ``None`` stands for the ``search_path``."""

    @property
    def topics(self) -> frozenset[str]:
        """The topics that have new jobs."""
        return frozenset(topic for topic, created in self.counts if created)


class SentNotifications(NamedTuple):
    """The topics for which a transaction has sent ``NOTIFY``."""

    dialect: Dialect
    """Identifies the database, since each engine has its own dialect object."""
    topics: frozenset[str]
    sent_at: float
    """In seconds of the monotonic clock."""
    schema: str | None = None


def send(connection: Connection, changes: PendingChanges, wakeups: set[str] | None = None) -> None:
    """Send the *wakeups* that are not throttled, by default all of *changes*. PostgreSQL delivers them on commit."""
    if isinstance(connection.get_transaction(), TwoPhaseTransaction):
        return  # PostgreSQL cannot prepare a transaction that has executed NOTIFY
    wakeups = changes.wakeups() if wakeups is None else wakeups
    due = _throttle.due(connection.dialect, wakeups, time.monotonic(), translated_schema(connection))
    changes.skipped |= wakeups - due
    send_unthrottled(connection, changes, due)


def send_unthrottled(connection: Connection, changes: PendingChanges, wakeups: set[str]) -> None:
    """Send all *wakeups*, and record them in *changes*."""
    changes.schemas.add(schema := translated_schema(connection))
    if wakeups:
        now = time.monotonic()
        channels = set() if schema else _search_path_channels.setdefault(connection.dialect, set())
        channels.update(connection.execute(notify(), {"wakeups": sorted(wakeups), "schema": schema}).scalars("channel"))
        if len(channels) == 1:  # if an engine switches its search_path, the throttle cannot tell its schemas apart
            topics = frozenset(wakeup for wakeup in wakeups if not wakeup.startswith(CANCEL_PREFIX))
            changes.sent.append(SentNotifications(connection.dialect, topics, now, schema))


def send_overdue(connection: Connection, changes: PendingChanges) -> None:
    """After a commit that outlasted the throttle interval, send the skipped notifications in a new transaction."""
    schema = translated_schema(connection)
    if overdue := _throttle.due(connection.dialect, changes.skipped, time.monotonic(), schema, committed=True):
        try:
            with connection.begin():
                send_unthrottled(connection, changes, overdue)
        except Exception:
            log.exception("could not notify the workers; the commit is not affected")


def is_throttled(connection: Connection, topic: str) -> bool:
    """Return whether a recent notification also covers a job of *topic* that is committed now."""
    return not _throttle.due(connection.dialect, (topic,), time.monotonic(), translated_schema(connection))


def subscribe(callback: Callable[[CommittedChanges], object]) -> Callable[[], None]:
    """Call *callback* after each commit in this process that enqueued or canceled jobs.

    It runs in the committing thread, so it must be fast. Its exceptions are logged. For a ``Connection`` without a
    session it is called just before the commit, when other transactions cannot see the rows yet.

    Returns:
        A function that ends the subscription.
    """
    token = object()
    _subscribers[token] = callback

    def unsubscribe() -> None:
        _subscribers.pop(token, None)

    return unsubscribe


def publish(changes: PendingChanges) -> None:
    """Report the *changes* of a committed transaction to the throttle and the subscribers."""
    if not changes:
        return
    for sent in changes.sent:
        _throttle.record(sent)
    holders, schemas = frozenset(changes.holders), frozenset(changes.schemas)
    committed = CommittedChanges(dict(changes.counts), holders, changes.has_blocked, schemas)
    for callback in _subscribers.copy().values():
        try:
            callback(committed)
        except Exception:
            log.exception("a subscriber failed on %r; the commit is not affected", committed)


def publish_on_commit(connection: Connection, changes: PendingChanges) -> None:
    """Publish *changes* when *connection* commits, unless the current transaction or savepoint is rolled back."""
    if connection not in _connection_states:
        _connection_states[connection] = _ConnectionState()
    _connection_states[connection].record(connection, changes)


class _Throttle:
    """Tracks the notifications that this process has committed recently."""

    def __init__(self) -> None:
        # (schema, topic) -> (time of the commit, seconds between NOTIFY and the commit)
        self._sent: WeakKeyDictionary[Dialect, dict[tuple[str | None, str], tuple[float, float]]] = WeakKeyDictionary()

    def due(
        self,
        dialect: Dialect,
        wakeups: Iterable[str],
        now: float,
        schema: str | None = None,
        *,
        committed: bool = False,
    ) -> set[str]:
        """Return the *wakeups* that have to be sent.

        One can be skipped if, when the transaction commits, workers will still be checking for jobs because of an
        earlier one. Unless it has *committed*, that is assumed to take as long as last time. Cancellations are never
        skipped.
        """
        recent = self._sent.get(dialect, {})
        due = set()
        for wakeup in wakeups:
            committed_at, duration = recent.get((schema, wakeup), (-math.inf, 0.0))
            if (now if committed else now + duration) >= committed_at + THROTTLE_INTERVAL:
                due.add(wakeup)
        return due

    def record(self, sent: SentNotifications) -> None:
        """Record the notifications of a committed transaction."""
        now = time.monotonic()
        recent = self._sent.setdefault(sent.dialect, {})
        if len(recent) > _PRUNE_THRESHOLD:
            recent = {key: entry for key, entry in recent.copy().items() if now < entry[0] + THROTTLE_INTERVAL}
            self._sent[sent.dialect] = recent
        for topic in sent.topics:
            recent[sent.schema, topic] = now, now - sent.sent_at

    def on_error(self, context: ExceptionContext) -> None:
        """Reset after an error outside of any statement, which may be a failed commit."""
        if context.statement is None:
            self._sent.pop(context.dialect, None)


class _ConnectionState:
    """Collects the changes in the open transaction of a ``Connection``, and publishes them when it commits."""

    def __init__(self) -> None:
        self._changes: list[PendingChanges] = []
        self._events: set[str] = set()
        self._savepoints: list[int] = []
        """The length of `_changes` at the start of each open savepoint."""
        self._untracked_start = 0
        """The same for savepoints that were opened before the listeners were registered."""

    def record(self, connection: Connection, changes: PendingChanges) -> None:
        """Add *changes*, and register the listeners that the current transaction needs.

        Registering is slow, so it is done on demand. It cannot be done on the engine, which other threads may be using.
        """
        if not self._events:
            self._listen(connection, commit=self._commit, rollback=self._reset)
        if "savepoint" not in self._events and connection.in_nested_transaction():
            self._untracked_start = len(self._changes)
            self._listen(connection, savepoint=self._push, release_savepoint=self._pop, rollback_savepoint=self._undo)
        if "commit_twophase" not in self._events and isinstance(connection.get_transaction(), TwoPhaseTransaction):
            self._listen(connection, commit_twophase=self._commit, rollback_twophase=self._reset)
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

    def _reset(self, *_: object) -> None:
        self._changes.clear()
        self._savepoints.clear()

    def _commit(self, connection: Connection, *_: object) -> None:
        changes = PendingChanges().merge(*self._changes)
        self._reset()
        try:
            send(connection, changes, changes.skipped)
        except BaseException as error:
            if sqlstate(error) == IN_FAILED_TRANSACTION:
                return  # the COMMIT will roll back
            connection.invalidate()  # SQLAlchemy assumes that a failed commit has ended the transaction
            raise
        publish(changes)


# These need no lock, which a fork could leave locked: every access is a single dictionary operation.
_throttle: Final = _Throttle()
_search_path_channels: Final[WeakKeyDictionary[Dialect, set[str]]] = WeakKeyDictionary()
_subscribers: Final[dict[object, Callable[[CommittedChanges], object]]] = {}
_connection_states: Final[WeakKeyDictionary[Connection, _ConnectionState]] = WeakKeyDictionary()

# On the class, because changing the listeners of an engine would break the threads that are calling them.
event.listen(PGDialect, "handle_error", _throttle.on_error)
