"""The ways in which a handler can finish, and the resulting job row."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import threading
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.exc import IntegrityError

import sqlalchemy_brooq as brooq
from tests.support.attempts import raiser
from tests.support.handlers import register, sync_and_async
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.rows import insert_jobs
from tests.support.threads import fail_thread_start
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

REJECT_DONE = """
    CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'not this one'; END $$;
    CREATE TRIGGER reject BEFORE UPDATE ON job FOR EACH ROW
        WHEN (NEW.topic = 'rejected' AND NEW.state = 'done') EXECUTE FUNCTION reject()
"""
"""An application trigger that fails, as an audit trigger might."""


def run_to_end(
    engine: Engine,
    make_queue: MakeQueue,
    kind: str,
    body: Any,
    *,
    options: dict[str, Any] | None = None,
    **settings: Any,
) -> dict[str, Any]:
    """Run one job whose handler is *body*, and return its row once it has finished."""
    (job_id,) = add_jobs(engine, brooq.Job("t", {"n": 1}))
    queue = make_queue(engine, **settings)
    register(queue, "t", kind, body, **(options or {}))
    queue.start()
    eventually(
        lambda: job_row(engine, job_id)["state"] in ("done", "dead", "canceled"),
        message=f"{kind} {job_row(engine, job_id)}",
    )
    queue.stop()
    return dict(job_row(engine, job_id))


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


def test_sync_handler_cannot_keep_the_process_alive(engine: Engine, make_queue: MakeQueue) -> None:
    threads: list[threading.Thread] = []

    run_to_end(engine, make_queue, "sync", lambda claim: threads.append(threading.current_thread()))

    assert [thread.daemon for thread in threads] == [True]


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


class Custom(BaseException):
    pass


class StrRaises(Exception):
    def __str__(self) -> str:
        raise RuntimeError("broken __str__")


class UnstorableMessage(Exception):
    def __str__(self) -> str:
        return "a\x00b \ud800 " + "x" * 10_000


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "error"),
    [
        ("sync", SystemExit(3)),
        ("async", SystemExit(3)),
        ("async", KeyboardInterrupt()),
        ("async", GeneratorExit()),
        ("sync", Custom("own")),
        ("sync", asyncio.CancelledError()),
        ("sync", StopIteration()),
        ("async", StopIteration()),
        ("async", BaseExceptionGroup("many", [ValueError("x"), Custom("y")])),
        ("sync", StrRaises()),
        ("sync", UnstorableMessage()),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_any_exception_fails_attempt_and_worker_survives(
    engine: Engine, make_queue: MakeQueue, kind: str, error: BaseException
) -> None:
    bad, good = add_jobs(engine, brooq.Job("bad"), brooq.Job("good"))
    queue = make_queue(engine, workers=1, backoff_base="1h", backoff_max="1h")
    register(queue, "bad", kind, raiser(error))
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


class GetattrRaises(Exception):
    def __getattribute__(self, name: str) -> Any:
        raise ValueError(f"{name} is not accessible")


class DelayRaises(brooq.RetryLater):
    delay = property(lambda self: 1 / 0, lambda self, value: None)

    def __init__(self) -> None:
        super().__init__("1s", "soon")


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "error"), [("sync", GetattrRaises), ("async", DelayRaises)])
def test_error_with_raising_attributes_fails_attempt_and_frees_slot(
    engine: Engine, make_queue: MakeQueue, kind: str, error: type[Exception], caplog: pytest.LogCaptureFixture
) -> None:
    def handle(claim: brooq.Claim) -> None:
        raise error

    row = run_to_end(engine, make_queue, kind, handle, workers=1)

    assert (row["state"], row["attempts"]) == ("dead", 3)
    assert row["last_error"].startswith(error.__name__)
    assert "raise error" in caplog.text  # the traceback


@pytest.mark.extended
def test_oversized_result_is_dropped(engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture) -> None:
    row = run_to_end(engine, make_queue, "sync", lambda claim: "x" * 2**24, options={"keep_result": True})

    assert (row["state"], row["result"]) == ("done", None)
    assert "at most 8388608 characters" in caplog.text


@pytest.mark.parametrize(
    ("kind", "result"),
    [
        ("sync", object()),
        pytest.param("async", float("nan"), marks=pytest.mark.extended),
        pytest.param("sync", "\x00", marks=pytest.mark.extended),
    ],
    ids=["object", "nan", "nul"],
)
def test_unserializable_result_is_logged_and_job_is_done(
    engine: Engine, make_queue: MakeQueue, kind: str, result: object, caplog: pytest.LogCaptureFixture
) -> None:
    row = run_to_end(engine, make_queue, kind, lambda claim: result, options={"keep_result": True})

    assert (row["state"], row["result"]) == ("done", None)
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "its result could not be stored: PayloadError: the result " in record.message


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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_failures_without_an_exception_from_the_handler(engine: Engine, make_queue: MakeQueue) -> None:
    queue, finish = make_queue(engine, max_attempts=1, max_requeues=1), threading.Event()
    queue.handler("t", attempt_timeout="10ms", max_execution_timeout="20ms")(lambda _: finish.wait(WAIT_TIMEOUT))
    (crashed,) = insert_jobs(engine, "processing", requeues="1")
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET locked_until = now()"))
    (hung,) = add_jobs(engine, brooq.Job("t"))

    queue.start()

    (timeout,) = eventually(lambda: job_row(engine, hung)["errors"])
    finish.set()
    (crash,) = eventually(lambda: job_row(engine, crashed)["errors"])
    assert timeout["error"].startswith("MaxExecutionExceeded")
    assert (crash["worker"], crash["error"]) == ("w1", "lease expired 2 times")


@pytest.mark.extended
def test_jobs_without_thread_are_released_and_run_later(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    sync_ids = add_jobs(engine, *(brooq.Job("sync") for _ in range(6)))
    other = add_jobs(engine, brooq.Job("async"))
    queue = make_queue(engine, workers=2, prefetch=3)
    queue.register("sync", lambda claim: None)

    @queue.handler("async")
    async def handle(claim: brooq.Claim) -> None:
        pass

    with pytest.MonkeyPatch.context() as patch:
        fail_thread_start(patch, "brooq-handler-0")
        queue.start()
        eventually(lambda: caplog.text.count("can't start new thread") >= 2)
        eventually(lambda: job_row(engine, other[0])["state"] == "done")
        assert job_row(engine, sync_ids[0])["state"] != "done"

    eventually(all_settled(engine))
    assert count_by_state(engine) == {"done": 7}
    assert {job_row(engine, job_id)["attempts"] for job_id in sync_ids} == {1}
    eventually(lambda: (health := queue.health()) is not None and health.healthy and not health.leases)
    assert queue.stop() is not None


@pytest.mark.extended
def test_worker_claims_nothing_if_listener_cannot_start(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_jobs(engine, *(brooq.Job("t") for _ in range(4)))
    ran: list[brooq.Claim] = []
    queue = make_queue(engine)
    queue.register("t", ran.append)
    fail_thread_start(monkeypatch, "brooq-listener")

    for _ in range(5):
        with pytest.raises(RuntimeError, match="new thread"):
            queue.start()

    assert ran == []
    assert count_by_state(engine) == {"pending": 4}


@pytest.mark.extended
def test_sync_handler_returning_coroutine_fails(engine: Engine, make_queue: MakeQueue) -> None:
    async def forgotten() -> None: ...

    row = run_to_end(engine, make_queue, "sync", lambda claim: forgotten())

    assert (row["state"], row["last_error"].partition(":")[0]) == ("dead", "TypeError")
