"""The ways in which applications hold a session, crossed with the number of slots and with what a job does.

Each cell runs two jobs, one after the other. With two slots, sync jobs run in different threads. `hold_session`
explains the rows, `Habits` the columns, and `RESULTS` the cells. A cell with a letter is not supported: `UNSUPPORTED`
gives the reason, and the cell records what happens nevertheless.

The rules for sessions are settled, because a change that repairs one cell tends to break another.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import Context, copy_context
from dataclasses import dataclass
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest
from flask import Flask, has_app_context
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import URL, Engine, func, inspect, select, text, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.flask import init_app
from tests.support.databases import Admin, fresh_database
from tests.support.engines import make_engine
from tests.support.logs import logged_events
from tests.support.queues import MakeQueue, add_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

if TYPE_CHECKING:
    from pytest_postgresql.executors import NoopExecutor

WRITING = """
holder             slots  kind   commits  forgets  forgets_in_callback  fails_once  hands_over
sessionmaker       1      sync   ok       lost     lost                 retried     retried
sessionmaker       2      sync   ok       lost     lost                 retried     retried
sessionmaker       1      async  ok       lost     lost                 retried     retried
sessionmaker       2      async  ok       lost     lost                 retried     retried
module             1      sync   ok       warns    warns                retried     retried
module             2      sync   ok       warns    warns                retried     retried
module             1      async  ok       lost(A)  lost(A)              twice(A)    twice(A)
module             2      async  ok       lost(A)  lost(A)              twice(A)    twice(A)
scoped             1      sync   ok       warns    warns                retried     retried
scoped             2      sync   ok       warns    warns                retried     retried
scoped             1      async  ok       lost(A)  lost(A)              twice(A)    twice(A)
scoped             2      async  ok       lost(A)  lost(A)              twice(A)    twice(A)
factory            1      sync   ok       warns    warns                retried     retried
factory            2      sync   ok       warns    warns                retried     retried
factory            1      async  ok       lost(A)  lost(A)              twice(A)    twice(A)
factory            2      async  ok       lost(A)  lost(A)              twice(A)    twice(A)
factory_no_expire  1      sync   ok       warns    warns                retried     retried
factory_no_expire  2      sync   ok       warns    warns                retried     retried
factory_no_expire  1      async  ok       lost(A)  lost(A)              twice(A)    twice(A)
factory_no_expire  2      async  ok       lost(A)  lost(A)              twice(A)    twice(A)
init_app           1      sync   ok       warns    warns                retried     retried
init_app           2      sync   ok       warns    warns                retried     retried
init_app           1      async  ok       warns    warns                retried     retried
init_app           2      async  ok       warns    warns                retried     retried
pushed_context     1      sync   ok       warns    warns                retried     retried
pushed_context     2      sync   ok       warns    warns                retried     retried
pushed_context     1      async  ok       warns    warns                retried     retried
pushed_context     2      async  ok       warns    warns                retried     retried
"""

CACHING = """
holder             slots  kind   reads_cached  changes_cached  hands_over_cached
sessionmaker       1      sync   dies(B)       dies(B)         retry_lost(B)
sessionmaker       2      sync   dies(B)       dies(B)         retry_lost(B)
sessionmaker       1      async  dies(B)       dies(B)         retry_lost(B)
sessionmaker       2      async  dies(B)       dies(B)         retry_lost(B)
module             1      sync   ok            ok              retried
module             2      sync   ok            ok              2nd_twice(D)
module             1      async  ok            ok              twice(A)
module             2      async  ok            ok              twice(A)
scoped             1      sync   ok            ok              retried
scoped             2      sync   foreign(C)    2nd_lost(C)     2nd_retry_warns(C)
scoped             1      async  ok            ok              twice(A)
scoped             2      async  ok            ok              twice(A)
factory            1      sync   ok            ok              retried
factory            2      sync   foreign(C)    2nd_lost(C)     2nd_retry_warns(C)
factory            1      async  ok            ok              twice(A)
factory            2      async  ok            ok              twice(A)
factory_no_expire  1      sync   ok            ok              retried
factory_no_expire  2      sync   ok            2nd_lost(C)     2nd_retry_lost(C)
factory_no_expire  1      async  ok            ok              twice(A)
factory_no_expire  2      async  ok            ok              twice(A)
init_app           1      sync   dies(B)       dies(B)         retry_lost(B)
init_app           2      sync   dies(B)       dies(B)         retry_lost(B)
init_app           1      async  dies(B)       dies(B)         retry_lost(B)
init_app           2      async  dies(B)       dies(B)         retry_lost(B)
pushed_context     1      sync   dies(B)       dies(B)         retry_lost(B)
pushed_context     2      sync   dies(B)       dies(B)         retry_lost(B)
pushed_context     1      async  dies(B)       dies(B)         retry_lost(B)
pushed_context     2      async  dies(B)       dies(B)         retry_lost(B)
"""

UNSUPPORTED = {
    "A": "outside Flask, async tasks need middleware",
    "B": "ORM objects are detached when their session closes",
    "C": "with several slots, sync tasks may only read cached objects, of a factory with expire_on_commit=False",
    "D": "a job that only queries another thread's session may not count as its user",
}
"""The reasons that "Sessions" in ``docs/reference/tasks.md`` gives."""


class Result(NamedTuple):
    """What two jobs have led to, each of which means to add 1 to the sum of all balances."""

    outcomes: tuple[str, ...]
    """The state and the attempts of each job, and the error if it is dead."""
    sums: tuple[int, ...]
    """The sum after each job."""
    warnings: int = 0
    """How often ``WritesDiscarded`` was logged, which happens once for each topic."""
    reads_in_foreign_session: bool = False
    """Whether a job has queried through the session of another thread, whose own job may be using it."""


DONE, RETRIED = ("done 1", "done 1"), ("done 2", "done 2")
RESULTS = {
    "ok": Result(DONE, (1, 2)),
    "retried": Result(RETRIED, (1, 2)),
    "warns": Result(DONE, (0, 0), warnings=1),
    "lost": Result(DONE, (0, 0)),  # with a sessionmaker, the task's own close() discards the write
    "twice": Result(RETRIED, (2, 4)),
    "dies": Result(("done 1", "dead 2 DetachedInstanceError"), (1, 1)),
    "foreign": Result(DONE, (1, 2), reads_in_foreign_session=True),
    "retry_lost": Result(RETRIED, (0, 0)),
    "2nd_lost": Result(DONE, (1, 1)),
    "2nd_retry_lost": Result(RETRIED, (1, 1)),
    "2nd_retry_warns": Result(RETRIED, (1, 1), warnings=1),
    "2nd_twice": Result(RETRIED, (1, 3)),
}

DEFAULT_TIER = {
    "scoped-1-sync-hands_over",
    "factory_no_expire-2-sync-reads_cached",
    "init_app-1-sync-forgets_in_callback",
    "pushed_context-1-sync-fails_once",
}


class Cell(NamedTuple):
    holder: str
    slots: int
    kind: str
    habit: str
    expected: Result
    why_unsupported: str | None


def cells(table: str) -> Iterator[Any]:
    header, *rows = (line.split() for line in table.strip().splitlines())
    for holder, slots, kind, *entries in rows:
        for habit, entry in zip(header[3:], entries, strict=True):
            result, _, letter = entry.removesuffix(")").partition("(")
            cell = Cell(holder, int(slots), kind, habit, RESULTS[result], UNSUPPORTED[letter] if letter else None)
            name = f"{holder}-{slots}-{kind}-{habit}"
            marks = [] if name in DEFAULT_TIER else [pytest.mark.extended]
            yield pytest.param(cell, marks=marks, id=f"{name}-unsupported" if letter else name)


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"

    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


# How the application holds its session

OpenSession = Callable[[], AbstractContextManager[Session]]


def hold_session(holder: str, queue: brooq.Queue, engine: Engine, stack: ExitStack) -> OpenSession:
    """Set up the application, and return what its tasks call to get their session.

    A ``module`` has one ``Session``. A ``factory`` is a ``scoped_session`` that is the queue's ``session_factory``, and
    ``scoped`` is one that the queue does not know. ``init_app`` and ``pushed_context`` use Flask's ``db.session``.
    """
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
            db.session.get(Account, 0)  # as at import, in the main thread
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
    reads_in_foreign_session: bool = False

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
        self.reads_in_foreign_session |= state.expired and state.session not in {session, None}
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
            self.cached = session.get_one(Account, 0)
            session.commit()
        return self.cached

    def _commit_in_retry(self, session: Session) -> None:
        if brooq.current_claim().attempt == 1:
            raise ConnectionError
        session.commit()


# The test


@pytest.fixture(scope="module")
def shared_engine(server_url: URL, admin: Admin, migrated: NoopExecutor) -> Iterator[Engine]:
    """One database for all cells, since creating a database takes longer than running a cell."""
    with fresh_database(admin, server_url, template=migrated.template_dbname) as url:
        engine = make_engine(url)
        Base.metadata.create_all(engine)
        yield engine
        engine.dispose()


@pytest.fixture
def engine(shared_engine: Engine) -> Engine:
    """The database, with no job and one account."""
    with shared_engine.begin() as connection:
        connection.execute(text("DELETE FROM job; DELETE FROM account; INSERT INTO account VALUES (0, 0)"))
    return shared_engine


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
        add_jobs(engine, occupy.job())
        previous, release = release, started.get(timeout=WAIT_TIMEOUT)
        previous.set()

    with queue:
        try:
            yield switch
        finally:
            release.set()


def run(engine: Engine, job: brooq.Job) -> tuple[str, int]:
    """Enqueue *job*, and return its outcome and the sum of all balances after it."""
    add_jobs(engine, job)
    eventually(lambda: job_row(engine, job.id)["state"] in {"done", "dead"})
    row = job_row(engine, job.id)
    outcome = "{state} {attempts}".format_map(row)
    if row["state"] == "dead":
        outcome += " " + row["last_error"].partition(":")[0]
    with engine.connect() as connection:
        return outcome, connection.execute(select(func.sum(Account.balance))).scalar_one()


@pytest.mark.parametrize("cell", [*cells(WRITING), *cells(CACHING)])
def test_habit(engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, cell: Cell) -> None:
    queue = make_queue(engine, workers=cell.slots, max_attempts=2, poll_interval="10ms")

    def work() -> None:
        with habits.open_session() as session:
            getattr(habits, cell.habit)(session)

    async def awork() -> None:
        work()

    task: Any = queue.task(awork if cell.kind == "async" else work)
    results = []
    with ExitStack() as stack:
        habits = Habits(hold_session(cell.holder, queue, engine, stack))
        with alternating_threads(queue, engine) as switch_threads:
            for _ in range(2):
                if cell.kind == "sync" and cell.slots > 1:
                    switch_threads()
                results.append(run(engine, task.job()))

    outcomes, sums = zip(*results, strict=True)
    warnings = len(logged_events(caplog, "WritesDiscarded"))
    assert Result(outcomes, sums, warnings, habits.reads_in_foreign_session) == cell.expected, cell.why_unsupported
