"""Registration of handlers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.ext.asyncio import create_async_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import HandlerOptions, RegistrationError
from tests.support.queues import MakeQueue
from tests.support.sync_async import MakeHarness, write_effect
from tests.typing import accepted, rejected

if TYPE_CHECKING:
    from tests.typing.accepted import Order as Unresolved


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


@pytest.mark.extended
def test_valid_signatures_are_registered() -> None:
    accepted.other_callables(accepted.queue)

    assert {"untyped", "transactional.own", "method"} <= accepted.queue.topics
    assert len(accepted.async_queue.topics) == 2
    assert len(accepted.jobs()) == 5


INVALID_HANDLERS: dict[Callable[..., Any], tuple[bool, str]] = {
    rejected.no_parameters: (False, "it must accept (claim): too many positional arguments"),
    rejected.extra_parameter: (False, "parameter 'order' would not receive the payload"),
    rejected.forgot_transactional: (False, "'session'; set transactional=True to receive a session"),
    rejected.int_payload: (False, "missing a required argument: 'number'; for typed arguments, use @queue.task"),
    rejected.no_session: (True, "it must accept (claim, session): too many positional arguments"),
    rejected.order_for_session: (True, "parameter 'order' would not receive the payload"),
    rejected.async_session: (
        True,
        "'session' of a sync handler must be Session, got AsyncSession",
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("function", INVALID_HANDLERS)
def test_invalid_signature_is_rejected(function: Callable[..., Any]) -> None:
    is_transactional, message = INVALID_HANDLERS[function]
    queue = brooq.Queue()

    with pytest.raises(RegistrationError) as excinfo:
        queue.register("t", function, HandlerOptions(transactional=is_transactional))

    assert str(excinfo.value).startswith("invalid handler for 't': ")
    assert message in str(excinfo.value)
    assert queue.topics == frozenset()


@pytest.mark.extended
def test_unresolved_session_annotation_is_accepted(make_harness: MakeHarness) -> None:
    harness = make_harness()

    def handle(claim: brooq.Claim, session: Unresolved) -> None:
        write_effect(session, 5)  # type: ignore[arg-type]

    async def ahandle(claim: brooq.Claim, session: Unresolved) -> None:
        await session.run_sync(write_effect, 5)  # type: ignore[attr-defined]

    function = handle if harness.kind == "sync" else ahandle
    harness.queue.register("t", function, HandlerOptions(transactional=True))
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    harness.wait_for_state(job_id, "done")
    assert harness.notes() == [5]
