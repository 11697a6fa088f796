"""The description of the API is true: of its routes, of their answers, and of what they take."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Any

import pytest
import schemathesis
from flask import Flask
from hypothesis import HealthCheck, Phase, given, seed, settings
from schemathesis.checks import load_all_checks
from schemathesis.generation.modes import GenerationMode
from schemathesis.specs.openapi.checks import negative_data_rejection, positive_data_acceptance
from sqlalchemy import Engine

from sqlalchemy_brooq.web import create_app
from sqlalchemy_brooq.web.openapi import document
from tests.support.doc_pages import read_table
from tests.support.processes import ROOT
from tests.support.rows import LEFT, insert_jobs

TOKEN = "t0ken"  # noqa: S105 - of the test's own application
BEARER = {"Authorization": f"Bearer {TOKEN}"}
REFERENCE = ROOT / "docs" / "reference" / "http-api.md"
EXAMPLES = 12
"""Requests of each kind to each address; a fault was always found by the first few."""

load_all_checks()


def described() -> dict[tuple[str, str], dict[str, Any]]:
    return {
        (path, method): operation
        for path, operations in document("")["paths"].items()
        for method, operation in operations.items()
        if method != "parameters"
    }


def routes(app: Flask) -> set[tuple[str, str]]:
    return {
        (re.sub(r"<(?:uuid:)?(?:job_)?([a-z]+)>", r"{\1}", rule.rule), method.lower())
        for rule in app.url_map.iter_rules()
        if rule.rule.startswith("/api/")
        for method in (rule.methods or set()) - {"HEAD", "OPTIONS"}
    }


def test_each_route_is_described_and_nothing_else(engine: Engine) -> None:
    assert described().keys() == routes(create_app(engine, token=TOKEN))


def test_each_part_of_the_description_is_used() -> None:
    text = str(document(""))

    for kind, names in document("")["components"].items():
        for name in names:
            assert kind == "securitySchemes" or f"#/components/{kind}/{name}'" in text, name


def test_the_reference_names_each_route() -> None:
    rows = [[f"{method.upper()} {path}", one["summary"]] for (path, method), one in described().items()]

    assert [[cells[0].strip("`"), cells[1]] for cells in read_table(REFERENCE, "request")] == rows


def test_the_reference_names_each_parameter() -> None:
    names = [one["name"] for one in described()["/api/jobs", "get"]["parameters"]]

    assert [
        cells[0].strip("`").replace("payload.PATH", "payload") for cells in read_table(REFERENCE, "parameter")
    ] == names


def is_refused_with_reason(case: Any) -> bool:
    """Tell whether a request is refused for what no schema says: a cursor is made by us, and nobody who waits has
    ended.
    """
    query = case.query or {}
    return "after" in query or ("state" in query and bool({"ended_since", "ended_until"} & query.keys()))


@pytest.mark.slow
@pytest.mark.parametrize("mode", list(GenerationMode), ids=lambda mode: mode.value)
def test_whatever_is_sent_the_answers_are_those_that_are_described(engine: Engine, mode: GenerationMode) -> None:
    for state in LEFT:
        insert_jobs(engine, state, count=3, topic=f"topic-{state}")
    insert_jobs(engine, "done", payload='\'{"customer": {"id": 42}}\'', result="'[1e400]'", updated_at="'infinity'")
    app = create_app(engine, token=TOKEN)
    schema = schemathesis.openapi.from_wsgi("/api/openapi.json", app, headers=BEARER)
    tried = set()

    found: list[Any] = [*schema.get_all_operations()]
    for operation in (result.ok() for result in found):

        @seed(0)  # the same on each machine: a fault that it finds is looked at, and not one of another day
        @given(case=operation.as_strategy(generation_mode=mode))
        @settings(
            max_examples=EXAMPLES,
            deadline=None,
            suppress_health_check=list(HealthCheck),
            phases=[Phase.generate],
            database=None,
        )
        def check(case: Any) -> None:
            excluded = [positive_data_acceptance] if is_refused_with_reason(case) else []
            response = case.call(headers=BEARER)
            if response.status_code == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                excluded.append(negative_data_rejection)  # doesn't take this for a refusal
            case.validate_response(response, headers=BEARER, excluded_checks=excluded)

        check()
        tried.add(operation.label)

    assert len(tried) == len(described()) - 1  # but for the description itself
