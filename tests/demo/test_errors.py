"""``brooq-worker demo`` when it cannot start, or is stopped during its setup."""

from __future__ import annotations

import re
import signal

import pytest
from sqlalchemy import URL, Engine

from sqlalchemy_brooq.demo import shop
from tests.support.commands import invoke, render_url
from tests.support.demo import demo_schemas
from tests.support.processes import is_alive


@pytest.mark.parametrize(
    "signum", [signal.SIGHUP, pytest.param(signal.SIGTERM, marks=pytest.mark.extended)], ids=lambda signum: signum.name
)
def test_signal_during_setup_drops_schema(
    empty_engine: Engine, signum: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_tables = shop.create_tables

    def create_tables_after_signal(engine: Engine) -> None:
        signal.raise_signal(signum)
        create_tables(engine)

    monkeypatch.setattr(shop, "create_tables", create_tables_after_signal)

    result = invoke("demo", "--database-url", render_url(empty_engine.url))

    assert (result.code, result.err) == (128 + signum, "")
    assert f"Stopped by {signum.name}" in result.out
    assert [is_alive(int(pid)) for pid in re.findall(r"pid (\d+)", result.out)] == [False, False]
    assert demo_schemas(empty_engine) == []


@pytest.mark.parametrize(
    ("url", "expected_code", "message"),
    [
        ("postgresql://u:s3cret@127.0.0.1:1/db", 1, "Connection refused"),
        ("postgresql://u:s3cret@127.0.0.1:1/db?nonsense=s3cret", 1, 'invalid connection option "nonsense"'),
        ("mysql://u:s3cret@127.0.0.1/db", 2, "mysql"),
        ("s3cret", 2, "postgresql://"),
    ],
    ids=["closed-port", "unknown-option", "wrong-dialect", "malformed"],
)
def test_invalid_url_is_reported_without_password(url: str, expected_code: int, message: str) -> None:
    result = invoke("demo", "--database-url", url)

    assert (result.code, result.out, len(result.err.splitlines())) == (expected_code, "", 1)
    assert message in result.err
    assert "s3cret" not in result.err


def test_failure_to_create_schema_is_reported(server_url: URL) -> None:
    url = server_url.update_query_dict({"options": "-c default_transaction_read_only=on"})

    result = invoke("demo", "--database-url", render_url(url))

    assert result.code == 1
    assert "cannot execute CREATE SCHEMA" in result.err


def test_missing_binaries_are_reported() -> None:
    result = invoke("demo", BROOQ_PGBIN="/missing")

    assert result.code == 1
    assert "/missing does not contain initdb" in result.err
