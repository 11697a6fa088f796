"""The database's address: every way to give it, and no password shown."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.cli.errors import UsageError, mask_secrets
from sqlalchemy_brooq.cli.options import database_url
from tests.support.commands import SECRET, UNREACHABLE_URL, invoke

FILE = "DATABASE_URL_FILE"

pytestmark = pytest.mark.usefixtures("clean_environment")


# -- the address


@pytest.mark.parametrize("scheme", ["postgres", "postgresql", "postgresql+psycopg"])
def test_each_way_to_write_the_address_leads_to_psycopg(scheme: str) -> None:
    os.environ["DATABASE_URL"] = f"{scheme}://shop:{SECRET}@db:5433/shop?sslmode=require\n"

    url = database_url(None)
    assert url.drivername == "postgresql+psycopg"
    assert (url.username, url.password, url.host, url.port) == ("shop", "S3cr@t!%", "db", 5433)
    assert url.query == {"sslmode": "require"}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"mysql+pymysql://shop:{SECRET}@db/shop", "'mysql+pymysql'"),
        (f"sqlite:///{SECRET}", "'sqlite'"),
        (f"postgresql+asyncpg://shop:{SECRET}@db/shop", "'asyncpg'"),
        (f"postgresql//shop:{SECRET}@db/shop", "invalid database URL"),
        (f"postgresql://shop:{SECRET}@db:port/shop", "invalid database URL"),
        (f"postgresql://shop:S3@{SECRET}@db/shop", "%40"),
        (f"host=db password={SECRET}", "invalid database URL"),
        (f"postgresql://shop:{SECRET}@db/shop?row_factory=dict_row", "'row_factory'"),
    ],
)
@pytest.mark.parametrize("source", ["--database-url", "DATABASE_URL", FILE])
def test_another_address_is_refused_by_name_and_without_its_password(
    tmp_path: Path, source: str, text: str, reason: str
) -> None:
    (tmp_path / "address").write_text(text)
    if source != "--database-url":
        os.environ[source] = text if source == "DATABASE_URL" else str(tmp_path / "address")

    with pytest.raises(UsageError) as refused:
        database_url(text if source == "--database-url" else None)

    (problem,) = refused.value.problems
    assert problem.startswith(f"{source}: ")
    assert reason in problem
    assert "S3cr" not in problem


def test_the_option_goes_before_the_variables_which_are_not_even_read() -> None:
    os.environ.update({"DATABASE_URL": "mysql://", FILE: "/nowhere"})

    assert database_url("postgres://db/shop").host == "db"


def test_the_address_can_stand_in_a_file(tmp_path: Path) -> None:
    (tmp_path / "address").write_text(f"{UNREACHABLE_URL}\r\n")
    os.environ[FILE] = str(tmp_path / "address")

    assert database_url(None).password == "S3cr@t!%"  # noqa: S105 - as above


def test_two_addresses_are_one_too_many() -> None:
    os.environ.update({"DATABASE_URL": UNREACHABLE_URL, FILE: "/somewhere"})

    with pytest.raises(UsageError, match="DATABASE_URL is set as well: keep one"):
        database_url(None)


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (Path.exists, "No such file"),
        (Path.mkdir, "Is a directory"),
        (lambda path: path.write_text(" \n"), "is empty"),
        (lambda path: path.write_bytes(b"\xff\xfe"), "not UTF-8"),
        (lambda path: path.symlink_to("/dev/zero"), "longer than 65536 bytes"),
    ],
)
def test_a_file_without_an_address_is_one_error(tmp_path: Path, make: Any, reason: str) -> None:
    make(tmp_path / "address")
    os.environ[FILE] = str(tmp_path / "address")

    with pytest.raises(UsageError, match=reason) as refused:
        database_url(None)

    assert len(refused.value.problems) == 1


# -- secrets


PASSWORDS = st.text(st.characters(min_codepoint=33, max_codepoint=126), min_size=1).map(lambda text: f"S3cr{text}")


@given(PASSWORDS, st.sampled_from(["postgres://shop:{}@db/shop", "postgres//shop:{}@db", "shop:{}@db", "://:{}@"]))
def test_no_password_in_an_address_is_shown_however_it_is_misspelt(password: str, address: str) -> None:
    said = mask_secrets(f"the address {address.format(password)} is no good")

    assert "S3cr" not in said
    assert said.startswith("the address ")
    assert said.endswith(" is no good")


@pytest.mark.parametrize("text", [f"host=db password={SECRET} x", f"host=db password='{SECRET} {SECRET}'"])
def test_no_password_in_a_connection_string_is_shown(text: str) -> None:
    assert "S3cr" not in mask_secrets(text)


def test_what_stands_in_the_secret_variables_is_never_shown() -> None:
    os.environ.update(DATABASE_URL=f"a b {SECRET}", QUEUE_API_TOKEN="t0k3n-1")  # noqa: S106 - as above

    assert mask_secrets(f"no: 'a b {SECRET}' t0k3n-1") == "no: '<DATABASE_URL>' <QUEUE_API_TOKEN>"


@pytest.mark.parametrize("command", [("stats",), ("migrate",), ("check",), ("show", str(UUID(int=1)))])
def test_a_host_that_can_not_exist_is_told_in_one_line(command: tuple[str, ...]) -> None:
    answer = invoke(*command, DATABASE_URL="postgresql://shop@db..example.com/shop")

    assert (answer.code, answer.error.partition(":")[0]) == (1, "the host in the database URL is not a valid name")
