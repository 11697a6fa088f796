"""Python 3.14 evaluates annotations on demand. This module must not import ``annotations`` from ``__future__``."""

# ruff: noqa: TC004

import functools
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypedDict

import pytest
from sqlalchemy import Engine, orm

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.queues import MakeQueue

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy.orm import Session

    from sqlalchemy_brooq import Claim

pytestmark = [pytest.mark.extended, pytest.mark.skipif(sys.version_info < (3, 14), reason="needs Python 3.14")]


@pytest.mark.parametrize("kind", ["function", "partial", "wrapped", "method", "object"])
def test_handlers_and_callbacks_may_use_undefined_names(
    engine: Engine, session: orm.Session, make_queue: MakeQueue, kind: str
) -> None:
    calls: list[object] = []

    def on_success(session: Session) -> None:
        calls.append("on_success")

    def handle(claim: Claim, session: Session) -> Sequence[int]:
        calls.append(claim.payload)
        claim.on_success(on_success)
        return []

    class Handler:
        def __call__(self, claim: Claim, session: Session) -> None:
            handle(claim, session)

    handlers: dict[str, Any] = {
        "function": handle,
        "partial": functools.partial(handle),
        "wrapped": functools.lru_cache(0)(handle),
        "method": Handler().__call__,
        "object": Handler(),
    }
    queue = make_queue(engine)
    queue.register("t", handlers[kind], brooq.HandlerOptions(transactional=True))

    testing.run_job(session, queue, brooq.Job("t", 1))

    assert calls == [1, "on_success"]


def test_payload_with_undefined_name_can_be_enqueued_but_not_loaded(engine: Engine, make_queue: MakeQueue) -> None:
    @dataclass
    class Order:
        items: Sequence[int]

    class Cart(TypedDict):
        items: Sequence[int]

    def takes_dataclass(payload: Order) -> None: ...
    def takes_typed_dict(payload: Cart) -> None: ...
    def takes_undefined(payload: Sequence[int]) -> None: ...

    assert brooq.Job("t", Order([1])).payload == {"items": [1]}
    handlers: list[Any] = [takes_dataclass, takes_typed_dict, takes_undefined]
    for handler in handlers:
        with pytest.raises(brooq.RegistrationError, match="Sequence"):
            make_queue(engine).task("t")(handler)
