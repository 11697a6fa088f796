"""Lifespans of a queue that the application starts."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.lifespans import KINDS, TRAIL, recording
from tests.support.logs import logged_events
from tests.support.queues import add_jobs, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually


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
