"""The ways in which a handler can go, and the jobs that each is shown with."""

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
HUGE = 10**200_000
"""JSON, but no jsonb."""


class Way(NamedTuple):
    """A way in which a handler can go, registered by a function, and the jobs that it is shown with."""

    register: Callable[[QueueHarness, str, int], None]
    jobs: Callable[[str], list[Job]] = lambda topic: [Job(topic)]


def ordinary(body: Callable[[brooq.Claim], Any], **options: Any) -> Way:
    return Way(lambda harness, topic, n: harness.ordinary(topic, body, **options))


def raising(error: BaseException, **options: Any) -> Way:
    def body(claim: brooq.Claim) -> None:
        raise error

    return ordinary(body, **options)


def caused(error: Exception, signal: Exception) -> Way:
    def body(claim: brooq.Claim) -> None:
        raise error from signal

    return ordinary(body)


def transactional(body: Callable[[brooq.Claim, Session, int], Any], **options: Any) -> Way:
    return Way(
        lambda harness, topic, n: harness.transactional(
            topic, lambda claim, session: body(claim, session, n), **options
        )
    )


def in_own_session(deed: Callable[[Session, brooq.Claim, int], Any]) -> Way:
    """Do *deed* in a session that the handler opens itself, by the queue."""

    def register(harness: QueueHarness, topic: str, n: int) -> None:
        def handle(claim: brooq.Claim) -> None:
            with harness.queue.begin() as session:
                deed(session, claim, n)

        async def ahandle(claim: brooq.Claim) -> None:
            async with harness.queue.abegin() as session:
                await session.run_sync(deed, claim, n)

        harness.queue.register(topic, ahandle if harness.kind == "async" else handle)

    return Way(register)


def on_own_connection(deed: Callable[[Connection, int], Any], **options: Any) -> Way:
    """Do *deed* on a connection that the handler takes from the engine itself."""

    def register(harness: QueueHarness, topic: str, n: int) -> None:
        def handle(claim: brooq.Claim) -> None:
            with harness.sync_engine.execution_options(**options).connect() as connection:
                deed(connection, n)

        async def ahandle(claim: brooq.Claim) -> None:
            async with harness.async_engine.execution_options(**options).connect() as connection:
                await connection.run_sync(deed, n)

        harness.queue.register(topic, ahandle if harness.kind == "async" else handle)

    return Way(register)


def plain(body: Callable[[brooq.Claim, QueueHarness, int], Any]) -> Way:
    """Register a plain handler, on an async engine too."""
    return Way(lambda harness, topic, n: harness.queue.register(topic, lambda claim: body(claim, harness, n)))


def insert(connection: Connection | Session, n: int) -> None:
    connection.execute(text("INSERT INTO note (n) VALUES (:n)"), {"n": n})


def committing(connection: Connection, n: int) -> None:
    insert(connection, n)
    connection.commit()
    insert(connection, n + 100)  # and is rolled back


def failing_in_between(connection: Connection, n: int) -> None:
    insert(connection, n)
    with pytest.raises(Exception, match="division by zero"):
        connection.execute(text("SELECT 1/0"))
    insert(connection, n + 100)


def chaining(claim: brooq.Claim) -> dict[str, int]:
    claim.chain(Job("chained", {"n": 1}), Job("chained", {"n": 2}, idempotency_key="k", priority=2, delay="1h"))
    claim.chain(Job("chained", {"n": 3}, idempotency_key="k"))
    return {"chained": 2}


def chaining_and_returning(claim: brooq.Claim) -> int:
    claim.chain(Job("chained"))
    return HUGE


def chaining_in_vain(claim: brooq.Claim) -> None:
    chaining(claim)
    raise ValueError("no")


def calling_back(claim: brooq.Claim, harness: QueueHarness, n: int) -> None:
    claim.on_success(lambda session: insert(session, n))


def with_callback(deed: Callable[[Session], Any]) -> Way:
    def register(harness: QueueHarness, topic: str, n: int) -> None:
        def body(claim: brooq.Claim) -> None:
            claim.on_success(harness.callback(lambda session: write_effect(session, n)))
            claim.on_success(harness.callback(deed))

        harness.ordinary(topic, body)

    return Way(register)


def canceling(session: Session, claim: brooq.Claim, n: int) -> None:
    insert(session, n)
    brooq.cancel(session, claim.id)


def enqueuing(session: Session, claim: brooq.Claim, n: int) -> None:
    insert(session, n)
    session.add(Job("chained", {"from": n}, idempotency_key=f"own-{n}"))
    brooq.enqueue(session, Job("chained", {"from": n}, idempotency_key=f"own-{n}"))


def failing(session: Session, claim: brooq.Claim, n: int) -> None:
    enqueuing(session, claim, n)
    session.execute(text("SELECT 1/0"))


def writing(claim: brooq.Claim, session: Session, n: int) -> dict[str, int]:
    write_effect(session, n)
    session.add(Job("chained", {"by": "session"}))
    claim.chain(Job("chained", {"by": "chain"}))
    return {"n": n}


def touching(claim: brooq.Claim, session: Session, n: int) -> None:
    write_effect(session, n)
    brooq.cancel(session, claim.id)


WAYS: dict[str, Way] = {
    "returns": ordinary(lambda claim: {"n": 1}),
    "returns what is kept": ordinary(lambda claim: {"n": [claim.attempt, None]}, keep_result=True),
    "returns what can't be kept": ordinary(lambda claim: object(), keep_result=True),
    "returns what the server refuses": ordinary(lambda claim: HUGE, keep_result=True),
    "returns what the server refuses, with a chain": ordinary(chaining_and_returning, keep_result=True),
    "fails": raising(ValueError("no\x00" + "x" * 5_000)),
    "fails for the last time": raising(KeyError("order"), max_attempts=1),
    "exits": raising(SystemExit(3)),
    "is canceled by nobody": raising(CancelledError()),
    "RetryLater": raising(brooq.RetryLater(timedelta(minutes=5), "busy")),
    "RetryLater, for too long": raising(brooq.RetryLater(timedelta(days=1))),
    "RetryLater, at once": raising(brooq.RetryLater(timedelta(0)), max_attempts=3),
    "PreserveAttempt": raising(brooq.PreserveAttempt("not my fault"), max_attempts=1),
    "CancelJob": raising(brooq.CancelJob("called off")),
    "a signal as a cause": caused(ValueError("no"), brooq.RetryLater(timedelta(minutes=5))),
    "a signal in a group": raising(ExceptionGroup("two", [ValueError("no"), brooq.CancelJob("called off")])),
    "a cause that nothing caused": raising(brooq.Shutdown("made up")),
    "waits for its time": Way(
        lambda harness, topic, n: harness.ordinary(topic, lambda claim: None), lambda topic: [Job(topic, delay="1h")]
    ),
    "keys and priorities": Way(
        lambda harness, topic, n: harness.ordinary(topic, lambda claim: claim.priority, keep_result=True),
        lambda topic: [Job(topic, [n], idempotency_key=f"k{n}", priority=n) for n in range(-2, 3)],
    ),
    "chains": ordinary(chaining, keep_result=True),
    "chains in vain": ordinary(chaining_in_vain),
    "calls back": with_callback(lambda session: session.add(Job("chained"))),
    "calls back in vain": with_callback(lambda session: session.execute(text("SELECT 1/0"))),
    "calls back with a plain function": plain(calling_back),
    "its own session": in_own_session(enqueuing),
    "its own session, and fails": in_own_session(failing),
    "its own session, and cancels itself": in_own_session(canceling),
    "its own connection": on_own_connection(committing),
    "its own connection, in AUTOCOMMIT": on_own_connection(failing_in_between, isolation_level="AUTOCOMMIT"),
    "transactional": transactional(writing, keep_result=True),
    "transactional, and changes its own row": transactional(touching),
    "an unreadable payload": Way(
        lambda harness, topic, n: harness.ordinary(topic, lambda claim: None),
        lambda topic: [Job(topic, {"unreadable": True})],
    ),
    "nobody's": Way(lambda harness, topic, n: None),
}
