"""`Config.from_env`: the ``QUEUE_*`` variables and the token file."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

import pytest

from sqlalchemy_brooq import config
from sqlalchemy_brooq.config import SETTINGS, Config
from sqlalchemy_brooq.errors import ConfigError

TOKEN = "s3cr3t-t0k3n"  # noqa: S105


@pytest.fixture(autouse=True)
def _reset_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(config, "_warned_variables", set())


def env_problems(environ: Mapping[str, str], **overrides: object) -> tuple[str, ...]:
    with pytest.raises(ConfigError) as excinfo:
        Config.from_env(environ, **overrides)
    return excinfo.value.problems


# -- variables


def test_every_setting_has_a_variable() -> None:
    environ = {
        "QUEUE_WORKERS": "4",
        "QUEUE_PREFETCH": " 8 ",
        "QUEUE_POLL_INTERVAL": "500ms",
        "QUEUE_WAKEUP": "poll",
        "QUEUE_LEASE": "30s",
        "QUEUE_ATTEMPT_TIMEOUT": "20s",
        "QUEUE_MAX_EXECUTION_TIMEOUT": "40s",
        "QUEUE_BACKOFF_BASE": "2s",
        "QUEUE_BACKOFF_MAX": "2m",
        "QUEUE_MAX_ATTEMPTS": "7",
        "QUEUE_MAX_REQUEUES": "3",
        "QUEUE_REAPER_PERIOD": "1s",
        "QUEUE_WATCHDOG_GRACE": "9s",
        "QUEUE_SHUTDOWN_GRACE": "0",
        "QUEUE_RETENTION_TTL": "1h30m",
        "QUEUE_RETENTION_TTL_DONE": "1h",
        "QUEUE_RETENTION_TTL_DEAD": "0",
        "QUEUE_RETENTION_TTL_CANCELED": "2d",
        "QUEUE_RETENTION_BATCH": "10",
        "QUEUE_RETENTION_PERIOD": "9s",
        "QUEUE_LISTEN_ADDRESS": "0.0.0.0:80",
        "QUEUE_ALLOW_PUBLIC": "1",
        "QUEUE_API_TOKEN": TOKEN,
    }

    loaded = Config.from_env(environ)

    assert set(environ) == {setting.variable for setting in SETTINGS.values()}
    assert loaded == Config(
        workers=4,
        prefetch=8,
        poll_interval="500ms",
        wakeup="poll",
        lease="30s",
        attempt_timeout="20s",
        max_execution_timeout="40s",
        backoff_base="2s",
        backoff_max="2m",
        max_attempts=7,
        max_requeues=3,
        reaper_period="1s",
        watchdog_grace="9s",
        shutdown_grace="0",
        retention_ttl="1h30m",
        retention_ttl_done="1h",
        retention_ttl_dead="0",
        retention_ttl_canceled="2d",
        retention_batch=10,
        retention_period="9s",
        listen_address="0.0.0.0:80",
        allow_public=True,
        api_token=TOKEN,
    )


@pytest.mark.parametrize(
    ("variable", "text"),
    [("QUEUE_WORKERS", ""), ("QUEUE_LEASE", "  "), ("QUEUE_LISTEN_ADDRESS", ""), ("QUEUE_API_TOKEN", "  ")],
)
def test_empty_variable_is_unset(variable: str, text: str) -> None:
    assert Config.from_env({variable: text, "QUEUE_API_TOKEN_FILE": text}) == Config()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("workers", "1_000"),
        ("max_attempts", "-1"),
        ("max_requeues", "2147483648"),
        pytest.param("retention_batch", "9" * 5_000, id="huge"),
        ("lease", "30"),
        ("retention_ttl", "36501d"),
        ("wakeup", "notify"),
        ("listen_address", "0.0.0.0:8090"),
        ("allow_public", "maybe"),
    ],
)
def test_invalid_variable_is_named(name: str, text: str) -> None:
    (problem,) = env_problems({f"QUEUE_{name.upper()}": text})

    assert problem.startswith(f"QUEUE_{name.upper()}: ")


@pytest.mark.parametrize(("text", "expected"), [("TRUE", True), ("on", True), ("0", False), ("false", False)])
def test_boolean_spellings(text: str, *, expected: bool) -> None:
    assert Config.from_env({"QUEUE_ALLOW_PUBLIC": text}).allow_public is expected


@pytest.mark.parametrize("name", ["max_requeues", "reaper_period"])
def test_none_selects_default(name: str) -> None:
    assert Config.from_env({f"QUEUE_{name.upper()}": "none"}) == Config()


def test_override_takes_precedence() -> None:
    environ = {"QUEUE_WORKERS": "nonsense", "QUEUE_LEASE": "30s", "QUEUE_API_TOKEN_FILE": "/nowhere"}

    assert Config.from_env(environ, workers=3, api_token=TOKEN) == Config(workers=3, lease="30s", api_token=TOKEN)


def test_only_from_env_reads_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUEUE_WORKERS", "9")

    assert Config().workers == 2
    assert Config.from_env().workers == 9


# -- unknown variables


def test_unknown_variable_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    environ = {"QUEUE_WORKER": "3", "QUEUE_SERVICE_HOST": "10.0.0.1", "QUEUE_NOTHING": "", "OTHER": "1"}

    for _ in range(2):
        assert Config.from_env(environ) == Config()

    assert caplog.record_tuples == [
        ("sqlalchemy_brooq.config", logging.WARNING, f"{name}: unknown setting, it has no effect{hint}")
        for name, hint in (("QUEUE_SERVICE_HOST", ""), ("QUEUE_WORKER", ", did you mean QUEUE_WORKERS?"))
    ]


# -- token file


@pytest.mark.parametrize("content", [TOKEN, f"{TOKEN}\r\n"])
def test_token_from_file(tmp_path: Path, content: str) -> None:
    file = tmp_path / "token"
    file.write_bytes(content.encode())

    assert Config.from_env({"QUEUE_API_TOKEN_FILE": str(file)}).api_token == TOKEN


def test_unreadable_token_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    assert env_problems({"QUEUE_API_TOKEN_FILE": "missing", "QUEUE_WORKERS": "0"}) == (
        "QUEUE_API_TOKEN_FILE: cannot read 'missing': No such file or directory",
        "QUEUE_WORKERS: must be at least 1, got 0",
    )
    assert "Is a directory" in env_problems({"QUEUE_API_TOKEN_FILE": str(tmp_path)})[0]
    assert "null byte" in env_problems({"QUEUE_API_TOKEN_FILE": "\0"})[0]


@pytest.mark.parametrize(("content", "message"), [(b"\n", "is empty"), (b"\xff\xfe", "unprintable")])
def test_invalid_token_file(tmp_path: Path, content: bytes, message: str) -> None:
    file = tmp_path / "token"
    file.write_bytes(content)

    (problem,) = env_problems({"QUEUE_API_TOKEN_FILE": str(file)})

    assert problem.startswith("QUEUE_API_TOKEN_FILE: ")
    assert message in problem


def test_token_file_read_is_bounded() -> None:
    (problem,) = env_problems({"QUEUE_API_TOKEN_FILE": "/dev/zero"})

    assert "longer than 4096" in problem


def test_invalid_token_is_not_shown(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(f"{TOKEN}\n\n")

    problems = [
        *env_problems({"QUEUE_API_TOKEN": f" {TOKEN}"}),
        *env_problems({"QUEUE_API_TOKEN": TOKEN, "QUEUE_API_TOKEN_FILE": str(file)}),
        *env_problems({"QUEUE_API_TOKEN_FILE": str(file)}),
    ]

    assert len(problems) == 3
    assert TOKEN not in "".join(problems)
