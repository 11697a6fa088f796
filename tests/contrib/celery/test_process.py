"""What Celery's worker does for a process: its signals, its threads and its connections, and the warnings at start."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import pytest
from celery import signals
from sqlalchemy import Engine, Pool, event, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import drain
from tests.contrib.celery.conftest import MakeApp, add, committed_jobs, states
from tests.support.commands import render_url
from tests.support.queues import MakeQueue, all_settled
from tests.support.waiting import eventually

Receive = Callable[[Any, Callable[[], object]], None]


@pytest.fixture
def receive(request: pytest.FixtureRequest) -> Receive:
    """Calls a function without arguments whenever a signal is sent in this test."""

    def connect(signal: Any, function: Callable[[], object]) -> None:
        receiver = signal.connect(lambda **_: function(), weak=False)
        request.addfinalizer(lambda: signal.disconnect(receiver))

    return connect


@pytest.fixture
def app(make_app: MakeApp, make_queue: MakeQueue, engine: Engine) -> Any:
    return make_app(make_queue(engine, workers=1))


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.extended
def test_signals_and_tasks_share_a_thread(app: Any, engine: Engine, receive: Receive) -> None:
    calls, threads, tenant = [], set(), ContextVar[str]("tenant")

    def note(name: str) -> None:
        calls.append(name)
        threads.add(threading.current_thread())

    names = ["celeryd_init", "worker_init", "worker_process_init", "worker_process_shutdown"]
    for name in names:
        receive(getattr(signals, name), lambda name=name: note(name))  # type: ignore[misc]
    receive(signals.worker_process_init, lambda: tenant.set("ada"))

    @app.task
    def task(more: int) -> None:
        if sys.version_info < (3, 14):
            asyncio.get_event_loop().run_until_complete(asyncio.sleep(0))
        note(tenant.get())
        if more:
            task.delay(more - 1)

    task.delay(4)
    with app.register_tasks():
        eventually(all_settled(engine))

    assert calls == [*names[:3], *["ada"] * 5, names[3]]
    assert len(threads) == 1


@pytest.mark.extended
@pytest.mark.parametrize("ending", ["time limit", pytest.param("exit", marks=pytest.mark.extended)])
def test_half_of_a_transaction_is_never_committed(app: Any, engine: Engine, ending: str) -> None:
    session = scoped_session(sessionmaker(engine))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE account AS SELECT 100 AS balance, 0 AS writes"))

    def write(*_: Any) -> None:
        session.execute(text("UPDATE account SET writes = writes + 1"))  # needs the lock of the debit
        session.commit()

    @app.task(name="transfer", on_failure=write, time_limit=0.5)
    def transfer() -> None:
        session.execute(text("UPDATE account SET balance = 0"))
        while ending == "time limit":
            time.sleep(0.01)
        sys.exit(1)

    transfer.delay()
    app.task(write).delay()
    with app.register_tasks(), Session(engine) as reader:
        eventually(lambda: states(engine) == ["dead", "done", "done"])
        assert reader.execute(text("SELECT * FROM account")).one() == (100, 2 if ending == "time limit" else 1)


def test_start_names_what_is_lost(
    make_app: MakeApp, session: Session, receive: Receive, caplog: Any, request: Any
) -> None:
    app = make_app(
        beat_scheduler="redbeat.RedBeatScheduler",
        beat_schedule={"nightly": {"task": "misspelled", "schedule": 3600}},
        worker_max_tasks_per_child=10,
    )
    app.task(add, name="add", Request="shop:Request")
    for signal in (signals.worker_ready, signals.setup_logging, signals.worker_init):
        receive(signal, lambda: None)

    @signals.worker_ready.connect  # by a weak reference
    def announce(**_: Any) -> None:
        pass

    request.addfinalizer(lambda: signals.worker_ready.disconnect(announce))

    drain(session, app.register_tasks(), lifespan=True)

    ignored_signals, options, scheduler, entry = warnings(caplog)
    strong = f"{__name__}.receive.<locals>.connect.<locals>.<lambda>"
    weak = f"{__name__}.{announce.__qualname__}"
    assert ignored_signals.endswith(f": setup_logging ({strong}), worker_ready ({strong}, {weak})")
    assert options.endswith("worker_max_tasks_per_child (use --max-jobs), Request of add")
    assert "RedBeatScheduler" in scheduler
    assert "'misspelled'" in entry


@pytest.mark.extended
def test_retries_neither_warn_nor_open_connections(
    make_app: MakeApp, make_queue: MakeQueue, engine: Engine, caplog: Any, request: Any
) -> None:
    app = make_app(make_queue(engine, workers=1), result_backend=f"db+{render_url(engine.url)}")
    connections, counts = [], []

    def count(*_: Any) -> None:
        connections.append(threading.current_thread())

    event.listen(Pool, "connect", count)
    request.addfinalizer(lambda: event.remove(Pool, "connect", count))

    @app.task(bind=True)
    def task(self: Any) -> None:
        counts.append(connections.count(threading.current_thread()))
        if self.request.retries < 3:
            raise self.retry(countdown=0)

    task.delay()
    with app.register_tasks():
        eventually(lambda: states(engine)[0] == "done")

    assert counts[1] == counts[3]
    assert warnings(caplog) == []


@pytest.mark.extended
def test_new_application_replaces_the_earlier_one(make_app: MakeApp, session: Session) -> None:
    first = make_app(beat_schedule={"old": {"task": "old", "schedule": 60}})
    first.task(warnings, name="name")
    first.task(add, name="old")
    queue = first.register_tasks()
    second = make_app(queue, task_routes={"name": {"queue": "mail"}})
    result = second.task(add, name="name").delay(1, 2)

    drain(session, second.register_tasks(), lifespan=True)

    assert result.result == 3
    assert "old" not in queue.topics
    assert session.get(brooq.Schedule, "old") is None


@pytest.mark.extended
def test_worker_of_a_copy_calls_tasks_in_its_own_database(make_app: MakeApp, engine: Engine) -> None:
    app = make_app(brooq.Queue())
    task = app.task(add, name="add")
    copy = app.register_tasks().copy(engine)
    copy.task("native")(lambda: task.delay(1, 2).revoke())
    copy.enqueue(brooq.Job("native"))

    with copy:
        eventually(all_settled(engine))

    native, called, *_ = committed_jobs(engine)
    assert (native.state, called.topic) == ("done", "add")


@pytest.mark.extended
def test_tasks_that_a_signal_defines_are_named(app: Any, receive: Receive, caplog: pytest.LogCaptureFixture) -> None:
    app.task(name="early")(add)
    receive(signals.worker_init, lambda: app.task(name="late")(add))

    with app.register_tasks():
        (warning,) = warnings(caplog)

    assert "will not run: late;" in warning
