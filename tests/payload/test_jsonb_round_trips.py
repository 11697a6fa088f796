"""What the library accepts as a payload is what PostgreSQL stores and returns as ``jsonb``."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from sqlalchemy import Connection, Engine, cast, literal, select
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq import PayloadError
from sqlalchemy_brooq.payload import MAX_DEPTH, copy_payload, encode_payload

pytestmark = pytest.mark.extended

text = st.text(st.characters(exclude_categories=()))  # surrogates and NUL among them
numbers = st.integers(-(10**40), 10**40) | st.floats()
values = st.recursive(
    st.none() | st.booleans() | numbers | text,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(text, inner, max_size=4),
    max_leaves=12,
)


def as_jsonb(connection: Connection, document: str) -> Any:
    return connection.scalar(select(cast(literal(document), JSONB)))


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None, max_examples=100)
@given(value=values)
@example("\\u0000")
@example("\\\x00")
@example({"\x00": 1})
@example(["\ud83d\ude00", "\ud83d"])
@example(1e308)
@example(float("nan"))
def test_payload_round_trips_or_is_rejected(engine: Engine, value: Any) -> None:
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        try:
            document = encode_payload(value)
        except PayloadError:
            with pytest.raises((DBAPIError, UnicodeEncodeError, ValueError)):
                as_jsonb(connection, json.dumps(value, ensure_ascii=False))
        else:
            assert as_jsonb(connection, document) == approximately(copy_payload(value))


def approximately(value: Any) -> Any:
    """Compare floats approximately: jsonb writes them without an exponent, so large ones come back as ints."""
    if isinstance(value, float):
        return pytest.approx(value, rel=1e-15, abs=0)
    if isinstance(value, list):
        return [approximately(item) for item in value]
    if isinstance(value, dict):
        return {key: approximately(item) for key, item in value.items()}
    return value


def test_maximum_depth_and_harmless_escapes_are_accepted(engine: Engine) -> None:
    deepest = json.loads("[" * MAX_DEPTH + "0" + "]" * MAX_DEPTH)
    with engine.connect() as connection:
        for value in (
            deepest,
            {"a": deepest[0]},
            "[" * 5_000,
            "\\u0000",
            '"\\ud800',
            "\U0001f600",
        ):
            assert as_jsonb(connection, encode_payload(value)) == copy_payload(value) == value


def test_escaped_surrogate_pair_is_accepted(engine: Engine) -> None:
    with engine.connect() as connection:
        assert as_jsonb(connection, encode_payload("\U0001f600", json.dumps)) == "\U0001f600"
