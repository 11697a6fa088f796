"""A handler that exceeds its time limit is interrupted. A limit can also be ``"never"``."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.handlers import BlockingHandler, sync_and_async
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import eventually, job_row

NEVER = timedelta.max
MINUTE = timedelta(minutes=1)


@pytest.mark.usefixtures("engine_kind")
@sync_and_async
def test_attempt_timeout_interrupts_and_fails(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    handler = BlockingHandler()
    queue = make_queue(engine, attempt_timeout="200ms", max_attempts=1)
    queue.register("t", handler.for_kind(kind))

    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert row["state"] == "dead"
    assert row["last_error"] == "AttemptTimeout: the attempt exceeded its attempt_timeout of 200ms"
    assert [type(cause) for cause in handler.causes] == [brooq.AttemptTimeout]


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
