"""A mask hides its field on every page and in every response, or is rejected."""

from __future__ import annotations

import json
from typing import Any

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq import ConfigError
from tests.support.rows import insert_jobs
from tests.support.web import ApiClient, make_client

VALUE = "hunter2"


def sql_json(value: object) -> str:
    return f"'{json.dumps(value)}'"


FAILURE = {
    "last_error": f"'ValueError: {VALUE}'",
    "errors": sql_json([{"attempt": 1, "error": f"ValueError: {VALUE}", "traceback": f"ValueError: {VALUE}"}]),
}
COLUMNS: dict[str, Any] = {
    "payload.password": {"payload": sql_json({"password": VALUE})},
    "payload": {"payload": sql_json([VALUE])},
    "result.card.number": {"result": sql_json({"card": {"number": VALUE}})},
    "card.number": {"payload": sql_json({"card.number": VALUE})},
    "idempotency_key": {"idempotency_key": f"'{VALUE}'"},
    "unique_key": {"unique_key": f"'{VALUE}'"},
    "errors": FAILURE,
    "errors.error": FAILURE,
    "last_error": FAILURE,
}


@pytest.mark.parametrize(
    "mask", [mask if mask == "payload.password" else pytest.param(mask, marks=pytest.mark.extended) for mask in COLUMNS]
)
def test_masked_value_appears_nowhere(engine: Engine, mask: str) -> None:
    (job_id,) = insert_jobs(engine, "dead", **COLUMNS[mask])
    listing = "/api/jobs?include=key&include=error&include=payload&include=result"
    client = ApiClient(engine, masks=[mask])

    assert VALUE in ApiClient(engine).get_page(f"/jobs/{job_id}")
    for path in (
        "/",
        "/topic?name=t",
        "/api/failures",
        "/api/failures?topic=t",
        "/jobs",
        f"/jobs/{job_id}",
        listing,
        f"/api/jobs/{job_id}",
    ):
        assert VALUE not in client.get_page(path), path


@pytest.mark.parametrize(
    ("mask", "query"),
    [
        ("payload.password", "payload.password"),
        ("idempotency_key", "key"),
        ("last_error", "error"),
        pytest.param("unique_key", "key", marks=pytest.mark.extended),
    ],
)
def test_masked_value_cannot_be_guessed(engine: Engine, mask: str, query: str) -> None:
    assert "cannot be searched" in ApiClient(engine, masks=[mask]).get_error(f"jobs?{query}={VALUE}")


@pytest.mark.parametrize("mask", ["", "a..b", " a", "*_token", "items[0].a", "items.0.a"])
def test_mask_that_would_hide_nothing_is_rejected(mask: str) -> None:
    with pytest.raises(ConfigError, match="is not supported: use one name or dotted path"):
        make_client(masks=[mask])
