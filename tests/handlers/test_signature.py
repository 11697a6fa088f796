"""Which signatures make a handler: what type checkers accept is registered, and the rest refused with a reason."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import HandlerOptions, RegistrationError
from tests.support.queues import MakeQueue
from tests.typing import accepted, refused

if TYPE_CHECKING:
    from tests.typing.accepted import Order as Elsewhere


def test_what_type_checkers_accept_is_registered() -> None:
    accepted.other_callables(accepted.queue)

    assert {"plain", "dataclass", "union", "transactional.typed", "method"} <= accepted.queue.topics
    assert len(accepted.async_queue.topics) == 5
    assert len(accepted.jobs()) == 5


WRONG: dict[Callable[..., Any], tuple[bool, str]] = {
    refused.nothing_asked_for: (False, "it is called with the claim: too many positional arguments"),
    refused.three_things: (False, "called with the claim and its payload: missing a required argument: 'more'"),
    refused.forgot_transactional: (False, "'session'; a handler gets a session with transactional=True"),
    refused.whole_number: (False, "missing a required argument: 'number'; annotated with a dataclass, a TypedDict, "),
    refused.plain_dict: (False, "missing a required argument: 'payload'; annotated with a dataclass, a TypedDict, "),
    refused.no_session: (True, "it is called with the claim and a session: too many positional arguments"),
    refused.order_for_session: (True, "it is called with the claim, its payload and a session: too many"),
    refused.async_session: (
        True,
        "its parameter 'session' is annotated with AsyncSession: a plain handler gets a Session",
    ),
    refused.typed_async_session: (
        True,
        "its parameter 'session' is annotated with AsyncSession: a plain handler gets a Session",
    ),
}


@pytest.mark.parametrize("function", WRONG)
def test_what_type_checkers_refuse_is_refused(
    engine: Engine, make_queue: MakeQueue, function: Callable[..., Any]
) -> None:
    is_transactional, said = WRONG[function]
    queue = make_queue(engine)

    with pytest.raises(RegistrationError) as refusal:
        queue.register("t", function, HandlerOptions(transactional=is_transactional))

    assert str(refusal.value).startswith("handler for 't' refused: ")
    assert said in str(refusal.value)
    assert queue.topics == frozenset()


def test_a_handler_without_parameters_is_told_nothing_of_payloads(engine: Engine, make_queue: MakeQueue) -> None:
    with pytest.raises(RegistrationError, match=r"too many positional arguments$"):
        make_queue(engine).register("t", refused.nothing_asked_for)


def test_an_async_handler_that_wants_a_plain_session_is_refused(make_queue: MakeQueue, engine: Engine) -> None:
    async def handle(claim: brooq.Claim, session: Session) -> None: ...

    with pytest.raises(RegistrationError, match="is annotated with Session: an async handler gets an AsyncSession"):
        make_queue(engine).register("t", handle, HandlerOptions(transactional=True))


@dataclass
class Unreadable:
    blob: bytes


def needs_elsewhere(claim: brooq.Claim, order: Elsewhere) -> None: ...


def needs_elsewhere_and_session(claim: brooq.Claim, order: Elsewhere, session: Session) -> None: ...


def takes_two(claim: brooq.Claim, order: accepted.Order, address: accepted.Address) -> None: ...


def takes_bytes(claim: brooq.Claim, blob: Unreadable) -> None: ...


@pytest.mark.parametrize(
    ("function", "is_transactional", "said"),
    [
        (needs_elsewhere, False, "parameter 'order', its annotation can't be resolved (NameError: name 'Elsewhere' is"),
        (needs_elsewhere_and_session, True, "parameter 'order', its annotation can't be resolved (NameError: name"),
        (takes_two, True, "two of its parameters are annotated with a dataclass, "),
        (takes_bytes, False, "its parameter 'blob': Unreadable.blob: no JSON value can be read into bytes"),
    ],
)
def test_an_annotation_that_can_not_be_followed_is_refused(
    engine: Engine, make_queue: MakeQueue, function: Callable[..., Any], is_transactional: bool, said: str
) -> None:
    with pytest.raises(RegistrationError) as refusal:
        make_queue(engine).register("t", function, HandlerOptions(transactional=is_transactional))

    assert said in str(refusal.value)
