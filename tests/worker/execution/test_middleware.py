"""Middleware: order, scope, and what it can do to the outcome."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.testing import interrupt, run_job
from tests.support.queues import MakeQueue
from tests.support.sync_async import MakeHarness, write_effect
from tests.support.waiting import eventually


def passing(claim: Claim) -> Iterator[None]:
    yield


def suppressing(claim: Claim) -> Iterator[None]:
    with suppress(BaseException):
        yield


def replacing(claim: Claim) -> Iterator[None]:
    try:
        yield
    finally:
        raise brooq.FailJob("replaced")


def as_async(middleware: Callable[[Claim], Any]) -> Callable[[Claim], AsyncIterator[None]]:
    async def wrapper(claim: Claim) -> AsyncIterator[None]:
        with contextmanager(middleware)(claim):
            yield

    return wrapper


def act(claim: Claim) -> None:
    claim.check()
    if claim.payload == "sleep":
        claim.sleep("nap", "1h")
    if claim.payload == "fail":
        raise KeyError("original")


async def aact(claim: Claim) -> None:
    await asyncio.sleep(0)
    await claim.asleep("nap", "1h") if claim.payload == "sleep" else act(claim)


def test_order_scope_thread_and_transaction(make_harness: MakeHarness) -> None:
    harness = make_harness()
    calls: list[Any] = []
    threads = set()

    def record(name: str, claim: Claim) -> Iterator[None]:
        assert brooq.current_claim() is claim
        threads.add(threading.current_thread())
        calls.append(name)
        yield
        calls.append((name, harness.notes()))

    def handle(claim: Claim, session: Session) -> None:
        threads.add(threading.current_thread())
        write_effect(session, 1)

    harness.queue.middleware(partial(record, "b"))
    harness.transactional("mail.send", handle)
    harness.queue.middleware(topics="mail.*")(partial(record, "c"))
    harness.queue.middleware(topics="sms.*")(partial(record, "never"))
    harness.queue.middleware(partial(record, "a"), outermost=True)
    harness.add(Job("mail.send"))
    harness.start()
    eventually(lambda: len(calls) >= 6)

    assert calls == ["a", "b", "c", ("c", [1]), ("b", [1]), ("a", [1])]
    assert len(threads) == 1
    with pytest.raises(brooq.RegistrationError, match="before start"):
        harness.queue.middleware(passing)


@pytest.mark.parametrize(
    "kind",
    ["sync", pytest.param("mixed", marks=pytest.mark.extended), pytest.param("async", marks=pytest.mark.extended)],
)
def test_effect_on_outcome(engine: Engine, session: Session, make_queue: MakeQueue, kind: str) -> None:
    def run(middleware: Any, action: str) -> tuple[str, str | None]:
        queue = make_queue(engine)
        queue.middleware(as_async(middleware) if kind == "async" else middleware)
        queue.register("t", act if kind == "sync" else aact)
        record = run_job(session, queue, Job("t", action))
        return record.outcome, record.error

    assert run(passing, "return") == ("done", None)
    assert run(passing, "fail") == run(suppressing, "fail") == ("failed", "KeyError: 'original'")
    assert run(replacing, "fail") == run(replacing, "return") == ("dead", "FailJob: replaced")
    assert run(replacing, "sleep") == run(suppressing, "sleep") == ("requeued", None)
    with interrupt(brooq.Shutdown):
        assert run(replacing, "return") == run(suppressing, "return") == ("requeued", None)


@pytest.mark.extended
def test_middleware_must_yield_once(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("sync", act)
    queue.register("async", aact)

    @queue.middleware(topics="sync")
    def repeat(claim: Claim) -> Iterator[int]:
        yield from range(claim.payload)

    @queue.middleware(topics="async")
    async def arepeat(claim: Claim) -> AsyncIterator[None]:
        for _ in range(claim.payload):
            yield

    for topic in queue.topics:
        assert "repeat returned without yielding" in str(run_job(session, queue, Job(topic, 0)).error)
        assert "repeat must yield only once" in str(run_job(session, queue, Job(topic, 2)).error)


@pytest.mark.extended
def test_stop_iteration_passes_through(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.middleware(passing)
    queue.register("t", lambda claim: next(iter([])))

    assert run_job(session, queue, Job("t")).error == "StopIteration"


def test_async_middleware_and_sync_handler_conflict_in_either_order() -> None:
    queue = brooq.Queue()
    queue.register("a", act)
    with pytest.raises(brooq.RegistrationError, match="sync handler"):
        queue.middleware(as_async(passing))
    queue.register("b", act)  # the rejected middleware was not kept
    queue.middleware(as_async(passing), topics="c")
    with pytest.raises(brooq.RegistrationError, match="sync handler"):
        queue.register("c", act)
    assert queue.topics == {"a", "b"}


@pytest.mark.parametrize("function", [act, aact, "mail.*", lambda: (yield)])
def test_invalid_middleware_is_rejected(function: Any) -> None:
    with pytest.raises(brooq.RegistrationError, match="middleware"):
        brooq.Queue().middleware(function)
