"""Handler signatures: registration accepts and rejects the same functions as the type checkers."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import HandlerOptions, RegistrationError
from tests.support.sync_async import MakeHarness, write_effect
from tests.typing import accepted, rejected

pytestmark = pytest.mark.extended


if TYPE_CHECKING:
    from tests.typing.accepted import Order as Unresolved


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


@pytest.mark.parametrize("function", INVALID_HANDLERS)
def test_invalid_signature_is_rejected(function: Callable[..., Any]) -> None:
    is_transactional, message = INVALID_HANDLERS[function]
    queue = brooq.Queue()

    with pytest.raises(RegistrationError) as excinfo:
        queue.register("t", function, HandlerOptions(transactional=is_transactional))

    assert str(excinfo.value).startswith("invalid handler for 't': ")
    assert message in str(excinfo.value)
    assert queue.topics == frozenset()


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
