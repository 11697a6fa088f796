"""Handler signatures: registration accepts and rejects the same functions as the type checkers."""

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
from tests.typing import accepted, rejected

if TYPE_CHECKING:
    from tests.typing.accepted import Order as Unresolved


def test_valid_signatures_are_registered() -> None:
    accepted.other_callables(accepted.queue)

    assert {"untyped", "dataclass", "union", "transactional.typed", "method"} <= accepted.queue.topics
    assert len(accepted.async_queue.topics) == 5
    assert len(accepted.jobs()) == 5


INVALID_HANDLERS: dict[Callable[..., Any], tuple[bool, str]] = {
    rejected.no_parameters: (False, "it must accept (claim): too many positional arguments"),
    rejected.extra_parameter: (False, "it must accept (claim, payload): missing a required argument: 'more'"),
    rejected.forgot_transactional: (False, "'session'; set transactional=True to receive a session"),
    rejected.int_payload: (False, "missing a required argument: 'number'; to receive the payload, use a dataclass"),
    rejected.dict_payload: (False, "missing a required argument: 'payload'; to receive the payload, use a dataclass"),
    rejected.no_session: (True, "it must accept (claim, session): too many positional arguments"),
    rejected.order_for_session: (True, "it must accept (claim, payload, session): too many"),
    rejected.async_session: (
        True,
        "'session' of a sync handler must be Session, got AsyncSession",
    ),
    rejected.typed_async_session: (
        True,
        "'session' of a sync handler must be Session, got AsyncSession",
    ),
}


@pytest.mark.parametrize("function", INVALID_HANDLERS)
def test_invalid_signature_is_rejected(engine: Engine, make_queue: MakeQueue, function: Callable[..., Any]) -> None:
    is_transactional, message = INVALID_HANDLERS[function]
    queue = make_queue(engine)

    with pytest.raises(RegistrationError) as excinfo:
        queue.register("t", function, HandlerOptions(transactional=is_transactional))

    assert str(excinfo.value).startswith("invalid handler for 't': ")
    assert message in str(excinfo.value)
    assert queue.topics == frozenset()


def test_no_payload_hint_without_parameters(engine: Engine, make_queue: MakeQueue) -> None:
    with pytest.raises(RegistrationError, match=r"too many positional arguments; [^;]* use @queue.task$"):
        make_queue(engine).register("t", rejected.no_parameters)


def test_async_handler_with_sync_session_is_rejected(make_queue: MakeQueue, engine: Engine) -> None:
    async def handle(claim: brooq.Claim, session: Session) -> None: ...

    with pytest.raises(RegistrationError, match="of an async handler must be AsyncSession, got Session"):
        make_queue(engine).register("t", handle, HandlerOptions(transactional=True))


@dataclass
class Unsupported:
    engine: Engine


def unresolved(claim: brooq.Claim, order: Unresolved) -> None: ...


def unresolved_with_session(claim: brooq.Claim, order: Unresolved, session: Session) -> None: ...


def two_payloads(claim: brooq.Claim, order: accepted.Order, address: accepted.Address) -> None: ...


def unsupported_field(claim: brooq.Claim, payload: Unsupported) -> None: ...


@pytest.mark.parametrize(
    ("function", "is_transactional", "message"),
    [
        (unresolved, False, "cannot resolve the annotation of 'order' (name 'Unresolved' is"),
        (unresolved_with_session, True, "cannot resolve the annotation of 'order' (name 'Unresolved' is"),
        (two_payloads, True, "two parameters have a payload type"),
        (unsupported_field, False, "unsupported payload type: "),
    ],
)
def test_invalid_annotation_is_rejected(
    engine: Engine, make_queue: MakeQueue, function: Callable[..., Any], is_transactional: bool, message: str
) -> None:
    with pytest.raises(RegistrationError) as excinfo:
        make_queue(engine).register("t", function, HandlerOptions(transactional=is_transactional))

    assert message in str(excinfo.value)
