"""The OpenAPI document matches the routes, their behavior and the reference page."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Any

import pytest
from flask import Flask
from hypothesis import HealthCheck, Phase, given, seed, settings
from sqlalchemy import Engine

from sqlalchemy_brooq.web import create_app
from sqlalchemy_brooq.web.api import api
from tests.support.doc_pages import read_table
from tests.support.processes import ROOT
from tests.support.rows import STATE_COLUMNS, insert_jobs
from tests.support.web import OFFLINE_ENGINE, bearer

pytestmark = pytest.mark.slow


ASCII_TOKEN = "t0ken-0123456789"  # noqa: S105
BEARER = bearer(ASCII_TOKEN)
REFERENCE = ROOT / "docs" / "reference" / "http-api.md"
EXAMPLES_PER_OPERATION = 12


def documented_operations() -> dict[tuple[str, str], dict[str, Any]]:
    return {
        (path, method): operation
        for path, operations in api.build_document("")["paths"].items()
        for method, operation in operations.items()
    }


def routes(app: Flask) -> set[tuple[str, str]]:
    return {
        (re.sub(r"<(?:uuid:|path:)?(?:job_)?([a-z]+)>", r"{\1}", rule.rule), method.lower())
        for rule in app.url_map.iter_rules()
        if rule.rule.startswith("/api/")
        for method in (rule.methods or set()) - {"HEAD", "OPTIONS"}
    }


def may_be_rejected(case: Any) -> bool:
    """Return whether a request can match the schema but have a made-up cursor or contradictory filters."""
    query = case.query or {}
    return "after" in query or ("state" in query and bool({"ended_since", "ended_until"} & query.keys()))


def test_every_route_is_documented() -> None:
    assert documented_operations().keys() == routes(create_app(OFFLINE_ENGINE, token=ASCII_TOKEN))


def test_reference_lists_every_route() -> None:
    rows = [[f"{method.upper()} {path}", item["summary"]] for (path, method), item in documented_operations().items()]

    assert [[cells[0].strip("`"), cells[1]] for cells in read_table(REFERENCE, "request")] == rows


def test_reference_lists_every_parameter() -> None:
    names = [item["name"] for item in documented_operations()["/api/jobs", "get"]["parameters"]]

    assert sorted(
        cells[0].strip("`").replace("payload.PATH", "payload") for cells in read_table(REFERENCE, "parameter")
    ) == sorted(names)


@pytest.mark.parametrize("mode", ["positive", "negative"])
def test_api_conforms_to_schema(engine: Engine, mode: str) -> None:
    import schemathesis
    from schemathesis.checks import load_all_checks
    from schemathesis.generation.modes import GenerationMode
    from schemathesis.specs.openapi.checks import negative_data_rejection, positive_data_acceptance

    load_all_checks()
    for state in STATE_COLUMNS:
        insert_jobs(engine, state, count=3, topic=f"topic-{state}")
    insert_jobs(engine, "done", payload='\'{"customer": {"id": 42}}\'', result="'[1e400]'", updated_at="'infinity'")
    app = create_app(engine, token=ASCII_TOKEN)
    schema = schemathesis.openapi.from_wsgi("/api/openapi.json", app, headers=BEARER)
    tried = set()

    results: list[Any] = [*schema.get_all_operations()]
    for operation in (result.ok() for result in results):

        @seed(0)
        @given(case=operation.as_strategy(generation_mode=GenerationMode(mode)))
        @settings(
            max_examples=EXAMPLES_PER_OPERATION,
            deadline=None,
            suppress_health_check=list(HealthCheck),
            phases=[Phase.generate],
            database=None,
        )
        def check(case: Any) -> None:
            excluded = [positive_data_acceptance] if may_be_rejected(case) else []
            response = case.call(headers=BEARER)
            if response.status_code == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                excluded.append(negative_data_rejection)  # it does not count 413 as a rejection
            if [] in (case.query or {}).values():
                excluded.append(negative_data_rejection)  # the invalid parameter is empty, so it is not sent
            case.validate_response(response, headers=BEARER, excluded_checks=excluded)

        check()
        tried.add(operation.label)

    assert len(tried) == len(documented_operations()) - 1  # schemathesis skips openapi.json
