"""Time limits of ``"never"``."""

from __future__ import annotations

import threading
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

import sqlalchemy_brooq as brooq
from tests.support.sync_async import MakeHarness
from tests.support.waiting import WAIT_TIMEOUT

NEVER = timedelta.max
MINUTE = timedelta(minutes=1)


def limits(settings: brooq.Config) -> tuple[timedelta, timedelta]:
    return settings.attempt_timeout, settings.max_execution_timeout


def test_settings() -> None:
    unlimited = brooq.Config(attempt_timeout="never")

    assert limits(unlimited) == limits(replace(unlimited, workers=3)) == (NEVER, NEVER)
    assert unlimited == brooq.Config.from_env({"QUEUE_ATTEMPT_TIMEOUT": "never"})
    assert unlimited == replace(brooq.Config(), attempt_timeout="never")
    assert replace(unlimited, attempt_timeout="1m") == brooq.Config()
    assert limits(brooq.Config.from_env({"QUEUE_MAX_EXECUTION_TIMEOUT": "never"})) == (MINUTE, NEVER)
    assert "attempt_timeout='never', max_execution_timeout='never'" in repr(unlimited)


@pytest.mark.parametrize(
    ("settings", "options", "expected"),
    [
        ({"max_execution_timeout": "10m"}, {"attempt_timeout": "never"}, (NEVER, NEVER)),
        ({}, {"max_execution_timeout": "never"}, (MINUTE, NEVER)),
        ({"attempt_timeout": "never"}, {}, (NEVER, NEVER)),
        ({"attempt_timeout": "never"}, {"attempt_timeout": "1m"}, (MINUTE, NEVER)),
        ({"attempt_timeout": "never"}, {"attempt_timeout": "1m", "max_execution_timeout": "1m"}, (MINUTE, MINUTE)),
    ],
)
def test_options(settings: dict[str, Any], options: dict[str, Any], expected: tuple[timedelta, timedelta]) -> None:
    assert limits(brooq.HandlerOptions(**options).resolve(brooq.Config(**settings))) == expected


@pytest.mark.parametrize("cls", [brooq.Config, brooq.HandlerOptions])
def test_second_limit_needs_the_first(cls: Any) -> None:
    with pytest.raises(brooq.ConfigError, match="attempt_timeout: never must not exceed max_execution_timeout"):
        cls(attempt_timeout="never", max_execution_timeout="10m")


def test_handlers_outlast_the_limits_of_the_queue(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=4, attempt_timeout="50ms", max_execution_timeout="100ms", max_attempts=1)
    finish, started, causes = threading.Event(), threading.Semaphore(0), {}

    def work(claim: brooq.Claim) -> None:
        started.release()
        finish.wait(WAIT_TIMEOUT)
        causes[claim.topic] = type(claim.cause)

    harness.queue.register("unlimited", work, attempt_timeout="never")
    harness.queue.register("interrupted", work, max_execution_timeout="never")
    harness.queue.register("limited", lambda _: finish.wait(WAIT_TIMEOUT))
    ids = harness.add(brooq.Job("unlimited"), brooq.Job("interrupted"))
    harness.start()
    assert all(started.acquire(timeout=WAIT_TIMEOUT) for _ in ids)

    harness.wait_for_state(harness.add(brooq.Job("limited"))[0], "dead")
    finish.set()

    for job_id in ids:
        harness.wait_for_state(job_id, "done")
    assert causes == {"unlimited": type(None), "interrupted": brooq.AttemptTimeout}
