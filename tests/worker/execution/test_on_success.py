"""``on_success`` callbacks run in the transaction that marks the job as done."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.attempts import SINGLE_ATTEMPT, register, run_one
from tests.support.sync_async import MakeHarness, only_async, only_sync, write_effect
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.parametrize(
    ("make_harness", "level", "transactional"),
    [
        ("sync", None, False),
        pytest.param("async", "AUTOCOMMIT", False, marks=pytest.mark.extended),
        pytest.param("sync", "SERIALIZABLE", True, marks=pytest.mark.extended),
        pytest.param("async", None, True, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_callbacks_run_in_order_in_settling_transaction(
    make_harness: MakeHarness, level: str | None, *, transactional: bool
) -> None:
    harness = make_harness(level=level, **SINGLE_ATTEMPT)
    called: list[str] = []

    def handle(claim: brooq.Claim) -> None:
        def first(session: Session) -> None:
            assert (harness.notes(), job_row(harness.engine, claim.id)["state"]) == ([], "processing")
            called.append("first")
            write_effect(session, 10)
            claim.on_success(harness.callback(third))
            claim.chain(brooq.Job("next", "from a callback"))

        def second(session: Session) -> None:
            called.append("second")
            session.execute(text("UPDATE note SET n = n + 1 WHERE n = 10"))

        def third(session: Session) -> None:
            called.append("third")
            session.add(brooq.Job("next", "added"))

        claim.on_success(harness.callback(first))
        claim.on_success(harness.callback(second))
        claim.chain(brooq.Job("next", "chained"))

    register(harness, handle, transactional=transactional)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    assert harness.wait_for_state(job_id, "done", "failed")["state"] == "done"
    assert called == ["first", "second", "third"]
    assert harness.notes() == ([1, 11] if transactional else [11])
    assert {job.payload for job in harness.jobs("next")} == {"chained", "from a callback", "added"}
    assert harness.outcomes("t") == {"done": 1}


def raises(session: Session) -> None:
    write_effect(session, 2)
    raise ValueError("no")


def fails_in_sql(session: Session) -> None:
    write_effect(session, 2)
    session.execute(text("SELECT 1/0"))


def swallows(session: Session) -> None:
    write_effect(session, 2)
    with contextlib.suppress(Exception):
        session.execute(text("SELECT 1/0"))


def commits(session: Session) -> None:
    write_effect(session, 2)
    session.commit()


def commits_connection(session: Session) -> None:
    write_effect(session, 2)
    session.connection().get_transaction().commit()  # type: ignore[union-attr] # there is one


def rolls_back(session: Session) -> None:
    session.rollback()


def exits(session: Session) -> None:
    write_effect(session, 2)
    raise SystemExit(4)


@pytest.mark.parametrize(
    ("make_harness", "callback", "error", "transactional"),
    [
        ("sync", raises, "ValueError: no", False),
        pytest.param("async", fails_in_sql, "DataError: division by zero", True, marks=pytest.mark.extended),
        pytest.param(
            "sync", swallows, "InternalError: current transaction is aborted", True, marks=pytest.mark.extended
        ),
        pytest.param("async", commits, "TransactionMisused", False, marks=pytest.mark.extended),
        pytest.param("sync", commits_connection, "TransactionMisused", False, marks=pytest.mark.extended),
        pytest.param("sync", rolls_back, "TransactionMisused", True, marks=pytest.mark.extended),
        pytest.param("async", rolls_back, "TransactionMisused", False, marks=pytest.mark.extended),
        pytest.param("async", exits, "SystemExit: 4", False, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_failing_callback_fails_attempt_and_rolls_back(
    make_harness: MakeHarness, callback: Callable[[Session], None], error: str, *, transactional: bool
) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next"))
        claim.on_success(harness.callback(callback))

    row = run_one(harness, handle, transactional=transactional)

    assert row["state"] == ("dead" if callback in (commits, commits_connection) else "failed")
    assert row["last_error"].startswith(error)
    assert harness.jobs("next") == []
