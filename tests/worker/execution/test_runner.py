"""The ways in which a handler can finish, and the resulting job row."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import sys
import threading
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.exc import IntegrityError

import sqlalchemy_brooq as brooq
from tests.support.handlers import register, sync_and_async
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

REJECT_DONE = """
    CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'not this one'; END $$;
    CREATE TRIGGER reject BEFORE UPDATE ON job FOR EACH ROW
        WHEN (NEW.topic = 'rejected' AND NEW.state = 'done') EXECUTE FUNCTION reject()
"""
"""An application trigger that fails, as an audit trigger might."""


class Custom(BaseException):
    pass


class StrRaises(Exception):
    def __str__(self) -> str:
        raise RuntimeError("broken __str__")


class UnstorableMessage(Exception):
    def __str__(self) -> str:
        return "a\x00b \ud800 " + "x" * 10_000


def run_one(
    engine: Engine,
    make_queue: MakeQueue,
    kind: str,
    body: Any,
    *,
    until: tuple[str, ...] = ("done", "dead", "canceled"),
    options: dict[str, Any] | None = None,
    **settings: Any,
) -> dict[str, Any]:
    """Run one job whose handler is *body*, and return its row once it is in one of the states of *until*."""
    (job_id,) = add_jobs(engine, brooq.Job("t", {"n": 1}))
    queue = make_queue(engine, **settings)
    register(queue, "t", kind, body, **(options or {}))
    queue.start()
    eventually(lambda: job_row(engine, job_id)["state"] in until, message=f"{kind} {job_row(engine, job_id)}")
    queue.stop()
    return dict(job_row(engine, job_id))


def raising(error: BaseException) -> Any:
    def handle(claim: brooq.Claim) -> None:
        raise error

    return handle


@sync_and_async
def test_return_marks_job_done(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    row = run_one(engine, make_queue, kind, lambda claim: "ignored")

    assert (row["state"], row["attempts"], row["last_error"], row["result"]) == ("done", 1, None, None)
    assert row["locked_by"]
    assert row["updated_at"] >= row["claimed_at"] >= row["created_at"]


@sync_and_async
def test_failure_is_retried_until_max_attempts(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    row = run_one(engine, make_queue, kind, raising(ValueError("no luck")))

    assert (row["state"], row["attempts"], row["last_error"]) == ("dead", 3, "ValueError: no luck")


@sync_and_async
def test_retry_later_is_capped_at_backoff_max(
    engine: Engine, make_queue: MakeQueue, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    signal = brooq.RetryLater(timedelta(hours=2), "not yet")
    row = run_one(engine, make_queue, kind, raising(signal), until=("failed",), backoff_max="1h")

    assert row["available_at"] - row["updated_at"] == timedelta(hours=1)
    assert row["last_error"] == "RetryLater: not yet; retry in 1:00:00 (backoff_max is 1h)"
    assert caplog.text.count("RetryLater(2h) was capped at the backoff_max of 1h") == 1
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


@sync_and_async
def test_preserve_attempt_is_refunded(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    calls: list[int] = []

    def handle(claim: brooq.Claim) -> None:
        calls.append(claim.attempt)
        if len(calls) < 6:
            raise brooq.PreserveAttempt("service unavailable")

    row = run_one(engine, make_queue, kind, handle, max_attempts=1)

    assert calls == [1] * 6
    assert (row["state"], row["attempts"]) == ("done", 1)


@sync_and_async
def test_cancel_job_cancels(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    row = run_one(engine, make_queue, kind, raising(brooq.CancelJob("no longer wanted")))

    assert (row["state"], row["attempts"]) == ("canceled", 1)


@sync_and_async
def test_signal_is_found_in_exception_chain(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    def handle(claim: brooq.Claim) -> None:
        try:
            raise ConnectionError("mail server")
        except ConnectionError as error:
            raise RuntimeError("sending failed") from brooq.CancelJob(str(error))

    assert run_one(engine, make_queue, kind, handle)["state"] == "canceled"


@pytest.mark.slow
@sync_and_async
@pytest.mark.parametrize(
    "error",
    [
        SystemExit(3),
        KeyboardInterrupt(),
        GeneratorExit(),
        Custom("own"),
        asyncio.CancelledError(),
        StopIteration(),
        BaseExceptionGroup("many", [ValueError("x"), Custom("y")]),
        StrRaises(),
        UnstorableMessage(),
    ],
    ids=lambda error: type(error).__name__,
)
def test_any_exception_fails_attempt_and_worker_survives(
    engine: Engine, make_queue: MakeQueue, kind: str, error: BaseException
) -> None:
    bad, good = add_jobs(engine, brooq.Job("bad"), brooq.Job("good"))
    queue = make_queue(engine, workers=1, backoff_base="1h", backoff_max="1h")
    register(queue, "bad", kind, raising(error))
    register(queue, "good", kind, lambda claim: None)
    queue.start()

    eventually(lambda: job_row(engine, good)["state"] == "done")

    row = eventually(lambda: (r := job_row(engine, bad))["state"] == "failed" and r)
    assert row["attempts"] == 1
    # Python turns a StopIteration that leaves a coroutine into a RuntimeError.
    error_type = RuntimeError if kind == "async" and isinstance(error, StopIteration) else type(error)
    assert row["last_error"].startswith(error_type.__name__)
    assert row["locked_by"] is None
    assert len(row["last_error"]) <= 4000
    # The row is committed just before the worker gets the response.
    eventually(lambda: (health := queue.health()) is not None and health.healthy and health.leases == 0)


class StrExits(Exception):
    def __str__(self) -> str:
        raise SystemExit(3)


class GetattrRaises(Exception):
    def __getattribute__(self, name: str) -> Any:
        raise ValueError(f"{name} is not accessible")


class DelayRaises(brooq.RetryLater):
    delay = property(lambda self: 1 / 0, lambda self, value: None)

    def __init__(self) -> None:
        super().__init__("1s", "soon")


class StrBlocks(Exception):
    def __init__(self) -> None:
        super().__init__()
        self.release = threading.Event()

    def __str__(self) -> str:
        self.release.wait(WAIT_TIMEOUT)
        return "at last"


def long_chain() -> BaseException:
    error: BaseException = ValueError("first")
    for _ in range(5000):
        later = ValueError("later")
        later.__cause__ = error
        error = later
    return error


@pytest.mark.slow
@sync_and_async
@pytest.mark.parametrize(
    ("error", "text"),
    [(StrExits(), "StrExits: (its __str__ raised SystemExit)"), (long_chain(), "ValueError: later")],
    ids=["str-exits", "long-chain"],
)
def test_unprintable_error_is_recorded(
    engine: Engine, make_queue: MakeQueue, kind: str, error: BaseException, text: str
) -> None:
    row = run_one(engine, make_queue, kind, raising(error), max_attempts=1)

    assert (row["state"], row["last_error"]) == ("dead", text)


@sync_and_async
@pytest.mark.parametrize("error", [GetattrRaises, DelayRaises])
def test_error_with_raising_attributes_fails_attempt_and_frees_slot(
    engine: Engine, make_queue: MakeQueue, kind: str, error: type[Exception], caplog: pytest.LogCaptureFixture
) -> None:
    def handle(claim: brooq.Claim) -> None:
        raise error

    row = run_one(engine, make_queue, kind, handle, workers=1)

    assert (row["state"], row["attempts"]) == ("dead", 3)
    assert row["last_error"].startswith(error.__name__)
    assert "raise error" in caplog.text  # the traceback


@sync_and_async
def test_traceback_is_logged_from_handler_frame(
    engine: Engine, make_queue: MakeQueue, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    run_one(engine, make_queue, kind, raising(ValueError("no such order")), max_attempts=1)

    (record,) = [record for record in caplog.records if "attempt 1 raised" in record.getMessage()]
    trace = logging.Formatter().format(record)
    heading, _, frames = trace.partition("\nTraceback (most recent call last):\n")
    assert heading.endswith("attempt 1 raised")
    assert frames.startswith(f'  File "{Path(__file__).parents[2]}')  # the worker's frames are omitted
    assert frames.endswith("\nValueError: no such order")


@pytest.mark.parametrize("wrapped", ["itself", "nothing"])
def test_handler_with_invalid_wrapped_attribute_fails_normally(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, wrapped: str
) -> None:
    handle = raising(ValueError("no such order"))
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=1)
    queue.register("t", handle)
    handle.__wrapped__ = handle if wrapped == "itself" else None

    queue.start()

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["last_error"] == "ValueError: no such order"
    assert "raise error" in caplog.text


def test_blocking_error_message_hits_max_execution_timeout(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, attempt_timeout="100ms", max_execution_timeout="300ms", max_attempts=1)
    error = StrBlocks()
    queue.register("t", raising(error))
    queue.start()

    eventually(all_settled(engine))
    error.release.set()

    row = job_row(engine, job_id)
    assert (row["state"], row["last_error"].partition(":")[0]) == ("dead", "MaxExecutionExceeded")


def test_oversized_result_is_dropped(engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture) -> None:
    row = run_one(engine, make_queue, "sync", lambda claim: "x" * 2**24, options={"keep_result": True})

    assert (row["state"], row["result"]) == ("done", None)
    assert "at most 8388608 characters" in caplog.text


def test_database_error_is_recorded_without_values(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE card (number text PRIMARY KEY)"))

    def handle(claim: brooq.Claim) -> None:
        with engine.begin() as connection:
            for _ in range(2):
                connection.execute(text("INSERT INTO card VALUES (:card)"), {"card": "4111" * 4})

    row = run_one(engine, make_queue, "sync", handle)

    assert row["last_error"].startswith(IntegrityError.__name__)
    assert "duplicate key value violates unique constraint" in row["last_error"]
    assert "4111" * 4 not in row["last_error"] + caplog.text
    assert "card_pkey" in caplog.text  # the traceback is there


@sync_and_async
def test_keep_result_stores_return_value(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    row = run_one(engine, make_queue, kind, lambda claim: {"sum": [1, None]}, options={"keep_result": True})

    assert row["result"] == {"sum": [1, None]}


@pytest.mark.slow
@sync_and_async
@pytest.mark.parametrize(
    "result", [object(), float("nan"), "\x00", {1, 2}, b"bytes"], ids=lambda value: type(value).__name__
)
def test_unserializable_result_is_logged_and_job_is_done(
    engine: Engine, make_queue: MakeQueue, kind: str, result: object, caplog: pytest.LogCaptureFixture
) -> None:
    row = run_one(engine, make_queue, kind, lambda claim: result, options={"keep_result": True})

    assert (row["state"], row["result"]) == ("done", None)
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "its result could not be stored: PayloadError: the result " in record.message


def test_sync_handler_returning_coroutine_fails(engine: Engine, make_queue: MakeQueue) -> None:
    async def forgotten() -> None: ...

    row = run_one(engine, make_queue, "sync", lambda claim: forgotten())

    assert (row["state"], row["last_error"].partition(":")[0]) == ("dead", "TypeError")


@pytest.mark.slow
def test_result_rejected_by_server_does_not_affect_batch(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t", n) for n in range(20)))
    queue = make_queue(engine, workers=20)
    barrier = threading.Barrier(20)

    def handle(claim: brooq.Claim) -> object:
        barrier.wait(WAIT_TIMEOUT)
        return 10**200_000 if claim.payload == 7 else claim.payload

    limit = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(0)
    try:
        queue.register("t", handle, brooq.HandlerOptions(keep_result=True))
        queue.start()
        eventually(all_settled(engine))
    finally:
        sys.set_int_max_str_digits(limit)

    with engine.connect() as connection:
        rows = connection.execute(text("SELECT payload, result, attempts FROM job ORDER BY id")).all()
    assert [(payload, result) for payload, result, _ in rows] == [(n, None if n == 7 else n) for n in range(20)]
    assert {attempts for *_, attempts in rows} == {1}


def test_outcome_rejected_by_trigger_does_not_block_other_jobs(engine: Engine, make_queue: MakeQueue) -> None:
    with engine.begin() as connection:
        connection.execute(text(REJECT_DONE))
    rejected, other = add_jobs(engine, brooq.Job("rejected"), brooq.Job("t"))
    queue = make_queue(engine, workers=1, max_attempts=1, lease="10m")
    for topic in ("rejected", "t"):
        queue.register(topic, lambda claim: None)

    queue.start()

    eventually(all_settled(engine))
    assert job_row(engine, other)["state"] == "done"
    row = job_row(engine, rejected)
    assert (row["state"], row["last_error"].partition(":")[0]) == ("dead", "RuntimeError")


def test_undecodable_payload_fails_only_its_job(engine: Engine, make_queue: MakeQueue) -> None:
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic, payload) VALUES ('t', CAST(repeat('9', 5000) AS jsonb))"))
    (good,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=2)
    queue.register("t", lambda claim: None)

    queue.start()

    eventually(all_settled(engine))
    with engine.connect() as connection:
        states = connection.execute(text("SELECT state, attempts, last_error FROM job ORDER BY state")).all()
    assert job_row(engine, good)["state"] == "done"
    assert (states[0][0], states[0][1]) == ("dead", 2)
    assert states[0][2].startswith("ValueError: Exceeds the limit")


@pytest.mark.parametrize(
    ("base", "cap", "low", "high"), [("5s", "60s", 30, 60), ("365d", "365d", 15_768_000, 31_536_000)]
)
def test_backoff_does_not_overflow(
    engine: Engine, make_queue: MakeQueue, base: str, cap: str, low: int, high: int
) -> None:
    numbers = [15, 46, 63, 64, 309, 1023, 1024, 5000, 999_998, 999_999]
    ids = add_jobs(engine, *(brooq.Job("t", number) for number in numbers))
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET attempts = CAST(payload AS text)::int"))
    queue = make_queue(engine, max_attempts=1_000_000, backoff_base=base, backoff_max=cap)
    queue.register("t", raising(ValueError("again")))

    queue.start()

    eventually(lambda: all(job_row(engine, job_id)["state"] in ("failed", "dead") for job_id in ids))
    rows = [job_row(engine, job_id) for job_id in ids]
    assert [row["attempts"] for row in rows] == [number + 1 for number in numbers]
    assert [row["state"] for row in rows] == ["failed"] * 9 + ["dead"]
    delays = [(row["available_at"] - row["updated_at"]).total_seconds() for row in rows[:9]]
    assert low <= min(delays)
    assert max(delays) <= high


def test_requeues_do_not_count_towards_max_attempts(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET attempts = 7, requeues = 7"))
    queue = make_queue(engine, max_attempts=2)
    queue.register("t", raising(ValueError("no")))

    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"]) == ("dead", 9, 7)


@sync_and_async
def test_each_job_gets_a_copy_of_the_context(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    variable = contextvars.ContextVar("variable", default="unset")
    add_jobs(engine, *(brooq.Job("t", n) for n in range(5)))
    seen: list[str] = []

    def handle(claim: brooq.Claim) -> None:
        seen.append(variable.get())
        variable.set(f"job {claim.payload}")

    variable.set("host")
    queue = make_queue(engine, workers=1)
    register(queue, "t", kind, handle, as_handler=True)
    queue.start()

    eventually(all_settled(engine))
    assert seen == ["host"] * 5
