"""Tells workers of transactions that enqueue or cancel jobs: by ``NOTIFY`` in other processes, by callbacks in this
one.

Both are hints that may get lost; workers also poll. For a `Connection` without a session this module also collects what
its open transaction does. It remembers recent notifications, so that not every commit sends one.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, ExceptionContext, TwoPhaseTransaction, event

from sqlalchemy_brooq.db.sql.enqueue import notify
from sqlalchemy_brooq.states import CANCEL_PREFIX
from sqlalchemy_brooq.util.forks import fork_safe_lock

_logger = logging.getLogger(__name__)
THROTTLE_INTERVAL: Final = 0.020
"""Seconds after a notification in which no further one is sent. A worker that was woken looks again for longer."""
_MAX_NOTIFICATION: Final = 7_999
"""The most bytes in the payload of a notification."""
_MANY: Final = 1_000
"""If more notifications than this are remembered, the old ones are removed."""
_NOTHING: Final[Mapping[tuple[str, bool], int]] = MappingProxyType({})
_NEVER: Final = (float("-inf"), 0.0)


@dataclass(frozen=True, slots=True)
class CommittedChanges:
    """What a committed transaction has enqueued and canceled."""

    counts: Mapping[tuple[str, bool], int]
    """How many jobs were enqueued, by (topic, whether the job was created or existed already)."""
    holders: frozenset[str]
    """The workers that were running the jobs which were canceled."""

    @property
    def topics(self) -> frozenset[str]:
        """The topics that have new jobs."""
        return frozenset(topic for topic, created in self.counts if created)


class SentNotifications(NamedTuple):
    """The topics that a transaction has notified workers of."""

    dialect: Dialect
    """The engine's. Each engine has its own, so it identifies the database."""
    topics: frozenset[str]
    sent_at: float
    """When the notification was sent or left out, by the monotonic clock."""


class PendingChanges:
    """Collects what a transaction or a savepoint has enqueued and canceled."""

    __slots__ = ("announced", "counts", "holders")

    def __init__(self, counts: Mapping[tuple[str, bool], int] = _NOTHING, holders: Iterable[str] = ()) -> None:
        self.counts = defaultdict(int, counts)
        self.holders = set(holders)
        self.announced: list[SentNotifications] = []

    def __bool__(self) -> bool:
        return bool(self.counts or self.holders)

    def merge(self, other: PendingChanges) -> None:
        """Add what *other* counted."""
        for told, count in other.counts.items():
            self.counts[told] += count
        self.holders |= other.holders
        self.announced += other.announced

    def wakeups(self) -> set[str]:
        """Return the payloads of the notifications to send."""
        wakeups = {topic for topic, created in self.counts if created}
        cancels = (f"{CANCEL_PREFIX}{holder}" for holder in self.holders)
        wakeups.update(cancel for cancel in cancels if len(cancel.encode()) <= _MAX_NOTIFICATION)
        return wakeups


class _Subscribers:
    """The callbacks of this process that are called after commits."""

    def __init__(self) -> None:
        self._lock = fork_safe_lock()
        self._callbacks: tuple[Callable[[CommittedChanges], object], ...] = ()

    def subscribe(self, callback: Callable[[CommittedChanges], object]) -> Callable[[], None]:
        """Call *callback* after each commit in this process that has enqueued or canceled jobs.

        It runs in the thread that commits, so it must be fast. Exceptions are logged. For a ``Connection`` without a
        session it is called just before the commit, when other transactions can't see the rows yet.

        Returns:
            A function that ends the subscription.
        """
        with self._lock:
            self._callbacks = (*self._callbacks, callback)

        def unsubscribe() -> None:
            with self._lock:
                self._callbacks = tuple(other for other in self._callbacks if other is not callback)

        return unsubscribe

    def publish(self, tally: PendingChanges) -> None:
        """Call the callbacks with what a committed transaction did."""
        if not tally:
            return
        for announcement in tally.announced:
            _recent.record(announcement)
        note = CommittedChanges(dict(tally.counts), frozenset(tally.holders))
        for callback in self._callbacks:
            try:
                callback(note)
            except Exception:
                _logger.exception("a subscriber failed on %r; the commit stands", note)


class _Throttle:
    """The notifications that this process has sent recently, in transactions that have committed.

    It needs no lock, which could stay locked in a forked process: each step is a single operation of a dictionary.
    """

    def __init__(self) -> None:
        self._sent: WeakKeyDictionary[Dialect, dict[str, tuple[float, float]]] = WeakKeyDictionary()

    def due(self, dialect: Dialect, wakeups: Iterable[str], now: float) -> set[str]:
        """Return those of *wakeups* that have to be sent now.

        A notification can be left out if workers still look for jobs when the transaction commits, because of an
        earlier notification. The commit is expected to take as long as the last one. Cancels are always sent.
        """
        sent = self._sent.get(dialect)
        if sent is None:
            return set(wakeups)
        due = set()
        for wakeup in wakeups:
            moment, took = sent.get(wakeup, _NEVER)
            if now + took >= moment + THROTTLE_INTERVAL:
                due.add(wakeup)
        return due

    def record(self, announcement: SentNotifications) -> None:
        """Remember the notifications of a transaction that has committed."""
        now = time.monotonic()
        sent = self._sent.setdefault(announcement.dialect, {})
        if len(sent) > _MANY:
            sent = self._sent[announcement.dialect] = {
                topic: told for topic, told in list(sent.items()) if now < told[0] + THROTTLE_INTERVAL
            }
        for topic in announcement.topics:
            sent[topic] = now, now - announcement.sent_at

    def forget(self, context: ExceptionContext) -> None:
        """Forget all notifications after an error that belongs to no statement: it may be the commit that has
        failed.
        """
        if context.statement is None:
            self._sent.pop(context.dialect, None)


_subscribers: Final = _Subscribers()
subscribe: Final = _subscribers.subscribe
publish: Final = _subscribers.publish
_recent: Final = _Throttle()


def is_quiet(connection: Connection, topic: str) -> bool:
    """Return whether a job of *topic*, if it is committed now, needs no notification because of an earlier one."""
    return not _recent.due(connection.dialect, (topic,), time.monotonic())


def wake(connection: Connection, wakeups: set[str]) -> SentNotifications:
    """Notify the workers of other processes. PostgreSQL delivers the notifications when the transaction commits.

    Those that are not needed are left out: see `_Throttle.due`. In a two-phase transaction nothing is sent, since
    PostgreSQL can't prepare a transaction that has notified.
    """
    now = time.monotonic()
    due: set[str] = set()
    if not isinstance(connection.get_transaction(), TwoPhaseTransaction):
        due = _recent.due(connection.dialect, wakeups, now)
    if due:
        connection.execute(notify(), {"wakeups": sorted(due)})
    topics = frozenset(wakeup for wakeup in due if not wakeup.startswith(CANCEL_PREFIX))
    return SentNotifications(connection.dialect, topics, now)


def keep(connection: Connection, tally: PendingChanges) -> None:
    """Publish *tally* when the transaction of *connection* commits, unless it or its savepoint is rolled back."""
    ledger = _ledgers.get(connection)
    if ledger is None:
        ledger = _ledgers[connection] = _Ledger()
    ledger.watch(connection)
    ledger.tallies.append(tally)


class _Ledger:
    """Collects what the open transaction of a connection does, and publishes it when the transaction commits."""

    __slots__ = ("_older", "_savepoints", "_watched", "tallies")

    def __init__(self) -> None:
        self.tallies: list[PendingChanges] = []
        self._watched: set[str] = set()
        self._savepoints: list[int] = []
        """The length of `tallies` when each of the open savepoints began."""
        self._older = 0
        """The same for savepoints that were open before we listened for them."""

    def watch(self, connection: Connection) -> None:
        """Register listeners for the ends of transactions on *connection*; those for savepoints only if it has one.

        Each listener takes time to register. They can't be registered on the engine, since other threads may use it.
        """
        if not self._watched:
            self._listen(connection, "commit", self._on_commit)
            self._listen(connection, "rollback", self._on_rollback)
            if not event.contains(connection.dialect, "handle_error", _recent.forget):
                event.listen(connection.dialect, "handle_error", _recent.forget)
        if "savepoint" not in self._watched and connection.in_nested_transaction():
            # Nothing was done in the savepoints that are open: otherwise we would have registered the listeners then.
            self._older = len(self.tallies)
            self._listen(connection, "savepoint", self._on_savepoint)
            self._listen(connection, "release_savepoint", self._on_release_savepoint)
            self._listen(connection, "rollback_savepoint", self._on_rollback_savepoint)
        if "commit_twophase" not in self._watched and isinstance(connection.get_transaction(), TwoPhaseTransaction):
            self._listen(connection, "commit_twophase", self._on_commit)
            self._listen(connection, "rollback_twophase", self._on_rollback)

    def _listen(self, connection: Connection, name: str, listener: Callable[..., object]) -> None:
        self._watched.add(name)
        event.listen(connection, name, listener)

    def _on_savepoint(self, *_: Any) -> None:
        self._savepoints.append(len(self.tallies))

    def _on_release_savepoint(self, *_: Any) -> None:
        self._left()

    def _on_rollback_savepoint(self, *_: Any) -> None:
        del self.tallies[self._left() :]

    def _left(self) -> int:
        """Remove the innermost savepoint, and return the length of `tallies` when it began."""
        return self._savepoints.pop() if self._savepoints else self._older

    def _on_rollback(self, *_: Any) -> None:
        self.tallies.clear()
        self._savepoints.clear()

    def _on_commit(self, *_: Any) -> None:
        told = PendingChanges()
        for tally in self.tallies:
            told.merge(tally)
        self._on_rollback()
        publish(told)


_ledgers: Final[WeakKeyDictionary[Connection, _Ledger]] = WeakKeyDictionary()


def send(connection: Connection, changes: PendingChanges) -> None:
    """Notify the workers of other processes about *changes*."""
    changes.announced.append(wake(connection, changes.wakeups()))
