"""Chained jobs and ``on_success`` callbacks take effect in the transaction that marks the job done, or not at all."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.attempts import SINGLE_ATTEMPT, register, run_one
from tests.support.sync_async import MakeHarness, only_sync, write_effect
from tests.support.waiting import eventually, job_row


@pytest.mark.parametrize(
    ("make_harness", "level", "transactional"),
    [
        ("sync", None, False),
        pytest.param("async", "REPEATABLE READ", False, marks=pytest.mark.extended),
        pytest.param("sync", "SERIALIZABLE", True, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_chained_jobs_are_enqueued_on_success(
    make_harness: MakeHarness, level: str | None, *, transactional: bool
) -> None:
    harness = make_harness(level=level, **SINGLE_ATTEMPT)

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next", 1), brooq.Job("next", 2, priority=1))
        claim.chain(brooq.Job("next", 3, delay=timedelta(hours=1)))
        assert harness.jobs("next") == []

    row = run_one(harness, handle, transactional=transactional)

    assert row["state"] == "done"
    jobs = harness.jobs("next")
    assert [(job.payload, job.priority) for job in jobs] == [(1, 0), (2, 1), (3, 0)]
    assert {job.meta["chained_by"] for job in jobs} == {str(row["id"])}
    assert jobs[2].available_at - jobs[2].updated_at == timedelta(hours=1)


@pytest.mark.parametrize(
    ("make_harness", "error", "state", "transactional"),
    [
        ("sync", ValueError("no"), "failed", False),
        pytest.param("async", brooq.PreserveAttempt(), "failed", True, marks=pytest.mark.extended),
        pytest.param("async", brooq.CancelJob(), "canceled", False, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_failed_attempt_discards_chained_jobs(
    make_harness: MakeHarness, error: BaseException, state: str, *, transactional: bool
) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)
    called: list[Any] = []

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next"))
        claim.on_success(called.append)
        raise error

    row = run_one(harness, handle, transactional=transactional)

    assert (row["state"], harness.jobs("next"), called) == (state, [], [])


@pytest.mark.parametrize(
    ("make_harness", "transactional"),
    [
        ("sync", False),
        pytest.param("async", False, marks=pytest.mark.extended),
        pytest.param("sync", True, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_canceled_job_discards_chain_and_callbacks(make_harness: MakeHarness, *, transactional: bool) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)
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


@only_sync
def test_lost_lease_discards_chain(make_harness: MakeHarness) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next"))
        with harness.engine.begin() as connection:
            connection.execute(text("UPDATE job SET locked_by = 'other'"))

    harness.ordinary("t", handle)
    harness.add(brooq.Job("t"))
    harness.start()

    eventually(lambda: harness.outcomes("t") == {"lost": 1})
    assert harness.jobs("next") == []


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

    assert row["state"] == ("dead" if error == "TransactionMisused" else "failed")
    assert row["last_error"].startswith(error)
    assert harness.jobs("next") == []


@pytest.mark.parametrize(
    ("make_harness", "level", "transactional"),
    [
        ("async", "REPEATABLE READ", False),
        pytest.param("sync", None, False, marks=pytest.mark.extended),
        pytest.param("sync", "SERIALIZABLE", True, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_chained_duplicate_is_ignored(make_harness: MakeHarness, level: str | None, *, transactional: bool) -> None:
    harness = make_harness(level=level, **SINGLE_ATTEMPT)
    harness.add(brooq.Job("next", "existing", idempotency_key="a"))
    jobs: list[brooq.Job] = []

    def handle(claim: brooq.Claim) -> None:
        jobs.extend(brooq.Job("next", "new", idempotency_key=key) for key in ("a", "b", "b"))
        claim.chain(*jobs)
        claim.chain(jobs[1])

    assert run_one(harness, handle, transactional=transactional)["state"] == "done"

    assert [(job.payload, job.idempotency_key) for job in harness.jobs("next")] == [("existing", "a"), ("new", "b")]
    assert [job.created for job in jobs] == [False, True, False]
