"""``on_success`` callbacks with each kind of handler and engine, and with middleware."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.attempts import SINGLE_ATTEMPT, run_one
from tests.support.sync_async import MakeHarness, only_async, only_sync, write_effect
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


@only_async
def test_sync_handler_with_async_engine_gets_session_in_thread(make_harness: MakeHarness) -> None:
    harness = make_harness()
    seen: list[Any] = []

    @harness.queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        def call(session: Session) -> None:
            seen.append((isinstance(session, Session), threading.current_thread() is harness.loop_thread))
            write_effect(session, 1)

        claim.on_success(call)
        claim.chain(brooq.Job("next"))

    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    harness.wait_for_state(job_id, "done")
    assert (seen, harness.notes(), len(harness.jobs("next"))) == ([(True, False)], [1], 1)


@only_sync
def test_async_handler_with_sync_engine_runs_callback_in_thread(
    make_harness: MakeHarness,
) -> None:
    harness = make_harness()
    loops: list[threading.Thread] = []
    seen: list[Any] = []
    blocked, others_ran = threading.Event(), threading.Event()

    @harness.queue.handler("t")
    async def handle(claim: brooq.Claim) -> None:
        loops.append(threading.current_thread())

        def call(session: Session) -> None:
            seen.append((isinstance(session, Session), threading.current_thread() in loops))
            write_effect(session, 1)
            blocked.set()
            others_ran.wait(WAIT_TIMEOUT)

        claim.on_success(call)
        claim.chain(brooq.Job("next"))

    @harness.queue.handler("other")
    async def other(claim: brooq.Claim) -> None:
        while not blocked.is_set():
            await asyncio.sleep(0)
        others_ran.set()

    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()
    assert blocked.wait(WAIT_TIMEOUT)
    (other_id,) = harness.add(brooq.Job("other"))

    harness.wait_for_state(other_id, "done")
    harness.wait_for_state(job_id, "done")
    assert others_ran.is_set()
    assert (seen, harness.notes(), len(harness.jobs("next"))) == ([(True, False)], [1], 1)


@pytest.mark.parametrize(
    ("make_harness", "transactional"), [("sync", True), ("async", False)], indirect=["make_harness"]
)
def test_sync_async_callback_mismatch_fails_attempt(make_harness: MakeHarness, *, transactional: bool) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)

    async def coroutine(_: Any) -> None:
        """Invalid for a sync handler."""

    def function(_: Any) -> None:
        """Invalid for an async handler."""

    row = run_one(
        harness,
        lambda claim: claim.on_success(coroutine if harness.kind == "sync" else function),
        transactional=transactional,
    )

    assert row["state"] == "dead"
    assert row["last_error"].startswith("TypeError: on_success()")


def test_middleware_error_after_commit_is_only_logged(
    make_harness: MakeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    def middleware(claim: brooq.Claim) -> Any:
        yield
        raise ValueError("while leaving")

    harness = make_harness()
    harness.queue.middleware(middleware)
    harness.transactional("t", lambda _, session: write_effect(session, 1))
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    harness.wait_for_state(job_id, "done")
    eventually(lambda: "while leaving" in caplog.text)
    assert harness.outcomes("t") == {"done": 1}
