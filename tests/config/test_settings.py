"""The declarations of the settings, and their validation."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, get_type_hints

import pytest

from sqlalchemy_brooq.config import SETTINGS, Config
from sqlalchemy_brooq.config.fields import MAX_INTEGER
from sqlalchemy_brooq.config.options import OPTIONS, HandlerKeywords
from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.util.durations import MAX_DURATION

TOKEN = "s3cr3t-t0k3n"  # noqa: S105


def config_problems(**settings: Any) -> tuple[str, ...]:
    """Return the problems with *settings*; fail if there are none."""
    with pytest.raises(ConfigError) as excinfo:
        Config(**settings)
    return excinfo.value.problems


# -- declarations


def test_keyword_types_match_options() -> None:
    assert OPTIONS.keys() == get_type_hints(HandlerKeywords).keys()


def test_default_values() -> None:
    assert {name: setting.default_text for name, setting in SETTINGS.items()} == {
        "workers": "2",
        "prefetch": "auto",
        "poll_interval": "1s",
        "wakeup": "listen",
        "lease": "2m",
        "attempt_timeout": "1m",
        "max_execution_timeout": "5m",
        "backoff_base": "1s",
        "backoff_max": "1m",
        "max_attempts": "5",
        "max_requeues": "none",
        "reaper_period": "max(5s, lease/4)",
        "watchdog_grace": "lease",
        "shutdown_grace": "30s",
        "retention_ttl": "30d",
        "retention_ttl_done": "retention_ttl",
        "retention_ttl_dead": "retention_ttl",
        "retention_ttl_canceled": "retention_ttl",
        "retention_batch": "1000",
        "retention_period": "0 = min(max(ttl/100, 1m), 1h)",
        "listen_address": "127.0.0.1:8090",
        "allow_public": "False",
        "api_token": "none",
    }


# -- values


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("workers", True),
        ("max_attempts", "4"),
        ("max_requeues", 2.0),
        ("retention_batch", -1),
        ("workers", MAX_INTEGER + 1),
        ("lease", 30),
        ("attempt_timeout", "30"),
        ("shutdown_grace", timedelta(seconds=-1)),
        ("retention_ttl", MAX_DURATION + timedelta(seconds=1)),
        ("wakeup", "LISTEN"),
        ("wakeup", None),
        ("listen_address", "127.0.0.1:65536"),
        ("listen_address", 8090),
        ("allow_public", "yes"),
        ("api_token", " space"),
        ("api_token", "\udcff"),
        pytest.param("api_token", "x" * 5_000, id="long token"),
    ],
)
def test_invalid_value_is_named(name: str, value: object) -> None:
    (problem,) = config_problems(**{name: value})

    assert problem.startswith(f"{name}: ")


@pytest.mark.parametrize("name", ["poll_interval", "lease", "attempt_timeout"])
def test_positive_duration_rejects_zero(name: str) -> None:
    assert config_problems(**{name: "0"}) == (f"{name}: must be greater than 0, got '0'",)


@pytest.mark.parametrize(("name", "value"), [("workers", 0), ("max_attempts", 0), ("max_requeues", 0)])
def test_positive_integer_rejects_zero(name: str, value: int) -> None:
    assert config_problems(**{name: value}) == (f"{name}: must be at least 1, got 0",)


def test_huge_integer_is_rejected() -> None:
    assert config_problems(workers=10**5_000) == ("workers: must be at most 2147483647, got int too long to show",)


@pytest.mark.parametrize("name", ["lease", "attempt_timeout", "retention_ttl"])
def test_maximum_duration_is_accepted(name: str) -> None:
    long: dict[str, Any] = {"max_execution_timeout": MAX_DURATION, "backoff_max": MAX_DURATION, name: MAX_DURATION}

    assert getattr(Config(**long), name) == MAX_DURATION


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        (
            {"attempt_timeout": "10m"},
            "attempt_timeout: 10m must not exceed max_execution_timeout, which is 5m (default)",
        ),
        (
            {"max_execution_timeout": "30s"},
            "attempt_timeout: 1m (default) must not exceed max_execution_timeout, which is 30s",
        ),
        ({"backoff_base": "2m", "backoff_max": "90s"}, "backoff_base: 2m must not exceed backoff_max, which is 1m30s"),
    ],
)
def test_conflicting_settings_are_rejected(settings: dict[str, Any], problem: str) -> None:
    (found,) = config_problems(**settings)

    assert found == problem


def test_invalid_value_causes_no_conflict() -> None:
    assert len(config_problems(attempt_timeout="soon", max_execution_timeout="1s")) == 1


def test_unknown_keyword_is_reported_with_other_problems() -> None:
    problems = config_problems(worker=3, entirely_else=1, lease=30)

    assert problems[0] == "worker: unknown setting, did you mean workers?"
    assert problems[1] == "entirely_else: unknown setting"
    assert problems[2].startswith("lease: 30 has no unit")


def test_invalid_token_is_not_shown() -> None:
    problems = [
        *config_problems(api_token=f"{TOKEN}\n"),
        *config_problems(api_token=TOKEN.encode()),
        *config_problems(api_tokn=TOKEN),
    ]

    assert len(problems) == 3
    assert TOKEN not in "".join(problems)


# -- addresses


@pytest.mark.parametrize("address", ["0.0.0.0:8090", "[::]:8090", "example.org:80", "127.1:80"])
def test_public_address_requires_allow_public(address: str) -> None:
    (problem,) = config_problems(listen_address=address)

    assert problem == (
        f"listen_address: '{address}' is not a loopback address, so other hosts could reach it:"
        " use 127.0.0.1, or allow it with allow_public"
    )
    assert Config(listen_address=address, allow_public=True).listen_address == address


@pytest.mark.parametrize("address", [":8090", "127.0.0.1:http", "::1:80", "[127.0.0.1]:80"])
def test_malformed_address_is_rejected(address: str) -> None:
    (problem,) = config_problems(listen_address=address, allow_public=True)

    assert problem.startswith(f"listen_address: '{address}' is not host:port, such as '127.0.0.1:8090'")
