"""One attempt at one job, by either kind of handler."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.sync_async import LEVELS, QueueHarness, write_effect

ONCE: dict[str, Any] = {"workers": 1, "backoff_base": "1h", "backoff_max": "1h"}
both_kinds_of_handler = pytest.mark.parametrize("transactional", [False, True])
levels = pytest.mark.parametrize("level", LEVELS)


def register(
    harness: QueueHarness, body: Callable[[brooq.Claim], Any], *, transactional: bool, topic: str = "t"
) -> None:
    """Register *body*, called with the claim, as either kind of handler; a transactional one has the effect 1."""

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
    found = harness.wait_for_state(job_id, "done", "failed", "canceled", "dead")
    assert sum(harness.outcomes("t").values()) == 1
    assert (harness.notes() != []) == (transactional and found["state"] == "done")
    return found
