"""Runs a single attempt with an ordinary or a transactional handler."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.sync_async import QueueHarness, write_effect

SINGLE_ATTEMPT: dict[str, Any] = {"workers": 1, "backoff_base": "1h", "backoff_max": "1h"}


def register(
    harness: QueueHarness, body: Callable[[brooq.Claim], Any], *, transactional: bool, topic: str = "t"
) -> None:
    """Register ``body(claim)`` as a task. A transactional one first writes note 1."""

    def handle(claim: brooq.Claim, session: Session) -> Any:
        write_effect(session, 1)
        return body(claim)

    if transactional:
        harness.transactional(topic, handle)
    else:
        harness.ordinary(topic, body)


def run_one(
    harness: QueueHarness, body: Callable[[brooq.Claim], Any], *, transactional: bool = False
) -> dict[str, Any]:
    """Run one job whose handler is *body*, and return its row after the first attempt, which is counted once."""
    register(harness, body, transactional=transactional)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()
    row = harness.wait_for_state(job_id, "done", "failed", "canceled", "dead")
    assert sum(harness.outcomes("t").values()) == 1
    assert (harness.notes() != []) == (transactional and row["state"] == "done")
    return row


def raiser(error: BaseException) -> Callable[[brooq.Claim], None]:
    """Return a handler that raises *error*."""

    def handle(_claim: brooq.Claim) -> None:
        raise error

    return handle
