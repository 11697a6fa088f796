"""Lifespans of a queue that the application starts."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any

import anyio
import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.runtime import lifespans
from tests.support.logs import logged_events
from tests.support.queues import MakeQueue, add_jobs, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually

TRAIL: ContextVar[str] = ContextVar("trail", default="")


KINDS = ["sync", "async"]


def recording(kind: str, name: str, events: list[str], fail: str = "") -> Callable[[], Any]:
    """Return a lifespan that adds *name* to `TRAIL`, and raises before or after its yield."""

    def sync() -> Generator[None, None, None]:
        thread = threading.current_thread()
        if fail == "entry":
            raise KeyError(name)
        token = TRAIL.set(TRAIL.get() + name)
        events.append(f"+{name}")
        yield
        TRAIL.reset(token)
        assert threading.current_thread() is thread
        events.append(f"-{name}")
        if fail == "exit":
            raise KeyError(name)

    async def asynchronous() -> AsyncIterator[None]:
        async with anyio.create_task_group():  # must be left in the task that has entered it
            with contextlib.closing(steps := sync()):
                next(steps)
                yield
                next(steps, None)

    async def failing() -> AsyncIterator[None]:
        for _ in sync():
            yield

    if kind == "sync":
        return sync
    return failing if fail else asynchronous


def test_order_context_and_restart(queue: brooq.Queue, engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    events: list[str] = []
    for kind, name in zip(KINDS * 2, "abcd", strict=True):
        queue.lifespan(queue.lifespan(recording(kind, name, events)))  # twice has no effect

    @queue.middleware
    def wrap(claim: brooq.Claim) -> Iterator[None]:
        TRAIL.set(TRAIL.get() + "m")
        yield

    @queue.task
    def plain() -> None:
        events.append(TRAIL.get())

    @queue.task
    async def asynchronous() -> None:
        events.append(TRAIL.get())

    for _ in range(2):
        events.clear()
        add_jobs(engine, plain.job(), asynchronous.job())
        queue.start()
        eventually(lambda: count_by_state(engine).keys() == {"done"})
        queue.stop()

        assert events == ["+a", "+b", "+c", "+d", "abcdm", "abcdm", "-d", "-c", "-b", "-a"]
    assert (TRAIL.get(), logged_events(caplog, "Lifespan")) == ("", [])
    eventually(lambda: not {"brooq-loop", "brooq-lifespan"} & {thread.name for thread in threading.enumerate()})


@pytest.mark.parametrize("embedded", [pytest.param(False, marks=pytest.mark.extended), True])
def test_async_lifespan_runs_in_the_loop_of_the_handlers(queue: brooq.Queue, embedded: bool) -> None:
    loops = []

    @queue.lifespan
    async def client() -> AsyncIterator[None]:
        loops.append(asyncio.get_running_loop())
        yield
        loops.append(asyncio.get_running_loop())

    @queue.task
    async def use() -> None:
        loops.append(asyncio.get_running_loop())

    async def main() -> None:
        with pytest.raises(brooq.LifecycleError, match="astart"):
            queue.start()
        async with queue:
            await queue.aresult((await queue.aenqueue(use.job())).id, WAIT_TIMEOUT)
        assert loops[0] is asyncio.get_running_loop()

    if embedded:
        asyncio.run(main())
    else:
        with queue:
            queue.result(queue.enqueue(use.job()).id, WAIT_TIMEOUT)
    assert (len(loops), len(set(loops))) == (3, 1)


@pytest.mark.parametrize("kind", ["sync", pytest.param("async", marks=pytest.mark.extended)])
def test_failure_on_entry(queue: brooq.Queue, engine: Engine, kind: str) -> None:
    events: list[str] = []
    queue.lifespan(recording("async", "a", events))
    queue.lifespan(recording("sync", "b", events))
    queue.lifespan(recording(kind, "c", events, fail="entry"))
    queue.lifespan(recording("sync", "d", events))
    add_jobs(engine, brooq.Job("t"))

    with pytest.raises(KeyError, match="c"):
        queue.start()

    assert (events, queue.health(), count_by_state(engine)) == (["+a", "+b", "-b", "-a"], None, {"pending": 1})


def test_registration(queue: brooq.Queue) -> None:
    def takes_app(app: object) -> Iterator[None]:
        yield

    def registers() -> Iterator[None]:
        queue.register("late", lambda claim: None)
        yield

    invalid: list[Any] = [lambda: None, contextlib.contextmanager(registers), takes_app]
    for function in invalid:
        with pytest.raises(brooq.RegistrationError, match=r"generator function|no arguments"):
            queue.lifespan(function)
    with queue, pytest.raises(brooq.RegistrationError, match="before start"):
        queue.lifespan(registers)


def test_password_in_an_error_is_not_logged(queue: brooq.Queue, caplog: pytest.LogCaptureFixture) -> None:
    word = "s3cr3t"

    @queue.lifespan
    def connect() -> Iterator[None]:
        raise ConnectionError(f"no route to postgresql://shop:{word}@db/shop") from OSError(f"password={word}")
        yield

    with pytest.raises(ConnectionError):
        queue.start()

    assert "no route to postgresql://shop:***@db/shop" in caplog.text
    assert word not in caplog.text


@pytest.mark.extended
def test_close_after_the_loop_has_ended(queue: brooq.Queue) -> None:
    events = []

    @queue.lifespan
    async def client() -> AsyncIterator[None]:
        try:
            yield
        finally:
            events.append("closed")

    asyncio.run(queue.astart())
    queue.close()

    assert events == ["closed"]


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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_lifespan_cannot_register_a_handler(queue: brooq.Queue) -> None:
    @queue.lifespan
    def registers() -> Iterator[None]:
        queue.register("late", lambda claim: None)
        yield

    with pytest.raises(brooq.RegistrationError, match="before start"):
        queue.start()


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
def test_error_on_exit_is_logged(queue: brooq.Queue, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    events: list[str] = []
    queue.lifespan(recording("sync", "a", events))
    queue.lifespan(recording(kind, "b", events, fail="exit"))

    with queue:
        pass

    (record,) = logged_events(caplog, "LifespanFailed")
    assert (events, record.exc_info[0]) == (["+a", "+b", "-b", "-a"], KeyError)
