"""Makes ``session.add(Job(...))`` work: event listeners write new jobs just before the flush that would insert them.

If the flush inserted them, an idempotency key that exists would be an error, and the consumer's transaction would fail.
So they are inserted before it with ``ON CONFLICT DO NOTHING``, many in a statement. Their objects are then persistent,
and the flush has nothing to insert.

The listeners are registered on the class `sqlalchemy.orm.Session`, so that this works in every session, without a call
to set it up. A session without jobs pays for an ``isinstance`` for each added object, and for a look into its ``info``
in each flush and commit.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from enum import Enum, auto
from typing import Any, Final, cast
from uuid import UUID
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.attributes import flag_dirty, instance_state

from sqlalchemy_brooq import payload, tracing
from sqlalchemy_brooq.errors import InvalidJob, PayloadError
from sqlalchemy_brooq.models import BIND_ARGUMENTS, MAPPER, WRITING, Job
from sqlalchemy_brooq.payload import Serializer
from sqlalchemy_brooq.producer import insert, instances, notify
from sqlalchemy_brooq.producer.insert import Answer, Draft
from sqlalchemy_brooq.producer.notify import PendingChanges
from sqlalchemy_brooq.states import Enqueued
from sqlalchemy_brooq.util.compat import add_quietly, is_flushing, json_serializer

# Keeps track of the jobs in a session's transaction: what to write, what to tell workers, and what to undo.
#
# There is one `SessionState` for each session; it is created when the first job is added. The listeners in
# `unit_of_work` decide what to do with rows and objects.


_KEY: Final = "sqlalchemy_brooq"
"""The key of the book in `Session.info`."""


class Stage(Enum):
    """The progress of the flush that is running."""

    BEGUN = auto()
    """The jobs that were added before are not written yet."""
    WRITTEN = auto()
    """They are written. A job that is added now was not among them."""
    FLUSHED = auto()
    """The flush is done. A job that is added now waits for the next one."""


class SessionState:
    """The jobs of a session's transaction: which are still to be written, and what to undo if it is rolled back.

    Args:
        announcing: Whether workers are notified as soon as jobs are written. This is so once the commit has begun;
            before that, the notifications are collected.
    """

    def __init__(self, *, announcing: bool) -> None:
        self.announcing = announcing
        self.committing = False
        """Whether the session's commit has begun."""
        self.stage = Stage.WRITTEN
        """The initial value is for a book that is created during a flush, in which our listener was not called."""
        self.watching = False
        """Whether our listener for flushes is registered on the session."""
        self.added: list[Job] = []
        """Jobs to write before the next flush."""
        self.left: list[Job] = []
        """Jobs that were added during a flush, and that the flush inserts."""
        self.gave_way: dict[Job, Job] = {}
        """Jobs that were added during a flush, each with the object that the session had for the same row already."""
        self.returned: list[object] = []
        """Objects of any class that were inserted, and that a rollback has made transient again."""
        self._announced: set[str] = set()
        self._tallies: dict[SessionTransaction, PendingChanges] = {}
        self._saved: WeakKeyDictionary[Job, tuple[SessionTransaction, dict[str, Any]]] = WeakKeyDictionary()
        self._shown: WeakKeyDictionary[Job, SessionTransaction] = WeakKeyDictionary()

    def waiting(self, session: Session) -> list[Job]:
        """Return the pending jobs, in the order in which they were added."""
        return [job for job in self.added if is_pending(session, job)]

    def save(self, session: Session, job: Job) -> None:
        """Save the attributes of *job*, to restore them if the transaction or savepoint is rolled back."""
        self._saved.setdefault(job, (_innermost(session), instances.snapshot(job)))

    def showed(self, session: Session, job: Job) -> None:
        """Remember that *job* has values that this transaction has written, to expire them if it is rolled back."""
        self._shown.setdefault(job, _innermost(session))

    def note(self, session: Session, tally: PendingChanges) -> None:
        """Add *tally* to that of the session's transaction, and notify workers if the commit has begun."""
        transaction = _innermost(session)
        if (known := self._tallies.get(transaction)) is None:
            self._tallies[transaction] = tally
        else:
            known.merge(tally)
        self.announce(session)

    def announce(self, session: Session) -> None:
        """Send the notifications that were not sent yet, if the commit has begun."""
        if not self.announcing or session.in_nested_transaction():
            return
        wakeups = set[str]().union(*(tally.wakeups() for tally in self._tallies.values())) - self._announced
        if wakeups:
            self._announced |= wakeups
            # session.connection() raises in a session that is committed within `with session.begin_nested()`.
            transaction = _innermost(session)
            announcement = notify.wake(transaction.connection(MAPPER, clause=WRITING), wakeups)
            self._tallies.setdefault(transaction, PendingChanges()).announced.append(announcement)

    def take_back(self, ended: SessionTransaction) -> None:
        """Restore the jobs that were written in *ended*, which was rolled back, or in savepoints within it.

        When a flush fails, *ended* is the flush's own part of the transaction. SQLAlchemy has then rolled back the
        savepoint or transaction around it as well. If that is a savepoint, there may be no event for it.
        """
        while not ended.nested and ended.parent is not None:
            ended = ended.parent
        self.left.clear()
        moved = set()
        for job, (transaction, saved) in list(self._saved.items()):
            if _within(transaction, ended):
                del self._saved[job]
                if instances.restore(job, saved):
                    moved.add(job)
        if moved:
            for owner in self.returned:
                instances.point_anew(owner, moved)
        self.returned.clear()
        for job, transaction in list(self._shown.items()):
            if _within(transaction, ended):
                del self._shown[job]
                instances.forget_state(job)
        for transaction in [one for one in self._tallies if _within(one, ended)]:
            del self._tallies[transaction]

    def is_open(self) -> bool:
        """Return whether there is anything for `take_back` or `close` to do. What was done to jobs has a tally."""
        return bool(self.announcing or self.added or self._tallies)

    def close(self) -> PendingChanges:
        """Reset the book for the next transaction, and return what the last one did."""
        done = PendingChanges()
        for tally in self._tallies.values():
            done.merge(tally)
        for kept in (
            *(self.left, self.gave_way, self.returned),
            *(self._announced, self._tallies, self._saved, self._shown),
        ):
            if kept:  # testing is faster than clearing an empty one
                kept.clear()
        self.announcing = self.committing = False
        return done


def existing_book(session: Session) -> SessionState | None:
    """Return the book of *session*; ``None`` if the session never had a job."""
    book: SessionState | None = session.info.get(_KEY)
    return book


def book_of(session: Session) -> SessionState:
    """Return the book of *session*, and create it if there is none."""
    book = existing_book(session)
    if book is None:
        # Nothing tells whether a running flush belongs to a commit, so in that case notifications are not delayed.
        book = session.info[_KEY] = SessionState(announcing=is_flushing(session))
    return book


def get_connection(session: Session) -> Connection:
    """Return the session's connection to the database that has the table ``job``.

    Our statements use it instead of ``session.execute()``, so that the session's events, autoflush and loader criteria
    don't apply to them.
    """
    return session.connection(bind_arguments=BIND_ARGUMENTS)


def is_pending(session: Session, job: Job) -> bool:
    """Return whether *job* is pending in *session*: added, and not written yet."""
    return instance_state(job).key is None and job in session


def _innermost(session: Session) -> SessionTransaction:
    """Return the session's innermost savepoint, or else its transaction. A session that has a job always has one."""
    return cast("SessionTransaction", session.get_nested_transaction() or session.get_transaction())


def _within(inner: SessionTransaction | None, outer: SessionTransaction) -> bool:
    while inner is not None and inner is not outer:
        inner = inner.parent
    return inner is not None


def enqueue(session: Session, job: Job) -> Enqueued:
    """Insert *job* now; its object is persistent in *session* afterwards.

    With autoflush, jobs that were added to the session before are inserted first. While a flush is running, a job that
    can't conflict with another one is left to the flush, and is pending until it ends.
    """
    state = instance_state(job)
    fresh = job not in session
    if state.session_id is not None:
        session.add(job)  # raises where the object is another session's
    if state.identity is not None:
        session.add(job)
        return Enqueued(state.identity[0], created=False)
    if is_flushing(session) and _can_be_left(job):
        _drafts(session, [job])
        add_quietly(session, job)
        return Enqueued(job.id, created=fresh)
    if fresh and (tracer := tracing.active) is not None:
        tracer.stamp(job)
    before = book_of(session).waiting(session) if session.autoflush else []
    _write(session, [*before, job])
    return Enqueued(job.id, created=bool(job.created))


def connect(session: Session) -> Connection:
    """Return the session's connection to the database that has the table ``job``.

    With autoflush, jobs that were added to the session are inserted first, as a session does before any query.
    """
    book = existing_book(session)
    if book is not None and session.autoflush and not is_flushing(session):
        _write(session, book.waiting(session))
    return get_connection(session)


def write_pending(session: Session, jobs: Iterable[Job]) -> None:
    """Insert those of *jobs* that are pending in *session*."""
    _write(session, [job for job in jobs if is_pending(session, job)])


def note(session: Session, tally: PendingChanges) -> None:
    """Publish *tally* once the session's transaction has committed, unless its savepoint is rolled back."""
    book_of(session).note(session, tally)


def show(session: Session, job_id: UUID, values: dict[str, Any]) -> None:
    """Set *values* on the objects that *session* has for a row, without marking them as changed."""
    for job in instances.all_held(session, job_id):
        instances.show(job, values)
        book_of(session).showed(session, job)


def serializer_of(session: Session) -> Serializer | None:
    """Return the ``json_serializer`` of the engine that the session uses for jobs, if it has one. Does not connect."""
    return json_serializer(session.get_bind(**BIND_ARGUMENTS).dialect)


def _write(session: Session, jobs: Sequence[Job]) -> None:
    """Insert *jobs*, and make their objects represent the rows.

    Raises:
        InvalidJob: A job is not valid. It has left the session, and no SQL was sent.
    """
    jobs = list(dict.fromkeys(jobs))
    if not jobs:
        return
    drafts = _drafts(session, jobs)
    book, tally = book_of(session), PendingChanges()
    connection, shown = get_connection(session), not _expires_soon(session, book)
    whole = shown and (connection.dialect.is_async or not session.expire_on_commit)
    answers = insert.write(connection, drafts, moments=shown, whole=whole, copying=False)
    existing: list[tuple[Job, Answer]] = []
    for job, draft in zip(jobs, drafts, strict=True):
        answer = answers[draft.id]
        answers[draft.id] = answer._replace(created=False)  # for another object with the same id
        book.save(session, job)
        tally.counts[draft.topic, answer.created] += 1
        if answer.created:
            instances.become(session, job, answer)
        else:
            existing.append((job, answer))
    book.note(session, tally)
    if existing:
        _settle_existing(session, existing)


def _expires_soon(session: Session, book: SessionState) -> bool:
    """Return whether the session is committing, and will expire its objects afterwards.

    Then the times of new rows are not fetched with them. Whoever reads one before it expires loads it.
    """
    return book.committing and session.expire_on_commit and not session.twophase


def _settle_existing(session: Session, jobs: Iterable[tuple[Job, Answer]]) -> None:
    """Make objects represent rows that existed already. Called last, since the session may just have got objects for
    them.

    Raises:
        InvalidJob: The session is about to delete one of these rows.
    """
    refusal: InvalidJob | None = None
    deleted, holders = session.deleted, dict[Job, Job]()
    for job, answer in jobs:
        holder = instances.held(session, job, answer.id)
        if holder is None:
            instances.stand_for(session, job, answer)
        elif holder in deleted:
            _dismiss(session, job)
            refusal = refusal or InvalidJob(
                f"a job of topic {job.topic} has the key of job {answer.id}, which this session is about to delete:"
                " flush the deletion first"
            )
        else:
            holders[job] = holder
    instances.give_way(session, holders)
    if is_flushing(session):
        book_of(session).gave_way.update(holders)
    if refusal is not None:
        raise refusal


def _drafts(session: Session, jobs: Iterable[Job]) -> list[Draft]:
    """Validate *jobs*, and return what to write. Jobs that are not valid leave the session, so that its next flush
    works.

    Raises:
        InvalidJob: The first job that is not valid.
    """
    serializer = serializer_of(session)
    drafts: list[Draft] = []
    refusal: InvalidJob | None = None
    for job in jobs:
        try:
            drafts.append(insert.draft(job, serializer))
        except InvalidJob as error:
            refusal = refusal or error
            _dismiss(session, job)
    if refusal is not None:
        raise refusal
    return drafts


def _dismiss(session: Session, job: Job) -> None:
    if job in session:
        session.expunge(job)


def _can_be_left(job: Job) -> bool:
    """Return whether a flush can insert *job*: it has no key, no row yet, and no delay that the database has to add."""
    values = job.__dict__
    return (
        not values.get("idempotency_key")
        and job.created is None
        and ("available_at" not in values or isinstance(values["available_at"], datetime))
    )


@event.listens_for(Session, "transient_to_pending")
def _on_added(session: Session, instance: object) -> None:
    """Remember a new job for the next flush; write it now if a flush is running that has already called our
    listener.
    """
    if not isinstance(instance, Job):
        return
    if (tracer := tracing.active) is not None:
        tracer.stamp(instance)
    book = book_of(session)
    if not book.watching and not is_flushing(session):
        # On the session, since its listeners are called after those of the class: so the consumer's own listeners still
        # find new jobs in `session.new`, and may change them or add some.
        event.listen(session, "before_flush", _write_waiting)
        book.watching = True
    if not is_flushing(session) or book.stage is not Stage.WRITTEN:
        book.added.append(instance)
    elif _can_be_left(instance):
        _drafts(session, [instance])
        book.save(session, instance)
        book.left.append(instance)
    else:
        _write(session, [instance])


@event.listens_for(Session, "before_flush")
def _on_flush(session: Session, *_: object) -> None:
    book = existing_book(session)
    if book is None:
        _check_changed(session)
        return
    book.stage = Stage.BEGUN
    book.gave_way.clear()
    if not book.watching:
        _write_waiting(session)


def _check_changed(session: Session) -> None:
    """Validate the changed payload and meta of persistent jobs before the flush updates their rows.

    Assignment can't validate all of it: the engine's serializer may refuse a value, and a payload may have been changed
    in place and marked with ``flag_modified()``.

    Raises:
        PayloadError: A value can't be stored. The change is undone, so that the next flush works.
    """
    refusal: InvalidJob | None = None
    for job in session.dirty:
        for name in instances.changed_documents(job) if isinstance(job, Job) else ():
            try:
                payload.encode_payload(job.__dict__[name], serializer_of(session), f"the {name}")
            except PayloadError as error:
                refusal = refusal or error
                session.expire(job, [name])
    if refusal is not None:
        raise refusal


def _write_waiting(session: Session, *_: object) -> None:
    """Insert the jobs that were added since the last flush, including those that the consumer's listeners have
    added.
    """
    _check_changed(session)
    book = book_of(session)
    waiting = book.waiting(session)
    book.stage = Stage.WRITTEN
    if waiting:
        _write(session, waiting)
        if _tells(session) and (job := instances.held(session, waiting[-1], waiting[-1].id)) is not None:
            flag_dirty(job)  # otherwise the flush has nothing to do, and doesn't call the consumer's listeners
    book.added.clear()


def _tells(session: Session) -> bool:
    """Return whether *session* has listeners besides ours that are called after a flush."""
    return len(session.dispatch.after_flush) > 1 or bool(session.dispatch.after_flush_postexec)


@event.listens_for(Session, "after_transaction_create")
def _after_transaction_create(session: Session, _transaction: SessionTransaction) -> None:
    # Called when a flush begins to execute. If a listener of the consumer's runs `order.job = Job(...)`, the job is
    # added before the attribute of the order is set. So only now the order can be pointed at the job's replacement.
    book = existing_book(session)
    if book is not None and is_flushing(session):
        instances.redirect(session, book.gave_way)
        book.gave_way.clear()


@event.listens_for(Session, "after_flush")
def _after_flush(session: Session, _context: object) -> None:
    """Count the jobs that were left to the flush."""
    if (book := existing_book(session)) is None:
        return
    book.stage = Stage.FLUSHED
    tally = PendingChanges()
    for job in book.left:
        if job.created is None:
            job.created = True
            tally.counts[job.topic, True] += 1
    book.left.clear()
    if tally:
        book.note(session, tally)


@event.listens_for(Session, "before_commit")
def _before_commit(session: Session) -> None:
    book = existing_book(session)
    if book is not None and not session.in_nested_transaction():
        # The flush of the commit follows: from now on workers are notified of jobs as they are written.
        book.announcing = book.committing = True
        book.announce(session)


@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    book = existing_book(session)
    if book is None or session.in_nested_transaction():
        return
    done = book.close()
    bind = session.get_bind(**BIND_ARGUMENTS) if done else None
    if isinstance(bind, Connection) and bind.in_transaction():
        notify.keep(bind, done)  # the session joined a transaction that is still open
    else:
        notify.publish(done)


@event.listens_for(Session, "persistent_to_transient")
def _on_returned(session: Session, instance: object) -> None:
    if (book := existing_book(session)) is not None:
        book.returned.append(instance)


@event.listens_for(Session, "after_soft_rollback")
def _after_soft_rollback(session: Session, ended: SessionTransaction) -> None:
    if (book := existing_book(session)) is not None:
        book.take_back(ended)


@event.listens_for(Session, "after_transaction_end")
def _after_transaction_end(session: Session, ended: SessionTransaction) -> None:
    book = existing_book(session)
    if book is None or not book.is_open():
        return
    if ended.parent is None:
        # `session.close()` rolls back without calling the listeners for a rollback. After a commit nothing is open.
        book.take_back(ended)
        book.added = book.waiting(session)
        book.close()
    elif ended.nested:
        book.announce(session)  # during a commit, a listener of the consumer's may have enqueued jobs in a savepoint


def start_notifying(session: Session) -> None:
    """Send the pending notifications of *session* now, and later ones as soon as their jobs are inserted."""
    if (book := existing_book(session)) is not None:
        book.announcing = True
        book.announce(session)
