"""The ways in which applications hold a session, crossed with the number of slots and with what a job does.

The rules for sessions are settled: a change that repairs one cell tends to break another. A cell that is not supported
is expected to fail, and gives the reason from "Sessions" in ``docs/reference/tasks.md``.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import Context, copy_context
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any, NamedTuple

import pytest
from flask import Flask, has_app_context
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, func, inspect, select, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.flask import init_app
from tests.support.logs import logged_events
from tests.support.queues import MakeQueue, add_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

OpenSession = Callable[[], AbstractContextManager[Session]]


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"

    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


# How the application holds its session

HOLDERS = ["sessionmaker", "module", "scoped", "factory", "factory_no_expire", "init_app", "pushed_context"]
"""A ``module`` has one ``Session``. A ``factory`` is a ``scoped_session`` that is the queue's ``session_factory``."""


def hold_session(holder: str, queue: brooq.Queue, engine: Engine, stack: ExitStack) -> OpenSession:
    """Set up the application, and return what its tasks call to get their session."""
    if holder == "sessionmaker":
        return sessionmaker(engine)
    if holder == "module":
        session = stack.enter_context(Session(engine))
        return lambda: nullcontext(session)
    if holder in {"init_app", "pushed_context"}:
        app, db = Flask("shop"), SQLAlchemy()
        app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
        db.init_app(app)
        with app.app_context():
            stack.callback(db.engine.dispose)
        if holder == "init_app":
            init_app(queue, app, db)
        else:
            stack.enter_context(app.app_context())
            db.session.get(Account, 1)  # as at import, in the main thread
        return lambda: nullcontext(db.session())

    scoped = scoped_session(sessionmaker(engine, expire_on_commit=holder != "factory_no_expire"))
    if holder != "scoped":
        queue.bind(engine, session_factory=scoped)
    return lambda: nullcontext(stack.enter_context(scoped()))  # closed when the test ends


# What a job does


@dataclass
class Habits:
    """Each public method is the body of a task that means to add 1 to the sum of all balances."""

    open_session: OpenSession
    cached: Account | None = None

    def commits(self, session: Session) -> None:
        session.add(Account(balance=1))
        session.commit()

    def forgets(self, session: Session) -> None:
        session.add(Account(balance=1))
        session.flush()

    def forgets_in_callback(self, _session: Session) -> None:
        def callback(_: Session) -> None:
            with self.open_session() as own:
                self.forgets(own)

        brooq.current_claim().on_success(callback)

    def fails_once(self, session: Session) -> None:
        session.execute(update(Account).values(balance=Account.balance + 1))
        self._commit_in_retry(session)

    def reads_cached(self, session: Session) -> None:
        account = self._cached_account(session)
        state = inspect(account)
        assert not state.expired or state.session in {session, None}, "this would query through another job's session"
        assert account.balance == 0
        self.commits(session)

    def changes_cached(self, session: Session) -> None:
        self._cached_account(session).balance += 1
        session.commit()

    def hands_over(self, session: Session) -> None:
        session.add(account := Account(balance=0))
        session.commit()
        self._change_after_helper_thread(session, account)

    def hands_over_cached(self, session: Session) -> None:
        self._change_after_helper_thread(session, self._cached_account(session))

    def _change_after_helper_thread(self, session: Session, account: Account) -> None:
        context = copy_context() if has_app_context() else Context()  # db.session needs Flask's context to query
        with ThreadPoolExecutor() as helper:
            helper.submit(context.run, lambda: account.balance).result(WAIT_TIMEOUT)
        account.balance += 1
        self._commit_in_retry(session)

    def _cached_account(self, session: Session) -> Account:
        if self.cached is None:
            self.cached = session.get_one(Account, 1)
            session.commit()
        return self.cached

    def _commit_in_retry(self, session: Session) -> None:
        if brooq.current_claim().attempt == 1:
            raise ConnectionError
        session.commit()


HABITS = [name for name in vars(Habits) if not name.startswith("_") and callable(getattr(Habits, name))]
FORGETTING = {"forgets", "forgets_in_callback"}
FAILING = {"fails_once", "hands_over", "hands_over_cached"}


# The table


class Cell(NamedTuple):
    holder: str
    slots: int
    kind: str
    habit: str

    def why_unsupported(self) -> str | None:
        has_own_context = self.holder == "init_app" or (self.holder == "pushed_context" and self.slots > 1)
        is_scoped = self.holder in {"scoped", "factory", "factory_no_expire"}

        if self.kind == "async" and self.habit in FORGETTING | FAILING and (is_scoped or self.holder == "module"):
            return "async tasks need middleware that ends their transactions"
        if "cached" not in self.habit:
            return None
        if has_own_context or self.holder == "sessionmaker":
            return "a cached object is detached when the session of its job closes"
        changes_thread = self.slots > 1 and self.kind == "sync"
        if changes_thread and is_scoped and (self.holder, self.habit) != ("factory_no_expire", "reads_cached"):
            return "with several slots, a cached object may only be read, and only with expire_on_commit=False"
        if changes_thread and self.holder == "module" and self.habit in FAILING:
            return "a job that only queries another thread's session may not count as its user"
        return None


DEFAULT_CELL = Cell("scoped", 1, "sync", "hands_over")


def table() -> Iterator[Any]:
    for cell in itertools.starmap(Cell, itertools.product(HOLDERS, [1, 2], ["sync", "async"], HABITS)):
        marks = [] if cell == DEFAULT_CELL else [pytest.mark.extended]
        if reason := cell.why_unsupported():
            marks.append(pytest.mark.xfail(reason=f"not supported: {reason}", raises=AssertionError, strict=True))
        yield pytest.param(cell, marks=marks, id="-".join(map(str, cell)))


@contextmanager
def alternating_threads(queue: brooq.Queue, engine: Engine) -> Iterator[Callable[[], None]]:
    """Run *queue*, and yield a function that keeps the free one of two threads busy and frees the other."""
    started = SimpleQueue[threading.Event]()
    release = threading.Event()

    @queue.task
    def occupy() -> None:
        started.put(released := threading.Event())
        released.wait(WAIT_TIMEOUT)

    def switch() -> None:
        nonlocal release
        if queue.config.workers > 1:
            add_jobs(engine, occupy.job())
            previous, release = release, started.get(timeout=WAIT_TIMEOUT)
            previous.set()

    with queue:
        try:
            yield switch
        finally:
            release.set()


@pytest.mark.parametrize("cell", list(table()))
def test_habit(engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, cell: Cell) -> None:
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Account(balance=0))
    queue = make_queue(engine, workers=cell.slots, max_attempts=2, poll_interval="10ms")

    def work() -> None:
        with habits.open_session() as session:
            getattr(habits, cell.habit)(session)

    async def awork() -> None:
        work()

    def run(job: brooq.Job) -> tuple[str, int | None]:
        """Return the job's state and attempts, and the sum of all balances after it."""
        add_jobs(engine, job)
        eventually(lambda: job_row(engine, job.id)["state"] in {"done", "dead"})
        with engine.connect() as connection:
            total = connection.scalar(select(func.sum(Account.balance)))
        return "{state} {attempts}".format_map(job_row(engine, job.id)), total

    task: Any = queue.task(awork if cell.kind == "async" else work)
    results = []
    with ExitStack() as stack:
        habits = Habits(hold_session(cell.holder, queue, engine, stack))
        with alternating_threads(queue, engine) as switch_threads:
            for _ in range(2):
                switch_threads()
                results.append(run(task.job()))

    outcome = "done 2" if cell.habit in FAILING else "done 1"
    totals = [0, 0] if cell.habit in FORGETTING else [1, 2]
    is_warned = cell.habit in FORGETTING and cell.holder != "sessionmaker"  # there, the task's own close() discards
    assert results == [(outcome, total) for total in totals]
    assert len(logged_events(caplog, "WritesDiscarded")) == is_warned
