"""``claim.chain`` and ``claim.on_success``: they come true in the transaction that writes the job as done, or not at
all.
"""

from __future__ import annotations

import json
import logging
import threading
from contextlib import contextmanager
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.attempts import ONCE, both_kinds_of_handler, levels, register, run_one
from tests.support.databases import IN_CURRENT_DATABASE
from tests.support.sync_async import MakeHarness, QueueHarness, write_effect
from tests.support.waiting import eventually, job_row


@levels
@both_kinds_of_handler
def test_chained_jobs_exist_once_the_job_is_done_and_tell_what_chained_them(
    make_harness: MakeHarness, level: str | None, *, transactional: bool
) -> None:
    harness = make_harness(level=level, **ONCE)

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next", 1), brooq.Job("next", 2, priority=1))
        claim.chain(brooq.Job("next", 3, delay=timedelta(hours=1)))
        assert harness.jobs("next") == []

    found = run_one(harness, handle, transactional=transactional)

    assert found["state"] == "done"
    jobs = harness.jobs("next")
    assert [(job.payload, job.priority) for job in jobs] == [(1, 0), (2, 1), (3, 0)]
    assert {job.meta["chained_by"] for job in jobs} == {str(found["id"])}
    assert jobs[2].available_at - jobs[2].created_at == timedelta(hours=1)


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (ValueError("no"), "failed"),
        (SystemExit(1), "failed"),
        (brooq.RetryLater(timedelta(hours=1)), "failed"),
        (brooq.PreserveAttempt(), "failed"),
        (brooq.CancelJob(), "canceled"),
    ],
    ids=lambda value: type(value).__name__,
)
@both_kinds_of_handler
def test_what_a_failed_attempt_chained_does_not_exist(
    make_harness: MakeHarness, error: BaseException, state: str, *, transactional: bool
) -> None:
    harness = make_harness(**ONCE)
    called: list[Any] = []

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next"))
        claim.on_success(called.append)
        raise error

    found = run_one(harness, handle, transactional=transactional)

    assert (found["state"], harness.jobs("next"), called) == (state, [], [])


def refusing_decimals(value: Any) -> str:
    def refuse(found: object) -> Any:
        raise ValueError(f"{found!r} is not for this database")

    return json.dumps(value, default=refuse)


@levels
@both_kinds_of_handler
def test_a_chained_job_that_became_invalid_fails_the_attempt_and_nothing_of_it_commits(
    make_harness: MakeHarness, level: str | None, *, transactional: bool
) -> None:
    harness = make_harness(level=level, engine_options={"json_serializer": refusing_decimals}, **ONCE)

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next", "valid"), job := brooq.Job("next", {}), brooq.Job("next", idempotency_key="k"))
        job.payload["value"] = Decimal(1)

    found = run_one(harness, handle, transactional=transactional)

    assert (found["state"], harness.jobs("next")) == ("failed", [])
    assert found["last_error"].startswith("PayloadError")


@levels
@both_kinds_of_handler
def test_a_chained_duplicate_is_no_error_and_no_second_row(
    make_harness: MakeHarness, level: str | None, *, transactional: bool
) -> None:
    harness = make_harness(level=level, **ONCE)
    harness.add(brooq.Job("next", "there", idempotency_key="a"))
    given: list[brooq.Job] = []

    def handle(claim: brooq.Claim) -> None:
        given.extend(brooq.Job("next", "new", idempotency_key=key) for key in ("a", "b", "b"))
        claim.chain(*given)
        claim.chain(given[1])

    assert run_one(harness, handle, transactional=transactional)["state"] == "done"

    assert [(job.payload, job.idempotency_key) for job in harness.jobs("next")] == [("there", "a"), ("new", "b")]
    assert [job.created for job in given] == [False, True, False]


def test_a_chained_job_that_has_a_row_already_is_left_as_it_is(make_harness: MakeHarness) -> None:
    harness = make_harness(**ONCE)

    def handle(claim: brooq.Claim) -> None:
        job = brooq.Job("next", "there")
        with Session(harness.engine) as session, session.begin():
            session.add(job)
        claim.chain(job, brooq.Job("next", "new"))

    assert run_one(harness, handle)["state"] == "done"

    assert [(job.payload, job.meta is None) for job in harness.jobs("next")] == [("there", True), ("new", False)]


@both_kinds_of_handler
def test_one_object_that_is_chained_again_and_again_is_one_job(
    make_harness: MakeHarness, *, transactional: bool
) -> None:
    harness = make_harness(**ONCE)
    always = brooq.Job("next")

    def handle(claim: brooq.Claim) -> None:
        claim.chain(always, always)
        claim.chain(always)

    if transactional:
        harness.transactional("t", lambda claim, _: handle(claim))
    else:
        harness.ordinary("t", handle)
    ids = harness.add(brooq.Job("t"), brooq.Job("t"))
    harness.start()

    assert [harness.wait_for_state(job_id, "done", "failed")["state"] for job_id in ids] == ["done", "done"]
    assert [job.meta["chained_by"] for job in harness.jobs("next")] == [str(ids[0])]


@contextmanager
def longest_lock_wait(harness: QueueHarness) -> Any:
    """Watch how long anybody waits for a lock, in seconds."""
    waits = [0.0]
    over = threading.Event()

    def watch() -> None:
        while not over.wait(0.01):
            waits.append(harness.scalar(LOCK_WAIT) or 0.0)

    watching = threading.Thread(target=watch)
    watching.start()
    try:
        yield lambda: max(waits)
    finally:
        over.set()
        watching.join()


LOCK_WAIT = (
    "SELECT extract(epoch FROM max(clock_timestamp() - waitstart))::float FROM pg_locks "
    f"WHERE NOT granted AND {IN_CURRENT_DATABASE}"
)


@both_kinds_of_handler
@pytest.mark.parametrize("committed", [False, True])
def test_a_chained_key_that_a_stranger_is_about_to_write_is_waited_for_in_short_turns(
    make_harness: MakeHarness, *, transactional: bool, committed: bool
) -> None:
    harness = make_harness(**ONCE)
    register(
        harness, lambda claim: claim.chain(brooq.Job("next", "ours", idempotency_key="k")), transactional=transactional
    )
    (job_id,) = harness.add(brooq.Job("t"))
    with longest_lock_wait(harness) as longest, Session(harness.engine) as session:
        session.add(brooq.Job("next", "theirs", idempotency_key="k"))
        session.flush()
        harness.start()
        # The third wait in turn.
        starts: set[Any] = set()
        eventually(lambda: starts.update(harness.column(WAIT_STARTS)) or len(starts) >= 3)  # type: ignore[func-returns-value]
        assert job_row(harness.engine, job_id)["state"] == "processing"
        session.commit() if committed else session.rollback()
        harness.wait_for_state(job_id, "done")

    assert [job.payload for job in harness.jobs("next")] == ["theirs" if committed else "ours"]
    assert 0.1 < longest() < 1.0
    assert harness.outcomes("t") == {"done": 1}
    assert harness.scalar("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()") == 0


WAIT_STARTS = f"SELECT waitstart FROM pg_locks WHERE NOT granted AND waitstart IS NOT NULL AND {IN_CURRENT_DATABASE}"


@both_kinds_of_handler
def test_a_job_that_is_canceled_while_it_runs_chains_nothing_and_calls_nothing_back(
    make_harness: MakeHarness, *, transactional: bool
) -> None:
    harness = make_harness(**ONCE)
    called: list[Any] = []

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next"))
        claim.on_success(harness.callback(lambda session: write_effect(session, 2)))
        claim.on_success(harness.callback(called.append))
        with Session(harness.engine) as session, session.begin():
            assert brooq.cancel(session, claim.id)

    register(harness, handle, transactional=transactional)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    harness.wait_for_state(job_id, "canceled")
    assert harness.outcomes("t") == {"lost": 1}
    assert (harness.jobs("next"), harness.notes()) == ([], [])


@pytest.mark.parametrize("first", [(), (brooq.Job("u"),)], ids=["alone", "after another"])
@both_kinds_of_handler
def test_what_is_chained_after_the_handler_has_returned_is_refused_rather_than_lost(
    make_harness: MakeHarness, first: tuple[brooq.Job, ...], *, transactional: bool
) -> None:
    harness = make_harness(**ONCE)
    claims: list[brooq.Claim] = []

    def body(claim: brooq.Claim) -> None:
        claims.append(claim)
        claim.chain(*(brooq.Job(job.topic) for job in first))

    run_one(harness, body, transactional=transactional)

    with pytest.raises(brooq.LifecycleError, match=r"chain\(\) was called after the handler of t .* had returned"):
        claims[0].chain(brooq.Job("u"))
    with pytest.raises(brooq.LifecycleError, match=r"on_success\(\) was called after"):
        claims[0].on_success(print)


def test_chained_jobs_run_at_once(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, poll_interval="10m")
    harness.ordinary("0", lambda claim: claim.chain(brooq.Job("1")))
    harness.ordinary("1", lambda claim: claim.chain(brooq.Job("2", idempotency_key="k")))
    harness.transactional("2", lambda _, session: write_effect(session, 1))
    harness.add(brooq.Job("0"))

    harness.start()

    eventually(lambda: harness.notes() == [1])


def test_a_result_is_kept_beside_a_chain(make_harness: MakeHarness) -> None:
    harness = make_harness()

    def handle(claim: brooq.Claim) -> str:
        claim.chain(brooq.Job("next"))
        return "kept"

    harness.ordinary("t", handle, keep_result=True)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    assert harness.wait_for_state(job_id, "done")["result"] == "kept"


@both_kinds_of_handler
def test_a_result_that_only_the_server_refuses_is_left_out(
    make_harness: MakeHarness, caplog: pytest.LogCaptureFixture, *, transactional: bool
) -> None:
    harness = make_harness(engine_options={"json_serializer": lambda value: "1" + "0" * value}, max_attempts=1)

    def handle(claim: brooq.Claim) -> int:
        claim.chain(brooq.Job("next", 1))
        return 200_000

    if transactional:
        harness.transactional("t", lambda claim, _: handle(claim), keep_result=True)
    else:
        harness.ordinary("t", handle, keep_result=True)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    found = harness.wait_for_state(job_id, "done", "dead")
    assert (found["state"], found["result"], harness.outcomes("t")) == ("done", None, {"done": 1})
    assert len(harness.jobs("next")) == 1
    assert [record for record in caplog.records if record.levelno == logging.ERROR and "result" in record.message]
