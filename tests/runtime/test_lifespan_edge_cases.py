"""Lifespans that hang, end early, fail on exit, or call methods of their own queue."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.runtime import lifespans
from tests.support.lifespans import KINDS, recording
from tests.support.logs import logged_events
from tests.support.queues import MakeQueue, add_jobs, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


@pytest.fixture
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifespans, "LEAVE_TIMEOUT", 0.1)
    monkeypatch.setattr(lifespans, "MIN_LEAVE_TIMEOUT", 0.5)
    monkeypatch.setattr(lifespans, "SLOW_ENTRY", 0.05)


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    gate = threading.Event()
    yield gate
    gate.set()


def hanging(kind: str, where: str, gate: threading.Event) -> Callable[[], Any]:
    def sync() -> Iterator[None]:
        if where == "entry":
            gate.wait()
        yield
        gate.wait()

    async def asynchronous() -> AsyncIterator[None]:
        if where == "exit":
            yield
        await asyncio.Event().wait()

    return sync if kind == "sync" else asynchronous


def test_left_after_the_last_handler(engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture) -> None:
    queue, events = make_queue(engine), list[str]()
    caplog.set_level("INFO")
    queue.lifespan(recording("async", "a", events))  # although the only handler is sync

    @queue.task
    def slow() -> None:
        events.append("began")
        eventually(lambda: logged_events(caplog, "WorkerStopping"))
        events.append("ended")

    with queue:
        queue.enqueue(slow.job())
        eventually(lambda: "began" in events)

    assert events == ["+a", "began", "ended", "-a"]


def test_exit_and_missing_yield_fail_the_start(engine: Engine, make_queue: MakeQueue) -> None:
    async def exits() -> AsyncIterator[None]:
        raise SystemExit(0)
        yield

    def returns() -> Iterator[None]:
        yield from ()

    for function, message in ((exits, "exits failed to start: SystemExit"), (returns, "didn't yield")):
        queue = make_queue(engine)
        queue.lifespan(function)
        with pytest.raises(RuntimeError, match=message):
            queue.start()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.usefixtures("short_timeouts")
def test_hanging_exit_is_abandoned(
    queue: brooq.Queue, kind: str, gate: threading.Event, caplog: pytest.LogCaptureFixture
) -> None:
    events: list[str] = []
    queue.lifespan(recording("async", "a", events))
    queue.lifespan(hanging(kind, "exit", gate))

    with queue:
        pass

    assert (events, len(logged_events(caplog, "LifespanAbandoned"))) == (["+a", "-a"], 1)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.usefixtures("short_timeouts")
def test_stop_ends_a_slow_entry(
    queue: brooq.Queue, kind: str, gate: threading.Event, caplog: pytest.LogCaptureFixture
) -> None:
    events: list[str] = []
    queue.lifespan(recording("sync", "a", events))
    queue.lifespan(hanging(kind, "entry", gate))

    with ThreadPoolExecutor(1) as pool:
        starting = pool.submit(queue.start)
        eventually(lambda: any("hanging" in each.getMessage() for each in logged_events(caplog, "LifespanSlow")))
        assert queue.stop() is None

    assert isinstance(starting.exception(), brooq.LifecycleError)
    assert events == ["+a", "-a"]


def test_failed_background_task_stops_the_worker(queue: brooq.Queue, gate: threading.Event) -> None:
    async def crash() -> None:
        await asyncio.to_thread(gate.wait)
        raise KeyError

    @queue.lifespan
    async def background() -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(crash())
            yield

    queue.start()
    gate.set()
    eventually(lambda: (health := queue.health()) and not health.healthy)
    queue.stop()

    gate.clear()
    with pytest.raises(brooq.LifecycleError, match="background ended while the worker was running"):
        queue.run(ready=gate.set)


@pytest.mark.parametrize("kind", KINDS)
def test_no_job_starts_once_a_lifespan_is_ending(
    engine: Engine, make_queue: MakeQueue, gate: threading.Event, kind: str
) -> None:
    queue = make_queue(engine, workers=1, prefetch=3)
    started, is_closing = threading.Event(), threading.Event()

    async def crash() -> None:
        await asyncio.to_thread(started.wait, WAIT_TIMEOUT)
        raise KeyError

    @queue.lifespan
    async def client() -> AsyncIterator[None]:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(crash())
                yield
        finally:
            is_closing.set()
            await asyncio.to_thread(gate.wait, WAIT_TIMEOUT)

    def work() -> None:
        started.set()
        is_closing.wait(WAIT_TIMEOUT)

    async def awork() -> None:
        await asyncio.to_thread(work)

    queue.task("t")(work if kind == "sync" else awork)
    add_jobs(engine, *(brooq.Job("t") for _ in range(10)))
    queue.start()

    assert is_closing.wait(WAIT_TIMEOUT)
    eventually(lambda: "processing" not in count_by_state(engine))
    assert count_by_state(engine) == {"done": 1, "pending": 9}
    assert (health := queue.health()) is not None
    assert not health.healthy
    gate.set()


def test_lifespan_cannot_register_a_handler(queue: brooq.Queue) -> None:
    @queue.lifespan
    def registers() -> Iterator[None]:
        queue.register("late", lambda claim: None)
        yield

    with pytest.raises(brooq.RegistrationError, match="before start"):
        queue.start()


def test_lifespan_cannot_bind_its_queue(queue: brooq.Queue, engine: Engine) -> None:
    @queue.lifespan
    def binds() -> Iterator[None]:
        queue.bind(engine)
        yield

    with ThreadPoolExecutor(1) as pool:
        try:
            with pytest.raises(brooq.LifecycleError, match="not in a lifespan"):
                pool.submit(queue.start).result(WAIT_TIMEOUT)
        finally:
            queue.stop()


@pytest.mark.parametrize(("kind", "where"), [("sync", "exit"), ("async", "entry")])
def test_lifespan_cannot_close_its_queue(
    queue: brooq.Queue, kind: str, where: str, caplog: pytest.LogCaptureFixture
) -> None:
    def sync() -> Iterator[None]:
        if where == "exit":
            yield
        queue.close()
        yield

    async def asynchronous() -> AsyncIterator[None]:
        if where == "exit":
            yield
        await queue.aclose()
        yield

    queue.lifespan(sync if kind == "sync" else asynchronous)

    with contextlib.suppress(brooq.LifecycleError), queue:
        pass

    assert not logged_events(caplog, "LifespanAbandoned")
    (record,) = logged_events(caplog, "LifespanFailed")
    assert "in a lifespan would deadlock" in record.getMessage()


@pytest.mark.parametrize("kind", KINDS)
def test_error_on_exit_is_logged(queue: brooq.Queue, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    events: list[str] = []
    queue.lifespan(recording("sync", "a", events))
    queue.lifespan(recording(kind, "b", events, fail="exit"))

    with queue:
        pass

    (record,) = logged_events(caplog, "LifespanFailed")
    assert (events, record.exc_info[0]) == (["+a", "+b", "-b", "-a"], KeyError)
