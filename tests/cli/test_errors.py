"""Error messages and secret masking."""

from __future__ import annotations

import os
import string
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.util.credentials import mask_secrets
from tests.support.commands import SECRET, invoke

pytestmark = pytest.mark.usefixtures("clean_environment")


@given(
    st.text(string.ascii_letters + string.digits + string.punctuation, min_size=1).map("S3cr{}".format),
    st.sampled_from(["postgres://shop:{}@db/shop", "postgres//shop:{}@db", "shop:{}@db", "://:{}@"]),
)
def test_password_is_masked_in_malformed_url(password: str, url: str) -> None:
    masked = mask_secrets(f"the URL {url.format(password)} is invalid")

    assert "S3cr" not in masked
    assert masked.startswith("the URL ")
    assert masked.endswith(" is invalid")


@pytest.mark.parametrize("text", [f"host=db password={SECRET} x", f"host=db password='{SECRET} {SECRET}'"])
def test_password_is_masked_in_connection_string(text: str) -> None:
    assert "S3cr" not in mask_secrets(text)


def test_secret_variables_are_masked() -> None:
    os.environ.update(DATABASE_URL=f"a b {SECRET}", QUEUE_API_TOKEN="t0k3n-1")  # noqa: S106

    assert mask_secrets(f"no: 'a b {SECRET}' t0k3n-1") == "no: '<DATABASE_URL>' <QUEUE_API_TOKEN>"


@pytest.mark.parametrize("command", [("stats",), ("migrate",), ("check",), ("show", str(UUID(int=1)))])
def test_invalid_host_name(command: tuple[str, ...]) -> None:
    result = invoke(*command, DATABASE_URL="postgresql://shop@db..example.com/shop")

    assert (result.code, result.error.partition(":")[0]) == (1, "invalid host name in the database URL")


def test_url_without_password_is_not_masked() -> None:
    assert mask_secrets("postgresql://shop@db:5432/shop") == "postgresql://shop@db:5432/shop"
