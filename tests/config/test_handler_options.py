"""`HandlerOptions`, and how they combine with the queue's settings."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, assert_type, cast

import pytest

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.config.options import HandlerKeywords, HandlerOptions, ResolvedOptions
from sqlalchemy_brooq.errors import ConfigError


def options(**settings: object) -> HandlerOptions:
    return HandlerOptions(**cast("HandlerKeywords", settings))


def test_options_default_to_queue_settings() -> None:
    queue = Config(max_attempts=9, attempt_timeout="3s", max_requeues=4)

    assert HandlerOptions().resolve(queue) == cast(Any, ResolvedOptions)(
        max_attempts=9,
        attempt_timeout=timedelta(seconds=3),
        max_execution_timeout=timedelta(seconds=300),
        backoff_base=timedelta(seconds=1),
        backoff_max=timedelta(seconds=60),
        max_requeues=4,
        transactional=False,
        keep_result=False,
        interrupt="cooperative",
    )


def test_options_override_queue_settings() -> None:
    own = HandlerOptions(
        max_attempts=1, backoff_max="2m", max_requeues=8, transactional=True, keep_result=True, interrupt="raise"
    )

    resolved = own.resolve(Config(max_attempts=9, max_requeues=4))

    assert_type(resolved.backoff_max, timedelta)
    assert (resolved.max_attempts, resolved.backoff_max, resolved.max_requeues) == (1, timedelta(seconds=120), 8)
    assert (resolved.transactional, resolved.keep_result, resolved.interrupt) == (True, True, "raise")


def test_all_invalid_options_are_reported() -> None:
    with pytest.raises(ConfigError) as excinfo:
        options(lease="1s", max_attempt=3, max_attempts=True, attempt_timeout=5, keep_result=1, interrupt="kill")

    assert [problem.partition(": use")[0] for problem in excinfo.value.problems] == [
        "lease: unknown option",
        "max_attempt: unknown option, did you mean max_attempts?",
        "keep_result: must be True or False, got 1",
        "interrupt: must be 'cooperative' or 'raise', got 'kill'",
        "max_attempts: must be an integer, got True",
        "attempt_timeout: 5 has no unit",
    ]


@pytest.mark.parametrize(
    ("own", "queue", "problem"),
    [
        (
            {"max_execution_timeout": "2s"},
            {"attempt_timeout": "3s"},
            "attempt_timeout: 3s (queue setting) must not exceed max_execution_timeout, which is 2s",
        ),
        ({"backoff_max": "1ms"}, {}, "backoff_base: 1s (queue setting) must not exceed backoff_max, which is 1ms"),
    ],
)
def test_conflict_with_queue_setting(own: dict[str, Any], queue: dict[str, Any], problem: str) -> None:
    with pytest.raises(ConfigError) as excinfo:
        options(**own).resolve(Config(**queue))

    assert excinfo.value.problems == (problem,)


def test_ceilings_rise_with_their_options() -> None:
    resolved = options(attempt_timeout="1h", backoff_base="5m").resolve(Config())

    assert (resolved.max_execution_timeout, resolved.backoff_max) == (timedelta(minutes=64), timedelta(minutes=5))
