"""``retry_on``, ``backoff``, `FailJob`, `Snooze` and ``keep_payload``, as an application sees them."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.attempts import raiser
from tests.support.queues import MakeQueue
from tests.support.sync_async import MakeHarness, only_sync

SECOND = timedelta(seconds=1)
Run = Callable[..., brooq.Job]


@pytest.fixture
def run(engine: Engine, session: Session, make_queue: MakeQueue) -> Run:
    """A function that runs some attempts of a new job whose handler raises *error*."""

    def run(error: BaseException, attempts: int = 1, **options: Any) -> brooq.Job:
        queue, job = make_queue(engine, backoff_max="1m"), brooq.Job("t", {"n": 1})
        queue.handler("t", **options)(raiser(error))
        for _ in range(attempts):
            testing.run_job(session, queue, job)
        return job

    return run


def delay_of(job: brooq.Job) -> timedelta:
    return job.available_at - job.updated_at


def test_retry_on(run: Run) -> None:
    expected = {
        ConnectionError(): "failed",
        KeyError(): "failed",
        ValueError(): "dead",
        SystemExit(): "dead",
        ExceptionGroup("tasks", [ValueError(), OSError()]): "failed",
        ExceptionGroup("tasks", [ValueError()]): "dead",
        brooq.PayloadMismatch("n: missing"): "failed",
        brooq.RetryLater("1s"): "failed",
        brooq.PreserveAttempt(): "failed",
        brooq.Snooze("1s"): "pending",
        brooq.CancelJob(): "canceled",
    }

    assert {error: run(error, retry_on=(OSError, KeyError)).state for error in expected} == expected


@pytest.mark.extended
def test_retry_on_function(run: Run) -> None:
    expected = {
        OSError(503, "busy"): "failed",
        OSError(404, "gone"): "dead",
        ExceptionGroup("tasks", [ValueError(), ExceptionGroup("inner", [OSError(503, "busy")])]): "failed",
        ExceptionGroup("tasks", [OSError(404, "gone")]): "dead",
        brooq.PayloadMismatch("n: missing"): "failed",
        brooq.RetryLater(): "failed",
    }

    def is_temporary(error: BaseException) -> bool:
        return isinstance(error, OSError) and error.errno == 503

    assert {error: run(error, retry_on=is_temporary).state for error in expected} == expected


@pytest.mark.extended
def test_failing_retry_on_function_retries(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    job = run(OSError("own"), retry_on=lambda error: error.status >= 500)

    assert (job.state, job.last_error) == ("failed", "OSError: own")
    assert "the retry_on function failed" in caplog.text
    assert run(OSError(), 2, retry_on=lambda error: error.status, max_attempts=2).state == "dead"


@pytest.mark.extended
def test_retry_later_without_delay_uses_the_backoff(run: Run) -> None:
    job = run(brooq.RetryLater(), 2, backoff=["10s", "2h"])

    assert (job.attempts, delay_of(job)) == (2, 7200 * SECOND)
    assert job.last_error == "RetryLater: retry after the usual backoff"
    assert 4 * SECOND <= delay_of(run(brooq.RetryLater(message="busy"), backoff_base="8s")) <= 8 * SECOND
    assert run(brooq.RetryLater(), max_attempts=1).last_error == "RetryLater: no attempts left"
    assert brooq.delay_of(brooq.RetryLater()) is None


def test_backoff_list_is_exact_and_repeats(run: Run) -> None:
    delays = [delay_of(run(OSError(), n, backoff=["10s", timedelta(hours=2)], max_attempts=9)) for n in (1, 2, 3)]

    assert delays == [10 * SECOND, 7200 * SECOND, 7200 * SECOND]
    assert run(OSError(), 3, backoff=["1s"] * 9).state == "dead"
    assert delay_of(run(brooq.PreserveAttempt(), backoff=["90s"])) == 90 * SECOND
    assert delay_of(run(brooq.RetryLater("1s"), backoff=["90s"])) == SECOND


@pytest.mark.extended
def test_backoff_function(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    assert delay_of(run(OSError("h"), 2, backoff=lambda attempt, error: f"{attempt}{error}")) == 7200 * SECOND

    for broken in (lambda *_: 1 / 0, lambda *_: 30, lambda *_: timedelta.max):
        caplog.clear()
        job = run(OSError("own"), backoff=broken, backoff_base="8s")
        assert 4 * SECOND <= delay_of(job) <= 8 * SECOND
        assert job.last_error == "OSError: own"
        assert "the backoff function failed" in caplog.text


def test_invalid_values() -> None:
    invalid: dict[str, list[Any]] = {
        "retry_on": [OSError(), [OSError], (OSError, int), "OSError", int, lambda: True, asyncio.sleep],
        "backoff": [[], "10s", [10], ["-1s"], 5, lambda _: "1s"],
        "keep_payload": [0, None],
    }
    for name, values in invalid.items():
        for value in values:
            with pytest.raises(brooq.ConfigError, match=name):
                brooq.HandlerOptions(**{name: value})
    for delay in ("30", "-1s", timedelta.max):
        with pytest.raises(ValueError, match=r"no unit|negative|too long"):
            brooq.Snooze(delay)


def test_fail_job(run: Run) -> None:
    job = run(brooq.FailJob("bad address"), retry_on=Exception, keep_payload=False)

    assert (job.state, job.attempts, job.last_error, job.payload) == ("dead", 1, "FailJob: bad address", {"n": 1})


def test_snooze(run: Run, session: Session, caplog: pytest.LogCaptureFixture) -> None:
    job = run(brooq.Snooze("2h"), 3, max_attempts=1)

    assert (job.state, job.attempts, job.last_error, job.errors, job.locked_by) == ("pending", 0, None, None, None)
    assert delay_of(job) == 7200 * SECOND
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]
    session.execute(text("SET LOCAL timezone = 'Europe/Berlin'"))
    for days in (120, 240):  # one of them ends at another UTC offset
        job = run(brooq.Snooze(f"{days}d"))
        assert round(job.available_at.timestamp() - job.updated_at.timestamp()) == days * 86_400


@pytest.mark.extended
def test_retry_later_states_the_delay_used(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    assert run(brooq.RetryLater("5m")).last_error == "RetryLater: retry in 0:01:00 (backoff_max is 1m)"
    assert "Snooze" in caplog.text
    assert run(brooq.RetryLater("5m", "busy")).last_error == "RetryLater: busy; retry in 0:01:00 (backoff_max is 1m)"
    assert run(brooq.RetryLater("5m"), max_attempts=1).last_error == "RetryLater: no attempts left"
    assert run(brooq.RetryLater("5m"), backoff_base="5m").last_error == "RetryLater: retry in 0:05:00"


def test_last_attempt_ignores_expired_leases(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue, seen = make_queue(engine), []

    @queue.handler("t", max_attempts=2, backoff=[0])
    def handle(claim: brooq.Claim) -> None:
        seen.append((claim.attempt, copy.deepcopy(claim).max_attempts, claim.is_last_attempt))
        raise OSError

    session.execute(text("INSERT INTO job (topic, attempts, requeues) VALUES ('t', 4, 4)"))
    testing.drain(session, queue)

    assert seen == [(5, 2, False), (6, 2, True)]


@only_sync
def test_payload_is_cleared_when_done(make_harness: MakeHarness, session: Session) -> None:
    harness = make_harness()
    harness.ordinary("plain", lambda _: 1, keep_payload=False, keep_result=True, as_handler=True)
    harness.ordinary("chain", lambda claim: claim.chain(brooq.Job("next")), keep_payload=False, as_handler=True)
    harness.transactional("atomic", lambda *_: None, keep_payload=False, as_handler=True)
    harness.ordinary("kept", lambda _: None, as_handler=True)
    topics = ("plain", "chain", "atomic", "kept")
    *ids, kept = harness.add(*(brooq.Job(topic, "secret", headers={"a": "b"}) for topic in topics))

    harness.start()

    assert harness.wait_for_state(kept, "done")["payload"] == "secret"
    assert harness.wait_for_state(ids[0], "done")["result"] == 1
    for job_id in ids:
        row = harness.wait_for_state(job_id, "done")
        assert (row["payload"], row["meta"]) == ({}, {"headers": {"a": "b"}, "payload_cleared": True})
        with pytest.raises(brooq.InvalidJob, match="keep_payload"):
            brooq.replay(session, job_id)
