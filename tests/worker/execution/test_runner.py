"""The ways in which a handler can finish, and the resulting job row."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.exc import IntegrityError

import sqlalchemy_brooq as brooq
from tests.support.attempts import raiser
from tests.support.handlers import sync_and_async
from tests.support.queues import MakeQueue
from tests.support.single_jobs import run_to_end


@pytest.mark.parametrize("kind", ["sync", pytest.param("async", marks=pytest.mark.extended)])
def test_return_marks_job_done(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    row = run_to_end(engine, make_queue, kind, lambda claim: "ignored")

    assert (row["state"], row["attempts"], row["last_error"], row["result"]) == ("done", 1, None, None)
    assert row["locked_by"]
    assert row["updated_at"] >= row["claimed_at"] >= row["created_at"]


@sync_and_async
def test_failure_is_retried_until_max_attempts(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    row = run_to_end(engine, make_queue, kind, raiser(ValueError("no luck")))

    assert (row["state"], row["attempts"], row["last_error"]) == ("dead", 3, "ValueError: no luck")


def test_preserve_attempt_is_refunded(engine: Engine, make_queue: MakeQueue) -> None:
    calls: list[int] = []

    def handle(claim: brooq.Claim) -> None:
        calls.append(claim.attempt)
        if len(calls) < 6:
            raise brooq.PreserveAttempt("service unavailable")

    row = run_to_end(engine, make_queue, "sync", handle, max_attempts=1)

    assert calls == [1] * 6
    assert (row["state"], row["attempts"]) == ("done", 1)


def test_database_error_is_recorded_without_values(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE card (number text PRIMARY KEY)"))

    def handle(claim: brooq.Claim) -> None:
        with engine.begin() as connection:
            for _ in range(2):
                connection.execute(text("INSERT INTO card VALUES (:card)"), {"card": "4111" * 4})

    row = run_to_end(engine, make_queue, "sync", handle)

    assert row["last_error"].startswith(IntegrityError.__name__)
    assert "duplicate key value violates unique constraint" in row["last_error"]
    assert "4111" * 4 not in row["last_error"] + caplog.text
    assert "card_pkey" in caplog.text  # the traceback is there
