"""Handlers that cover every kind of outcome, and the jobs to run them with."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable
from datetime import timedelta
from typing import Any, NamedTuple

import pytest
from sqlalchemy import Connection, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.sync_async import QueueHarness, write_effect

UNREADABLE = '{"unreadable": true}'
HUGE = 10**131_072
"""Valid JSON, but too many digits for jsonb."""


class HandlerCase(NamedTuple):
    """A function that registers a handler, and a function that builds its jobs."""

    register: Callable[[QueueHarness, str, int], None]
    jobs: Callable[[str], list[Job]] = lambda topic: [Job(topic)]


def ordinary(body: Callable[[brooq.Claim], Any], **options: Any) -> HandlerCase:
    return HandlerCase(lambda harness, topic, n: harness.ordinary(topic, body, **options))


def raising(error: BaseException, **options: Any) -> HandlerCase:
    def body(claim: brooq.Claim) -> None:
        raise error

    return ordinary(body, **options)


def raising_from(error: Exception, signal: Exception) -> HandlerCase:
    def body(claim: brooq.Claim) -> None:
        raise error from signal

    return ordinary(body)


def transactional(body: Callable[[brooq.Claim, Session, int], Any], **options: Any) -> HandlerCase:
    return HandlerCase(
        lambda harness, topic, n: harness.transactional(
            topic, lambda claim, session: body(claim, session, n), **options
        )
    )


def in_own_session(action: Callable[[Session, brooq.Claim, int], Any]) -> HandlerCase:
    """Run *action* in a session that the handler opens with `Queue.begin`."""

    def register(harness: QueueHarness, topic: str, n: int) -> None:
        def handle(claim: brooq.Claim) -> None:
            with harness.queue.begin() as session:
                action(session, claim, n)

        async def ahandle(claim: brooq.Claim) -> None:
            async with harness.queue.abegin() as session:
                await session.run_sync(action, claim, n)

        harness.queue.register(topic, ahandle if harness.kind == "async" else handle)

    return HandlerCase(register)


def on_own_connection(action: Callable[[Connection, int], Any], **options: Any) -> HandlerCase:
    """Run *action* on a connection that the handler takes from the engine itself."""

    def register(harness: QueueHarness, topic: str, n: int) -> None:
        def handle(claim: brooq.Claim) -> None:
            with harness.sync_engine.execution_options(**options).connect() as connection:
                action(connection, n)

        async def ahandle(claim: brooq.Claim) -> None:
            async with harness.async_engine.execution_options(**options).connect() as connection:
                await connection.run_sync(action, n)

        harness.queue.register(topic, ahandle if harness.kind == "async" else handle)

    return HandlerCase(register)


def sync_handler(body: Callable[[brooq.Claim, QueueHarness, int], Any]) -> HandlerCase:
    """Register a sync handler, on an async engine too."""
    return HandlerCase(lambda harness, topic, n: harness.queue.register(topic, lambda claim: body(claim, harness, n)))


def insert(connection: Connection | Session, n: int) -> None:
    connection.execute(text("INSERT INTO note (n) VALUES (:n)"), {"n": n})


def commit_then_write(connection: Connection, n: int) -> None:
    insert(connection, n)
    connection.commit()
    insert(connection, n + 100)  # and is rolled back


def fail_between_writes(connection: Connection, n: int) -> None:
    insert(connection, n)
    with pytest.raises(Exception, match="division by zero"):
        connection.execute(text("SELECT 1/0"))
    insert(connection, n + 100)


def chain_jobs(claim: brooq.Claim) -> dict[str, int]:
    claim.chain(Job("chained", {"n": 1}), Job("chained", {"n": 2}, idempotency_key="k", priority=2, delay="1h"))
    claim.chain(Job("chained", {"n": 3}, idempotency_key="k"))
    return {"chained": 2}


def chain_and_return_huge(claim: brooq.Claim) -> int:
    claim.chain(Job("chained"))
    return HUGE


def chain_and_fail(claim: brooq.Claim) -> None:
    chain_jobs(claim)
    raise ValueError("no")


def add_callback(claim: brooq.Claim, harness: QueueHarness, n: int) -> None:
    claim.on_success(lambda session: insert(session, n))


def with_callback(action: Callable[[Session], Any]) -> HandlerCase:
    def register(harness: QueueHarness, topic: str, n: int) -> None:
        def body(claim: brooq.Claim) -> None:
            claim.on_success(harness.callback(lambda session: write_effect(session, n)))
            claim.on_success(harness.callback(action))

        harness.ordinary(topic, body)

    return HandlerCase(register)


def cancel_own_job(session: Session, claim: brooq.Claim, n: int) -> None:
    insert(session, n)
    brooq.cancel(session, claim.id)


def enqueue_duplicate(session: Session, claim: brooq.Claim, n: int) -> None:
    insert(session, n)
    session.add(Job("chained", {"from": n}, idempotency_key=f"own-{n}"))
    brooq.enqueue(session, Job("chained", {"from": n}, idempotency_key=f"own-{n}"))


def enqueue_and_fail(session: Session, claim: brooq.Claim, n: int) -> None:
    enqueue_duplicate(session, claim, n)
    session.execute(text("SELECT 1/0"))


def write_and_chain(claim: brooq.Claim, session: Session, n: int) -> dict[str, int]:
    write_effect(session, n)
    session.add(Job("chained", {"by": "session"}))
    claim.chain(Job("chained", {"by": "chain"}))
    return {"n": n}


def write_and_cancel(claim: brooq.Claim, session: Session, n: int) -> None:
    write_effect(session, n)
    brooq.cancel(session, claim.id)


HANDLER_CASES: dict[str, HandlerCase] = {
    "returns": ordinary(lambda claim: {"n": 1}),
    "result is stored": ordinary(lambda claim: {"n": [claim.attempt, None]}, keep_result=True),
    "result is not JSON": ordinary(lambda claim: object(), keep_result=True),
    "result is rejected by the server": ordinary(lambda claim: HUGE, keep_result=True),
    "result is rejected by the server, with a chain": ordinary(chain_and_return_huge, keep_result=True),
    "fails": raising(ValueError("no\x00" + "x" * 5_000)),
    "fails for the last time": raising(KeyError("order"), max_attempts=1),
    "exits": raising(SystemExit(3)),
    "raises CancelledError": raising(CancelledError()),
    "RetryLater": raising(brooq.RetryLater(timedelta(minutes=5), "busy")),
    "RetryLater, for too long": raising(brooq.RetryLater(timedelta(days=1))),
    "RetryLater, at once": raising(brooq.RetryLater(timedelta(0)), max_attempts=3),
    "PreserveAttempt": raising(brooq.PreserveAttempt("not my fault"), max_attempts=1),
    "CancelJob": raising(brooq.CancelJob("called off")),
    "a signal as a cause": raising_from(ValueError("no"), brooq.RetryLater(timedelta(minutes=5))),
    "a signal in a group": raising(ExceptionGroup("two", [ValueError("no"), brooq.CancelJob("called off")])),
    "raises Shutdown": raising(brooq.Shutdown("made up")),
    "delayed": HandlerCase(
        lambda harness, topic, n: harness.ordinary(topic, lambda claim: None), lambda topic: [Job(topic, delay="1h")]
    ),
    "keys and priorities": HandlerCase(
        lambda harness, topic, n: harness.ordinary(topic, lambda claim: claim.priority, keep_result=True),
        lambda topic: [Job(topic, {"n": n}, idempotency_key=f"k{n}", priority=n) for n in range(-2, 3)],
    ),
    "chains": ordinary(chain_jobs, keep_result=True),
    "chains and fails": ordinary(chain_and_fail),
    "on_success": with_callback(lambda session: session.add(Job("chained"))),
    "on_success fails": with_callback(lambda session: session.execute(text("SELECT 1/0"))),
    "on_success with a sync function": sync_handler(add_callback),
    "own session": in_own_session(enqueue_duplicate),
    "own session, and fails": in_own_session(enqueue_and_fail),
    "own session, and cancels itself": in_own_session(cancel_own_job),
    "own connection": on_own_connection(commit_then_write),
    "own connection, in AUTOCOMMIT": on_own_connection(fail_between_writes, isolation_level="AUTOCOMMIT"),
    "transactional": transactional(write_and_chain, keep_result=True),
    "transactional, and changes own row": transactional(write_and_cancel),
    "an unreadable payload": HandlerCase(
        lambda harness, topic, n: harness.ordinary(topic, lambda claim: None),
        lambda topic: [Job(topic, {"unreadable": True})],
    ),
    "no handler": HandlerCase(lambda harness, topic, n: None),
}
