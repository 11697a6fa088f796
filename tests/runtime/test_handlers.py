"""Registration of handlers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.ext.asyncio import create_async_engine

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue


def takes_claim(claim: brooq.Claim) -> None: ...


def test_topic_is_registered_once_and_before_start(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", takes_claim)

    with pytest.raises(brooq.RegistrationError, match=r"'t' already has a handler: tests.*takes_claim"):
        queue.register("t", takes_claim)
    queue.start()
    with pytest.raises(brooq.RegistrationError, match="before start"):
        queue.register("u", lambda claim: None)


def test_decorator_requires_topic() -> None:
    queue: Any = brooq.Queue()

    def send(claim: brooq.Claim) -> None: ...

    with pytest.raises(brooq.RegistrationError) as caught:
        queue.handler(send)

    assert str(caught.value) == (
        'the decorator of send needs a topic: use @queue.handler("topic");'
        " for a function with ordinary arguments, use @queue.task"
    )


def test_handler_must_accept_claim() -> None:
    with pytest.raises(brooq.RegistrationError, match="invalid handler for 't'"):
        brooq.Queue().register("t", "text")  # type: ignore[arg-type]


def test_generator_is_rejected() -> None:
    def generator(claim: brooq.Claim) -> Iterator[None]:
        yield

    async def coroutine(claim: brooq.Claim) -> AsyncIterator[None]:
        yield

    for function in (generator, coroutine):
        with pytest.raises(brooq.RegistrationError, match="would never run"):
            brooq.Queue().register("t", function)


def test_transactional_handler_must_match_engine(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    async def coroutine(claim: brooq.Claim, session: object) -> None: ...

    def sync_handler(claim: brooq.Claim, session: object) -> None: ...

    transactional = brooq.HandlerOptions(transactional=True)
    with pytest.raises(brooq.RegistrationError, match="needs a queue with an AsyncEngine"):
        make_queue(engine).register("t", coroutine, transactional)
    with pytest.raises(brooq.RegistrationError, match="needs a queue with an Engine"):
        make_queue(create_async_engine(database_url)).register("t", sync_handler, transactional)
