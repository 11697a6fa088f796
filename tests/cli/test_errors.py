"""Error messages, secret masking and the formatting of values."""

from __future__ import annotations

import os
from datetime import timedelta

import pytest

from sqlalchemy_brooq.cli.errors import CommandError
from sqlalchemy_brooq.cli.output import display_width, escape, format_age, format_value, truncate
from sqlalchemy_brooq.util.credentials import mask_secrets
from tests.support.commands import SECRET, invoke

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.mark.parametrize("text", [f"host=db password={SECRET} x", f"host=db password='{SECRET} {SECRET}'"])
def test_password_is_masked_in_connection_string(text: str) -> None:
    assert "S3cr" not in mask_secrets(text)


def test_secret_variables_are_masked() -> None:
    os.environ.update(DATABASE_URL=f"a b {SECRET}", QUEUE_API_TOKEN="t0k3n-1")  # noqa: S106

    assert mask_secrets(f"no: 'a b {SECRET}' t0k3n-1") == "no: '<DATABASE_URL>' <QUEUE_API_TOKEN>"


def test_message_is_masked_and_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    CommandError(f"postgresql://shop:{SECRET}@db\n\x9b2J").show()

    assert capsys.readouterr().err == "Error: postgresql://shop:***@db \\x9b2J\n"


@pytest.mark.parametrize("command", [("migrate",), ("check",)])
def test_invalid_host_name(command: tuple[str, ...]) -> None:
    result = invoke(*command, DATABASE_URL="postgresql://shop@db..example.com/shop")

    assert (result.code, result.error.partition(":")[0]) == (1, "invalid host name in the database URL")


def test_url_without_password_is_not_masked() -> None:
    assert mask_secrets("postgresql://shop@db:5432/shop") == "postgresql://shop@db:5432/shop"


def test_display_width_and_truncation() -> None:
    assert (display_width("ab"), display_width("日本"), display_width("e\u0301")) == (2, 4, 1)
    assert (truncate("abcdef", 6), truncate("abcdefg", 6), truncate("日本語日本", 6)) == ("abcdef", "abc...", "日...")
    assert escape("a\x7f\x1b\u202e\n") == r"a\u007f\u001b\u202e\n"
    assert escape("\udcff") == r"\udcff"


def test_duration_formats() -> None:
    durations = [
        timedelta(milliseconds=1_234),
        timedelta(seconds=59),
        timedelta(hours=2, seconds=5),
        timedelta(days=3, hours=4),
    ]

    assert [format_age(duration) for duration in [timedelta(0), *durations]] == ["0s", "1s", "59s", "2h", "3d"]
    assert [format_value(duration) for duration in [timedelta(0), *durations]] == ["0s", "1.234s", "59s", "2h", "3d4h"]
