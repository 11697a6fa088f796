"""The options and errors of the ``web`` command."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.commands import invoke, render_url
from tests.support.web import TOKEN

INVALID_OPTIONS: dict[str, tuple[tuple[str, ...], dict[str, str], str]] = {
    "no token": ((), {}, "no token: set QUEUE_API_TOKEN"),
    "public": (("--listen", "0.0.0.0:0"), {"QUEUE_API_TOKEN": TOKEN}, "--listen: '0.0.0.0' is not a loopback"),
    "public, no token": (("--listen", "[::]:0"), {"QUEUE_ALLOW_PUBLIC": "1"}, "no token"),
    "public, anonymous": (
        ("--listen", "0.0.0.0:0", "--anonymous", "read"),
        {"QUEUE_ALLOW_PUBLIC": "1", "QUEUE_API_TOKEN": TOKEN},
        "--anonymous requires a loopback address",
    ),
    "proxy, anonymous": (("--trust-proxy", "127.0.0.1", "--anonymous", "read"), {}, "--anonymous requires a loopback"),
    "public, short token": (
        ("--listen", "0.0.0.0:0"),
        {"QUEUE_ALLOW_PUBLIC": "1", "QUEUE_API_TOKEN": "x" * 15},
        "tokens must have at least 16 characters",
    ),
    "proxy, short token": (
        ("--trust-proxy", "127.0.0.1"),
        {"QUEUE_API_TOKEN": "x" * 15},
        "tokens must have at least 16 characters",
    ),
    "any proxy": (("--trust-proxy", "*"), {"QUEUE_API_TOKEN": TOKEN}, "--trust-proxy: '*' does not appear"),
    "proxy host name": (
        ("--trust-proxy", "proxy"),
        {"QUEUE_API_TOKEN": TOKEN},
        "--trust-proxy: 'proxy' does not appear",
    ),
    "port only": (("--listen", "8091"), {}, "--listen: '8091' is not host:port"),
    "no file": (("--read-token-file", "nowhere"), {}, "--read-token-file: cannot read nowhere"),
    "empty file": (("--read-token-file", "/dev/null"), {}, "--read-token-file: /dev/null is empty"),
}


@pytest.mark.parametrize("case", INVALID_OPTIONS)
def test_invalid_options(case: str) -> None:
    options, variables, reason = INVALID_OPTIONS[case]
    environ: Any = variables

    result = invoke("web", *options, "--database-url", "postgresql://u@127.0.0.1:1/none", **environ)

    assert result.code == 2
    assert result.error.startswith(reason)


def test_unreachable_database_or_missing_table(tmp_path: Path, empty_database_url: Any) -> None:
    down = invoke("web", "--anonymous", "read", cwd=tmp_path, DATABASE_URL="postgresql://u@127.0.0.1:1/none")
    empty = invoke("web", "--anonymous", "read", cwd=tmp_path, DATABASE_URL=render_url(empty_database_url))

    assert (down.code, "Connection refused" in down.error) == (1, True)
    assert (empty.code, "brooq-worker migrate" in empty.error) == (1, True)
