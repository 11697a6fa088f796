"""The application's own sessions: what a task leaves open is rolled back, and a transactional task shares its scope."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from weakref import WeakSet

import psycopg
import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, ForeignKey, NullPool, create_engine, delete, select, text
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    RelationshipProperty,
    Session,
    mapped_column,
    relationship,
    scoped_session,
    sessionmaker,
)

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from sqlalchemy_brooq.celery_support import handler_thread
from sqlalchemy_brooq.contrib.flask import init_app
from sqlalchemy_brooq.util.compat import await_
from tests.support.logs import logged_events
from tests.support.processes import ROOT
from tests.support.proxies import firewall
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.session_actions import connect, run_actions, sql
from tests.support.transaction_cases import Action, steps, swallowing
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

Scoped = scoped_session[Session]
Run = Callable[..., list[str]]


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "entry"

    id: Mapped[int] = mapped_column(primary_key=True)
    label: Mapped[str]


class Receipt(Base):
    __tablename__ = "receipt"

    entry_id: Mapped[int] = mapped_column(ForeignKey(Entry.id), primary_key=True)
    entry: Mapped[Entry] = relationship(cascade="all")


class Basket(Base):
    __tablename__ = "basket"

    id: Mapped[int] = mapped_column(primary_key=True)
    items: Mapped[list[Item]] = relationship(back_populates="basket", cascade="all")


class Item(Base):
    __tablename__ = "item"

    id: Mapped[int] = mapped_column(primary_key=True)
    basket_id: Mapped[int] = mapped_column(ForeignKey(Basket.id))
    basket: Mapped[Basket] = relationship(back_populates="items", cascade="all")


@pytest.fixture(autouse=True)
def db(engine: Engine) -> Iterator[Scoped]:
    Base.metadata.create_all(engine)
    db = scoped_session(sessionmaker(engine))
    yield db
    db.remove()


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    """A queue that does not know the scoped session."""
    return make_queue(engine, workers=1)


@pytest.fixture
def scoped_queue(engine: Engine, make_queue: MakeQueue, db: Scoped) -> brooq.Queue:
    return make_queue(engine, workers=1, options={"session_factory": db})


@pytest.fixture
def run(engine: Engine) -> Run:
    """Run jobs in a worker, one after the other, and return their states and attempts, such as ``done 1``."""

    def run(queue: brooq.Queue, *jobs: brooq.Job) -> list[str]:
        with queue:
            for job in jobs:
                add_jobs(engine, job)
                eventually(all_settled(engine))
        return ["{state} {attempts}".format_map(job_row(engine, job.id)) for job in jobs]

    return run


def write(session: Any, label: str) -> Entry:
    session.add(entry := Entry(label=label))
    session.flush()
    return entry


def labels(bind: Any) -> list[str]:
    with Session(bind) as session:
        return sorted(session.scalars(select(Entry.label)))


def fail_before(attempt: int) -> Any:
    if brooq.current_claim().attempt < attempt:
        raise ConnectionError


def credit_job(queue: brooq.Queue, db: Scoped) -> brooq.Job:
    @queue.task
    def credit() -> None:
        write(db, "credit")
        fail_before(3)
        db.commit()

    return credit.job()


# Transactions that a task leaves open


@pytest.mark.extended
def test_session_on_sqlite_is_rolled_back(queue: brooq.Queue, run: Run, tmp_path: Path) -> None:
    other = create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=NullPool)
    Base.metadata.create_all(other)

    assert run(queue, credit_job(queue, scoped_session(sessionmaker(other)))) == ["done 3"]
    assert labels(other) == ["credit"]


@pytest.mark.extended
def test_transaction_from_before_the_first_job_is_rolled_back(
    engine: Engine, queue: brooq.Queue, db: Scoped, run: Run
) -> None:
    @queue.lifespan
    def read_in_handler_thread() -> Iterator[None]:  # like Celery's worker_process_init
        with handler_thread() as call:
            call(lambda: db.get(Entry, 1))
            yield

    assert run(queue, credit_job(queue, db)) == ["done 3"]
    assert labels(engine) == ["credit"]


@pytest.mark.extended
def test_lost_connection_does_not_reach_the_next_attempt(queue: brooq.Queue, db: Scoped, run: Run) -> None:
    @queue.task
    def read() -> None:
        if brooq.current_claim().attempt == 1:
            db.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))
        db.get(Entry, 1)

    assert run(queue, read.job()) == ["done 2"]


@pytest.mark.extended
def test_discarded_changes_are_reported_once(
    queue: brooq.Queue, db: Scoped, run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    write(db, "old")
    db.commit()
    losing: dict[str, Action] = {
        "pending": lambda session: session.add(Entry(label="new")),
        "changed": lambda session: setattr(session.get(Entry, 1), "label", "new"),
        "executed": sql("DELETE FROM entry"),
        "locked": sql("SELECT FROM entry FOR UPDATE"),
        "waiting": steps(
            sql("DELETE FROM entry"), lambda _: brooq.current_claim().sleep("s", "50ms"), Session.rollback
        ),
    }
    harmless: dict[str, Action] = {
        "read": sql("TABLE entry"),
        "unchanged": lambda session: setattr(session.get(Entry, 1), "label", "old"),
        "undone": sql("SAVEPOINT a; DELETE FROM entry; ROLLBACK TO a"),
        "aborted": swallowing(sql("SELECT 1/0")),
        "raised": steps(sql("DELETE FROM entry"), lambda _: fail_before(2), Session.rollback),
    }
    actions = losing | harmless
    for topic in actions:
        queue.register(topic, lambda claim: actions[claim.topic](db()))

    run(queue, *map(brooq.Job, [*actions, "pending"]))

    assert [record.topic for record in logged_events(caplog, "WritesDiscarded")] == list(losing)
    assert "could not roll back" not in caplog.text


@pytest.mark.extended
def test_silent_connection_is_discarded_and_the_outcome_stands(engine: Engine, make_queue: MakeQueue, run: Run) -> None:
    queue = make_queue(engine, workers=1, attempt_timeout="3s", max_execution_timeout="3s")
    with firewall(engine.url) as (url, drop):
        db, cache = scoped_session(sessionmaker(create_engine(url, poolclass=NullPool))), []

        @queue.task
        def load() -> None:
            cache.append(write(db, "cached"))
            db.commit()
            db.refresh(cache[0])
            drop()

        assert run(queue, load.job(), queue.task("use")(lambda: cache[0].label).job()) == ["done 1", "done 1"]


@pytest.mark.extended
def test_session_of_another_thread_is_left_alone(engine: Engine, queue: brooq.Queue, db: Scoped, run: Run) -> None:
    cached = write(db, "cached")
    db.commit()

    assert run(queue, queue.task("use")(lambda: cached.label).job()) == ["done 1"]
    assert db().in_transaction()


@pytest.mark.extended
def test_session_of_zope_is_left_to_its_manager(engine: Engine, queue: brooq.Queue, db: Scoped, run: Run) -> None:
    pytest.importorskip("zope.sqlalchemy").register(db)
    queue.register("read", lambda _: db.get(Entry, 1))
    queue.register("write", lambda _: (write(db, "new"), pytest.importorskip("transaction").commit()))

    assert run(queue, brooq.Job("read"), brooq.Job("write")) == ["done 1", "done 1"]
    assert labels(engine) == ["new"]


@pytest.mark.extended
def test_middleware_of_the_guide_cleans_up(engine: Engine, queue: brooq.Queue, db: Scoped, run: Run) -> None:
    pytest.importorskip("zope.sqlalchemy").register(db)
    transaction = pytest.importorskip("transaction")
    sessions = async_sessionmaker(connect(engine.url, "asyncpg", poolclass=NullPool))
    async_db = async_scoped_session(sessions, asyncio.current_task)
    code = (ROOT / "docs/how-to/middleware.md").read_text().split("# cleanup.py")[1].split("```")[0]
    exec(code, {"queue": queue, "db": async_db, "transaction": transaction})  # noqa: S102
    queue.register("zope.write", lambda _: (write(db, "new"), fail_before(2), transaction.commit()))

    @queue.task("async.read")
    async def read() -> None:
        await async_db.get(Entry, 1)

    assert run(queue, brooq.Job("zope.write"), read.job()) == ["done 2", "done 1"]
    assert labels(engine) == ["new"]
    assert not async_db.registry.registry


# Sessions that several threads use


class Slot:
    """A running job that calls functions for the test, so that the test decides how two jobs overlap."""

    def __init__(self, engine: Engine, slots: dict[Any, Slot]) -> None:
        self.engine, self.job = engine, brooq.Job("slot")
        self.calls: SimpleQueue[tuple[Callable[[], object], Future[object]] | None] = SimpleQueue()
        slots[self.job.id] = self
        add_jobs(engine, self.job)
        self.call(lambda: None)

    def serve(self) -> None:
        while call := self.calls.get(timeout=WAIT_TIMEOUT):
            call[1].set_result(call[0]())

    def call(self, function: Callable[[], object]) -> Any:
        self.calls.put((function, result := Future[object]()))
        return result.result(WAIT_TIMEOUT)

    def end(self) -> None:
        self.calls.put(None)
        eventually(lambda: job_row(self.engine, self.job.id)["state"] == "done")


@pytest.fixture
def start_job(engine: Engine, make_queue: MakeQueue) -> Iterator[Callable[[], Slot]]:
    """Start a job in a worker with two threads. While the other one is busy, a job takes the thread that is left."""
    slots: dict[Any, Slot] = {}
    queue = make_queue(engine, workers=2)
    queue.register("slot", lambda claim: slots[claim.id].serve())
    with queue:
        yield lambda: Slot(engine, slots)
        for slot in slots.values():
            slot.calls.put(None)


WRITES: dict[str, Action] = {
    "flush": lambda session: write(session, "debit"),
    "add": lambda session: session.add(Entry(label="debit")),
    "execute": sql("INSERT INTO entry (label) VALUES ('debit')"),
}
EACH_WRITE = pytest.mark.parametrize(
    "how", ["flush", *(pytest.param(name, marks=pytest.mark.extended) for name in ("add", "execute"))]
)


@pytest.mark.extended
@EACH_WRITE
def test_jobs_take_turns_with_a_module_level_session(engine: Engine, start_job: Callable[[], Slot], how: str) -> None:
    with Session(engine) as session:
        first, second = start_job(), start_job()
        first.call(lambda: write(session, "first"))
        first.call(session.commit)
        second.call(lambda: WRITES[how](session))
        first.end()
        second.call(session.commit)
        assert labels(engine) == ["debit", "first"]

        second.call(lambda: WRITES[how](session))
        second.end()
        assert not session.in_transaction()


@pytest.mark.extended
def test_query_in_a_module_level_session_is_rolled_back(engine: Engine, start_job: Callable[[], Slot]) -> None:
    with Session(engine) as session:
        first, second = start_job(), start_job()
        first.call(lambda: session.get(Entry, 1))
        first.end()
        second.call(lambda: session.get(Entry, 1))
        second.end()
        assert not session.in_transaction()


def test_job_does_not_roll_back_the_writes_of_a_running_job(engine: Engine, start_job: Callable[[], Slot]) -> None:
    with Session(engine) as session:
        first, second = start_job(), start_job()
        first.call(lambda: session.get(Entry, 1))
        second.call(lambda: write(session, "debit"))
        first.end()
        assert second.call(lambda: labels(session.connection())) == ["debit"]
        second.end()
        assert not session.in_transaction()


@pytest.mark.extended
def test_statement_in_the_open_transaction_of_the_owner_is_kept(engine: Engine, start_job: Callable[[], Slot]) -> None:
    with Session(engine) as session:
        first, second = start_job(), start_job()
        first.call(session.commit)
        entry = second.call(lambda: write(session, "first"))
        second.call(session.commit)
        first.call(lambda: entry.label)
        second.call(lambda: WRITES["execute"](session))
        first.end()
        second.call(session.commit)

    assert labels(engine) == ["debit", "first"]


@pytest.mark.extended
def test_async_job_that_has_ended_does_not_prevent_a_rollback(engine: Engine, queue: brooq.Queue, run: Run) -> None:
    async def read(claim: brooq.Claim) -> None:
        session.execute(text("SELECT 1"))

    queue.register("read", read)
    queue.register("commit", lambda _: session.commit())
    queue.register("fail", lambda _: (write(session, "dead"), 1 / 0), max_attempts=1)

    with Session(engine) as session:
        run(queue, *map(brooq.Job, ["commit", "read", "fail", "commit"]))

    assert labels(engine) == []


@pytest.mark.extended
@pytest.mark.parametrize("how", WRITES)
@pytest.mark.parametrize("first_to_end", ["reader", "owner"])
def test_reader_of_a_cached_object_leaves_the_transaction_to_its_owner(
    engine: Engine, db: Scoped, start_job: Callable[[], Slot], how: str, first_to_end: str
) -> None:
    owner, reader = start_job(), start_job()
    cached, session = owner.call(lambda: (write(db, "cached"), db()))
    owner.call(db.commit)
    owner.end()
    owner = start_job()
    reader.call(lambda: cached.label)
    owner.call(lambda: WRITES[how](db()))

    if first_to_end == "reader":
        reader.end()
        owner.call(db.commit)
        assert labels(engine) == ["cached", "debit"]
    else:
        owner.end()
        assert not session.in_transaction()


@pytest.mark.extended
def test_helper_thread_of_one_job_does_not_expose_it_to_another(engine: Engine, start_job: Callable[[], Slot]) -> None:
    with Session(engine) as session, ThreadPoolExecutor() as helper:
        first, second = start_job(), start_job()
        first.call(session.commit)
        entry = second.call(lambda: write(session, "old"))
        second.call(session.commit)
        helper.submit(lambda: entry.label).result(WAIT_TIMEOUT)
        second.call(lambda: setattr(entry, "label", "new"))
        first.end()
        second.call(session.commit)

    assert labels(engine) == ["new"]


@pytest.mark.extended
@pytest.mark.parametrize("how", WRITES)
@pytest.mark.parametrize("job", ["has committed", "is unrelated"])
def test_job_does_not_roll_back_the_writes_of_a_thread_without_a_job(
    engine: Engine, start_job: Callable[[], Slot], how: str, job: str
) -> None:
    """The thread may be that of a web request, which takes turns with the jobs."""
    with Session(engine) as session:
        owner, _other = start_job(), start_job()
        cached = owner.call(lambda: write(session, "cached"))
        owner.call(session.commit)
        owner.end()
        owner = start_job()
        if job == "has committed":
            owner.call(session.commit)
        WRITES[how](session)
        owner.end()
        session.commit()
        assert labels(engine) == [cached.label, "debit"]


@pytest.mark.parametrize(
    "kind", ["sync", *(pytest.param(name, marks=pytest.mark.extended) for name in ("async", "step"))]
)
def test_transaction_that_never_ends_keeps_no_claims(engine: Engine, queue: brooq.Queue, run: Run, kind: str) -> None:
    claims = WeakSet[brooq.Claim]()

    def read(claim: brooq.Claim) -> None:
        claims.add(claim)
        session.execute(text("SELECT 1"))

    async def aread(claim: brooq.Claim) -> None:
        if kind == "step":
            await claim.astep("read", lambda: read(claim))
        else:
            read(claim)

    queue.register("read", read if kind == "sync" else aread)
    with Session(engine) as session:
        session.commit()  # this thread becomes its owner, so no job rolls it back
        run(queue, *(brooq.Job("read") for _ in range(3)))
        gc.collect()
        assert len(claims) <= 1


# Cached objects, with expire_on_commit=False and several slots. Detaching them is only safe in some cases.


@pytest.fixture
def caching_queue(engine: Engine, make_queue: MakeQueue) -> tuple[brooq.Queue, Scoped]:
    """A queue and its scoped session. The scope is constant, so jobs get the same session in whichever thread."""
    db = scoped_session(sessionmaker(engine, expire_on_commit=False), lambda: "constant")
    return make_queue(engine, workers=2, options={"session_factory": db}), db


@pytest.mark.extended
def test_object_of_a_transactional_task_is_detached_and_keeps_its_values(
    caching_queue: tuple[brooq.Queue, Scoped], run: Run
) -> None:
    (queue, db), cache = caching_queue, []
    queue.register("load", lambda _claim, _session: cache.append(write(db, "cached")), transactional=True)

    run(queue, brooq.Job("load"), brooq.Job("load"))

    assert Session.object_session(cache[0]) is None
    assert cache[0].label == "cached"


def test_cached_object_loses_a_change_that_is_rolled_back(caching_queue: tuple[brooq.Queue, Scoped], run: Run) -> None:
    """If it were detached during the transaction, the rollback would not expire it."""
    (queue, db), cache = caching_queue, list[Entry]()

    @queue.middleware
    def forget_to_commit(claim: brooq.Claim) -> Iterator[None]:
        yield
        cache[0].label = "rolled back"
        db.flush()

    @queue.task
    def load() -> None:
        cache.append(write(db, "committed"))
        db.commit()

    assert run(queue, load.job()) == ["done 1"]
    with db():
        assert cache[0].label == "committed"


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["rollback", "cascade"])
def test_expired_object_stays_attached(caching_queue: tuple[brooq.Queue, Scoped], run: Run, cause: str) -> None:
    (queue, db), cache = caching_queue, []

    @queue.task
    def load() -> None:
        cache.append(Receipt(entry=Entry(label="cached")))
        db.add(cache[0])
        db.commit()
        if cause == "rollback":
            db.execute(text("SELECT 1"))
        else:
            db.expire(cache[0].entry, ["label"])

    assert run(queue, load.job(), queue.task("use")(lambda: cache[0].entry.label).job()) == ["done 1", "done 1"]


@pytest.mark.extended
def test_deleted_object_in_a_collection_does_not_fail_the_job(
    caching_queue: tuple[brooq.Queue, Scoped], run: Run
) -> None:
    (queue, db), cache = caching_queue, list[Basket]()

    @queue.task
    def remove_item() -> None:
        db.add(basket := Basket(items=[Item(), Item()]))
        db.commit()
        cache.append(basket)
        deleted, expired = basket.items
        db.expire(deleted, ["basket"])  # so that it cascades to nothing
        db.execute(delete(Item).filter_by(id=deleted.id))
        db.commit()
        db.expire(expired, ["basket_id"])

    assert run(queue, remove_item.job()) == ["done 1"]


@pytest.mark.parametrize(
    ("expired", "basket_position"),
    [
        (None, 0),
        *(pytest.param(item, position, marks=pytest.mark.extended) for item in (0, 99) for position in (0, 100)),
    ],
)
def test_detaching_does_not_follow_a_cyclic_cascade_from_each_object(
    caching_queue: tuple[brooq.Queue, Scoped],
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    expired: int | None,
    basket_position: int,
) -> None:
    (queue, db), visited = caching_queue, list[object]()
    basket, cascade_iterator = Basket(items=[Item() for _ in range(100)]), RelationshipProperty.cascade_iterator

    def recording_iterator(*args: Any, **kwargs: Any) -> Iterator[Any]:
        for entry in cascade_iterator(*args, **kwargs):
            visited.append(entry)
            yield entry

    @queue.task
    def load() -> None:
        db.add(basket)
        db.commit()
        if expired is not None:
            db.expire(basket.items[expired], ["basket_id"])
        objects = [*basket.items[:basket_position], basket, *basket.items[basket_position:]]
        monkeypatch.setattr(Session, "__iter__", lambda _: iter(objects))  # as if they had been loaded in this order
        monkeypatch.setattr(RelationshipProperty, "cascade_iterator", recording_iterator)

    assert run(queue, load.job()) == ["done 1"]
    assert {each in db for each in (basket, *basket.items)} == {expired is not None}
    assert len(visited) < 10 * len(basket.items)


@pytest.mark.extended
def test_async_job_keeps_its_objects_while_other_jobs_start(
    engine: Engine, caching_queue: tuple[brooq.Queue, Scoped]
) -> None:
    (queue, db), others_ran = caching_queue, asyncio.Semaphore(0)

    @queue.task
    async def other() -> None:
        others_ran.release()

    @queue.task
    async def rename() -> None:
        entry = write(db, "old")
        db.commit()
        for _ in range(2):  # the second starts after the first has ended
            add_jobs(engine, other.job())
            await others_ran.acquire()
        entry.label = "new"
        db.commit()

    add_jobs(engine, rename.job())
    with queue:
        eventually(all_settled(engine))

    assert labels(engine) == ["new"]


@pytest.mark.extended
def test_middleware_that_selects_the_scope_keeps_its_objects(engine: Engine, make_queue: MakeQueue, run: Run) -> None:
    tenant = ContextVar[str]("tenant")
    db = scoped_session(sessionmaker(engine, expire_on_commit=False), tenant.get)
    queue = make_queue(engine, workers=2, options={"session_factory": db})
    queue.register("t", lambda _: None)

    @queue.middleware
    def audit(claim: brooq.Claim) -> Iterator[None]:
        tenant.set("acme")
        entry = write(db, "started")
        db.commit()
        yield
        entry.label = "ended"
        db.commit()

    run(queue, brooq.Job("t"), brooq.Job("t"))

    assert labels(engine) == ["ended", "ended"]


@pytest.mark.extended
def test_middleware_that_selects_the_scope_can_load_the_row_of_an_earlier_job(
    engine: Engine, make_queue: MakeQueue, run: Run
) -> None:
    tenant, loaded = ContextVar[str]("tenant"), list[Entry]()
    db = scoped_session(sessionmaker(engine, expire_on_commit=False), tenant.get)
    queue = make_queue(engine, workers=2, options={"session_factory": db})

    @queue.middleware
    def load(claim: brooq.Claim) -> Iterator[None]:
        tenant.set("acme")
        loaded.append(db.get(Entry, 1) or write(db, ""))
        yield

    @queue.task
    def append() -> None:
        loaded[-1].label += "x"
        db.commit()

    run(queue, append.job(), append.job())

    assert labels(engine) == ["xx"]


@pytest.mark.extended
def test_objects_of_the_context_that_starts_the_worker_stay_attached(
    engine: Engine, make_queue: MakeQueue, run: Run
) -> None:
    app, queue = Flask("shop"), make_queue(engine, workers=2)
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    db = SQLAlchemy(app, engine_options={"poolclass": NullPool}, session_options={"expire_on_commit": False})
    init_app(queue, app, db)
    queue.register("t", lambda _: None)

    with app.app_context():
        entry = write(db.session, "old")
        db.session.commit()
        run(queue, brooq.Job("t"), brooq.Job("t"))
        entry.label = "new"
        db.session.commit()

    assert labels(engine) == ["new"]


# Steps


@pytest.mark.parametrize("runner", ["worker", pytest.param("drain", marks=pytest.mark.extended)])
def test_compensation_does_not_commit_the_failed_step(
    engine: Engine, queue: brooq.Queue, db: Scoped, run: Run, runner: str, caplog: pytest.LogCaptureFixture
) -> None:
    @queue.task(max_attempts=1)
    def order() -> None:
        write(db, "ordered")
        try:
            brooq.current_claim().step("ship", lambda: (write(db, "shipped"), 1 / 0))
        except brooq.StepFailed:
            write(db, "refunded")
        db.commit()

    if runner == "worker":
        assert run(queue, order.job())[0].startswith("done")
        assert labels(engine) == ["ordered", "refunded"]
    else:
        with testing.rolled_back(queue) as session:
            session.add(order.job())
            assert [record.outcome for record in testing.drain(session, queue)] == ["requeued", "done"]
            assert labels(engine) == ["ordered", "refunded"]
    assert len(logged_events(caplog, "WritesDiscarded")) == (runner == "worker")  # the helpers ask no server


@pytest.mark.extended
@pytest.mark.parametrize(
    ("attempts", "commits"),
    [(1, False), *(pytest.param(*each, marks=pytest.mark.extended) for each in [(2, False), (1, True), (2, True)])],
)
def test_lost_write_of_a_finished_step_is_reported(
    engine: Engine, queue: brooq.Queue, db: Scoped, run: Run, attempts: int, commits: bool, caplog: Any
) -> None:
    def save() -> None:
        write(db, "order")
        if commits:
            db.commit()

    @queue.task(max_attempts=attempts)
    def order() -> None:
        brooq.current_claim().step("order", save)
        with suppress(brooq.StepFailed):
            brooq.current_claim().step("ship", lambda: (db.get(Entry, 2), fail_before(2))[1])
        db.commit()

    assert run(queue, order.job())[0].startswith("done")
    assert labels(engine) == ["order"] * commits
    assert bool(logged_events(caplog, "WritesDiscarded")) != commits


@pytest.mark.extended
@pytest.mark.parametrize("attempts", [1, 2])
def test_lost_write_of_an_async_step_is_reported_unless_it_is_retried(
    queue: brooq.Queue, db: Scoped, run: Run, attempts: int, caplog: pytest.LogCaptureFixture
) -> None:
    def ship() -> None:
        write(db, "new")
        fail_before(2)
        db.commit()

    @queue.task(max_attempts=attempts)
    async def order() -> None:
        with suppress(brooq.StepFailed):
            await brooq.current_claim().astep("ship", ship)

    assert run(queue, order.job())[0].startswith("done")
    assert len(logged_events(caplog, "WritesDiscarded")) == (attempts == 1)


@pytest.mark.extended
def test_failure_of_a_nested_step_does_not_repeat_the_outer_step(queue: brooq.Queue, db: Scoped, run: Run) -> None:
    calls = []

    def outer() -> None:
        calls.append(db.get(Entry, 1))
        with suppress(brooq.StepFailed):
            brooq.current_claim().step("inner", lambda: 1 / 0)

    run(queue, queue.task("t", max_attempts=1)(lambda: brooq.current_claim().step("outer", outer)).job())

    assert len(calls) == 1


@pytest.mark.extended
def test_sync_function_of_an_async_step_is_rolled_back_only_if_it_raises(
    engine: Engine, queue: brooq.Queue, db: Scoped, run: Run
) -> None:
    sessions = []

    def lock() -> None:
        sessions.append(db())
        db.execute(text("LOCK entry NOWAIT"))
        write(db, "new")
        fail_before(2)

    @queue.task
    async def task() -> None:
        await brooq.current_claim().astep("lock", lock)
        sessions[-1].commit()

    run(queue, task.job())

    assert len(sessions) == 2
    assert labels(engine) == ["new"]


# The session of a transactional task


@pytest.mark.extended
def test_transactional_task_uses_the_session_of_flask(engine: Engine, queue: brooq.Queue, run: Run) -> None:
    app, db = Flask("shop"), SQLAlchemy(engine_options={"poolclass": NullPool})
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    db.init_app(app)
    init_app(queue, app, db)

    @queue.task(transactional=True)
    def credit(session: Session, commits: bool) -> None:
        write(db.session, "credit")
        if commits:
            with app.app_context():
                write(db.session, "independent")
                db.session.commit()
            db.session.commit()
        fail_before(2)

    assert run(queue, credit.job(commits=False), credit.job(commits=True)) == ["done 2", "dead 1"]
    assert labels(engine) == ["credit", "independent"]


@pytest.mark.extended
@pytest.mark.parametrize("level", ["REPEATABLE READ", pytest.param("AUTOCOMMIT", marks=pytest.mark.extended)])
def test_middleware_shares_the_session(
    engine: Engine, scoped_queue: brooq.Queue, db: Scoped, run: Run, level: str
) -> None:
    write(db, "audit")
    db.commit()

    @scoped_queue.middleware
    def audit(claim: brooq.Claim) -> Iterator[None]:
        db.connection(execution_options={"isolation_level": level})
        entry = db.get_one(Entry, 1)
        try:
            yield
        finally:
            entry.label += f" {claim.attempt}"
            db.commit()

    @scoped_queue.task(transactional=True)
    def task(session: Session) -> None:
        write(db, session.scalars(text("SHOW transaction_isolation")).one())
        if brooq.current_claim().attempt == 1:
            db.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))
        fail_before(3)

    assert run(scoped_queue, task.job()) == ["done 3"]
    assert labels(engine) == ["audit 1 2 3", "read committed" if level == "AUTOCOMMIT" else "repeatable read"]


@pytest.mark.parametrize(
    "topics", ["*", pytest.param("other", marks=pytest.mark.extended)], ids=["middleware", "alone"]
)
def test_objects_of_an_earlier_job_are_not_outdated(
    engine: Engine, scoped_queue: brooq.Queue, db: Scoped, run: Run, topics: str
) -> None:
    db.configure(expire_on_commit=False)
    cache, sessions = [], list[Any]()

    @scoped_queue.middleware(topics=topics)
    def set_tenant(claim: brooq.Claim) -> Iterator[None]:
        db.execute(text("SET LOCAL app.tenant = 'acme'"))
        yield

    @scoped_queue.task(transactional=True)
    def task(session: Session) -> None:
        sessions.append(session)
        cache.append(session.get(Entry, 1) or write(session, ""))
        cache[-1].label += "a"
        session.flush()
        session.execute(text("UPDATE entry SET label = label || 'b'"))

    run(scoped_queue, task.job(), task.job())

    assert labels(engine) == ["abab"]
    assert sessions[0].connection.__func__ is Session.connection  # the worker replaces it during an attempt


@pytest.mark.extended
def test_objects_of_a_finished_transaction_of_middleware_are_not_outdated(
    scoped_queue: brooq.Queue, db: Scoped, run: Run
) -> None:
    db.configure(expire_on_commit=False)
    cache: list[object] = []

    @scoped_queue.middleware
    def load(claim: brooq.Claim) -> Iterator[None]:
        cache.append(write(db, "old"))
        db.execute(text("UPDATE entry SET label = 'new'"))
        db.commit()
        yield

    @scoped_queue.task(transactional=True)
    def task(session: Session) -> None:
        cache.append(session.get_one(Entry, 1).label)

    run(scoped_queue, task.job())

    assert cache[1:] == ["new"]


@pytest.mark.extended
@pytest.mark.parametrize(
    "kind", ["sync", *(pytest.param(name, marks=pytest.mark.extended) for name in ("async", "tenant"))]
)
def test_ordinary_task_gets_no_values_of_an_earlier_job(
    engine: Engine, make_queue: MakeQueue, run: Run, kind: str
) -> None:
    tenant = ContextVar[str]("tenant")
    db = scoped_session(sessionmaker(engine, expire_on_commit=False), tenant.get if kind == "tenant" else None)
    queue, cache = make_queue(engine, workers=1, options={"session_factory": db}), []

    def append() -> None:
        cache.append(db.get(Entry, 1) or write(db, ""))
        cache[-1].label += "a"
        db.flush()
        db.execute(text("UPDATE entry SET label = label || 'b'"))
        db.commit()

    async def aappend() -> None:
        append()

    def set_tenant(claim: brooq.Claim) -> Iterator[None]:
        tenant.set("acme")
        yield

    if kind == "tenant":
        queue.middleware(set_tenant)
    task: Any = queue.task(aappend if kind == "async" else append)

    run(queue, task.job(), task.job())

    assert labels(engine) == ["abab"]


@pytest.mark.extended
@pytest.mark.parametrize("calls_task", [True, False])
def test_task_gets_no_values_of_the_middleware_of_an_earlier_job(
    engine: Engine, make_queue: MakeQueue, run: Run, calls_task: bool
) -> None:
    db = scoped_session(sessionmaker(engine, expire_on_commit=False))
    queue, cache = make_queue(engine, workers=1, options={"session_factory": db}), list[object]()

    @queue.middleware
    def audit(claim: brooq.Claim) -> Iterator[None]:
        if calls_task or claim.topic == "second":
            yield
        if claim.topic == "first":
            cache.append(write(db, "old"))
            db.execute(text("UPDATE entry SET label = 'new'"))
            db.commit()
            raise brooq.CancelJob("audited")

    queue.register("first", lambda _: None)
    queue.register("second", lambda _: cache.append(db.get_one(Entry, 1).label))

    run(queue, brooq.Job("first"), brooq.Job("second"))

    assert cache[1:] == ["new"]


@pytest.mark.extended
def test_scoped_factory_keeps_a_frozen_exception(engine: Engine, scoped_queue: brooq.Queue, run: Run) -> None:
    @dataclass(frozen=True)
    class Declined(Exception):
        code: int

    @scoped_queue.task(max_attempts=1)
    def charge() -> None:
        raise Declined(402)

    run(scoped_queue, job := charge.job())

    assert "Declined" in job_row(engine, job.id)["last_error"]


@pytest.mark.parametrize(
    "ending", ["remove", *(pytest.param(name, marks=pytest.mark.extended) for name in ("close", "rollback"))]
)
def test_rollback_is_retried_but_commit_is_not(
    engine: Engine, scoped_queue: brooq.Queue, db: Scoped, run: Run, ending: str
) -> None:
    @scoped_queue.task(transactional=True, retry_on=KeyError)
    def task(session: Session, commits: bool) -> None:
        if brooq.current_claim().attempt == 1:
            getattr(db, ending)()
        write(db, ending)
        if commits:
            with suppress(brooq.TransactionMisused):
                db.commit()

    assert run(scoped_queue, task.job(commits=False), task.job(commits=True)) == ["done 2", "dead 1"]
    assert labels(engine) == [ending]


@pytest.mark.extended
def test_middleware_does_not_commit_what_a_task_wrote_after_remove(
    engine: Engine, scoped_queue: brooq.Queue, db: Scoped, run: Run
) -> None:
    @scoped_queue.middleware
    def audit(claim: brooq.Claim) -> Iterator[None]:
        try:
            yield
        finally:
            write(db, "audit")
            db.commit()

    @scoped_queue.task(transactional=True)
    def task(session: Session) -> None:
        if brooq.current_claim().attempt == 1:
            db.remove()
        write(db, "credit")

    assert run(scoped_queue, task.job()) == ["done 2"]
    assert labels(engine) == ["audit", "audit", "credit"]


@pytest.mark.extended
def test_async_middleware_does_not_commit_what_a_task_wrote_after_remove(
    engine: Engine, make_queue: MakeQueue, run: Run
) -> None:
    bind = connect(engine.url, "asyncpg", poolclass=NullPool)
    db = async_scoped_session(async_sessionmaker(bind), asyncio.current_task)
    queue = make_queue(bind, options={"session_factory": db})

    @queue.middleware
    async def audit(claim: brooq.Claim) -> AsyncIterator[None]:
        await db.get(Entry, 1)
        try:
            yield
        finally:
            await db.commit()

    @queue.task(transactional=True)
    async def task(session: AsyncSession) -> None:
        if brooq.current_claim().attempt == 1:
            await db.remove()
        db.add(Entry(label="credit"))

    assert run(queue, task.job()) == ["done 2"]
    assert labels(engine) == ["credit"]


@pytest.mark.extended
def test_concurrent_jobs_never_share_a_transaction(engine: Engine, make_queue: MakeQueue) -> None:
    db = scoped_session(sessionmaker(engine), ContextVar("request_id", default=None).get)
    queue = make_queue(engine, workers=2, options={"session_factory": db})
    second = queue.task("second", transactional=True, max_attempts=1)(lambda session: None).job()

    @queue.task(transactional=True)
    def first(session: Session) -> None:
        write(db, "credit")
        if brooq.current_claim().attempt == 1:
            add_jobs(engine, second)
            eventually(lambda: job_row(engine, second.id)["state"] in {"done", "dead"})

    with queue:
        add_jobs(engine, first.job())
        eventually(all_settled(engine))

    assert labels(engine) == ["credit"]
    assert "scopefunc" in job_row(engine, second.id)["last_error"]


@pytest.mark.extended
def test_begin_and_callbacks_get_a_new_session(engine: Engine, scoped_queue: brooq.Queue, db: Scoped, run: Run) -> None:
    @scoped_queue.task
    def task() -> None:
        write(db, "left over")
        with scoped_queue.begin() as session:
            write(session, "begin")
        brooq.current_claim().on_success(lambda session: write(session, "callback"))

    assert run(scoped_queue, task.job()) == ["done 1"]
    assert labels(engine) == ["begin", "callback"]


@pytest.mark.extended
def test_async_scoped_session_is_shared_and_removed(engine: Engine, make_queue: MakeQueue, run: Run) -> None:
    bind = connect(engine.url, "asyncpg", poolclass=NullPool)
    db = async_scoped_session(async_sessionmaker(bind), asyncio.current_task)
    queue = make_queue(bind, options={"session_factory": db})

    @queue.task(transactional=True)
    async def task(session: AsyncSession, commits: bool) -> None:
        db.add(Entry(label="new"))
        if commits:
            await db.remove()
            await db.commit()

    assert run(queue, task.job(commits=False), task.job(commits=True)) == ["done 1", "dead 1"]
    assert labels(engine) == ["new"]
    assert not db.registry.registry


@pytest.mark.extended
@pytest.mark.parametrize(
    "driver", ["asyncpg", *(pytest.param(name, marks=pytest.mark.extended) for name in ("psycopg", "psycopg2"))]
)
def test_connection_is_in_a_transaction_on_the_server(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    def copy_and_fail(session: Session) -> None:
        raw: Any = session.connection().connection.driver_connection
        if driver == "asyncpg":
            await_(raw.copy_records_to_table("entry", records=[(1, "copied")]))
        else:
            assert raw.info.transaction_status
        raise KeyError

    isolation = steps(lambda session: session.connection(), sql("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"))

    results = run_actions(engine, make_queue, driver, {"copy": copy_and_fail, "isolation": isolation})

    assert results == {"copy": "KeyError", "isolation": "done"}
    assert labels(engine) == []


@pytest.mark.extended
def test_only_an_early_call_of_connection_costs_a_statement(engine: Engine, make_queue: MakeQueue) -> None:
    charged = []

    class Cursor(psycopg.Cursor[Any]):
        def execute(self, query: Any, *args: Any, **kwargs: Any) -> Any:
            if query == "SHOW transaction_isolation":
                charged.append(brooq.current_claim().payload)
            return super().execute(query, *args, **kwargs)

    actions: dict[str, Action] = {
        "add": lambda session: session.add(brooq.Job("t", "nothing")),
        "enqueue": lambda session: brooq.enqueue(session, brooq.Job("t", "nothing")),
        "many": lambda session: brooq.enqueue_many(session, [brooq.Job("t", "nothing")]),
        "nothing": steps(),
        "late": steps(sql("SELECT 1"), lambda session: session.connection()),
        "early": lambda session: (session.connection(), session.connection()),
    }

    run_actions(engine, make_queue, "psycopg", actions, engine_options={"connect_args": {"cursor_factory": Cursor}})

    assert charged == ["early"]


# Under the test helpers


@pytest.mark.extended
def test_helpers_roll_back_only_what_the_attempt_began(
    engine: Engine, queue: brooq.Queue, db: Scoped, caplog: pytest.LogCaptureFixture
) -> None:
    queue.register("read", lambda _: db.get(Entry, 1))
    queue.register("pending", lambda _: db.add(Entry(label="pending")))
    jobs = [brooq.Job("read"), brooq.Job("pending"), *[credit_job(queue, db)] * 3]

    with testing.rolled_back(queue) as session:
        write(session, "test")
        for job in jobs:
            testing.run_job(session, queue, job)
        assert labels(engine) == ["credit", "test"]

    assert [record.topic for record in logged_events(caplog, "WritesDiscarded")] == ["pending"]


@pytest.mark.parametrize("scope", [None, pytest.param(threading.get_ident, marks=pytest.mark.extended)])
def test_helpers_never_commit_the_scoped_session_of_the_test(engine: Engine, make_queue: MakeQueue, scope: Any) -> None:
    db = scoped_session(sessionmaker(engine), scope)
    queue = make_queue(engine, options={"session_factory": db})
    queue.handler("transactional", transactional=True)(lambda claim, session: write(db, claim.topic))

    @queue.task
    def ordinary() -> None:
        write(db, "ordinary")
        db.commit()

    with db() as session:
        db.add_all([Entry(label="test"), brooq.Job("transactional"), brooq.Job("ordinary")])
        testing.drain(db, queue)
        assert db() is session
        assert labels(db.connection()) == ["ordinary", "test", "transactional"]

    assert labels(engine) == []


@pytest.mark.extended
@pytest.mark.parametrize("mode", ["rollback_only", "create_savepoint"])
@pytest.mark.parametrize("is_factory", [False, True])
def test_session_on_the_connection_of_the_test_undoes_nothing_else(
    engine: Engine, make_queue: MakeQueue, db: Scoped, mode: str, is_factory: bool
) -> None:
    queue = make_queue(engine, options={"session_factory": db if is_factory else None})
    queue.register("read", lambda claim: (db.get(Entry, 1), claim.on_success(lambda session: write(session, "read"))))
    attempts = [credit_job(queue, db)] * 3 if is_factory or mode == "create_savepoint" else []

    with engine.connect() as connection:
        db.configure(bind=connection, join_transaction_mode=mode)
        connection.execute(text("INSERT INTO entry (label) VALUES ('test')"))
        for job in [*attempts, brooq.Job("read")]:
            testing.run_job(connection, queue, job)
        assert labels(connection) == ["credit"] * bool(attempts) + ["read", "test"]
        db.remove()


@pytest.mark.extended
def test_session_that_outlives_a_test_saves_or_raises(engine: Engine, queue: brooq.Queue, db: Scoped) -> None:
    with Session(engine) as foreign:
        with testing.rolled_back(queue), ThreadPoolExecutor() as threads:
            db.get(Entry, 1)
            threads.submit(foreign.get, Entry, 1).result(WAIT_TIMEOUT)

        write(db, "saved")
        db.commit()
        assert labels(engine) == ["saved"]
        with pytest.raises(brooq.LifecycleError, match=r"call close\(\)"):
            write(foreign, "lost")


@pytest.mark.extended
def test_session_that_a_test_shares_with_a_job_is_released(engine: Engine, queue: brooq.Queue, db: Scoped) -> None:
    queue.register("write", lambda _: write(db, "job"))
    with testing.rolled_back(queue) as session:
        db.get(Entry, 1)
        testing.run_job(session, queue, brooq.Job("write"))

    assert not db().in_transaction()
