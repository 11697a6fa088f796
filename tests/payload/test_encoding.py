"""A job copies its payload, and rejects what ``jsonb`` cannot store before any SQL is sent."""

from __future__ import annotations

import json
import threading
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel
from sqlalchemy import Connection, Engine, cast, literal, select
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq import Job, PayloadError
from sqlalchemy_brooq.payload import MAX_DEPTH, copy_payload, encode_payload

text = st.text(st.characters(exclude_categories=()))  # surrogates and NUL among them
numbers = st.integers(-(10**40), 10**40) | st.floats()
values = st.recursive(
    st.none() | st.booleans() | numbers | text,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(text, inner, max_size=4),
    max_leaves=12,
)


def test_job_copies_payload() -> None:
    lines = [1, {"sku": "a"}]
    job = Job("t", {"lines": lines, 5: (1, 2)})

    lines.append(2)
    lines[1]["sku"] = "b"  # type: ignore[index]

    assert job.payload == {"lines": [1, {"sku": "a"}], "5": [1, 2]}


@pytest.mark.parametrize(
    ("given", "stored"),
    [({"id": 1, "name": "é"}, {"id": 1, "name": "é"}), ({1: 2}, {"1": 2}), ({"a": (1,)}, {"a": [1]})],
)
def test_job_copies_flat_payload(given: dict[Any, Any], stored: dict[str, Any]) -> None:
    job = Job("t", given)

    given["later"] = 1

    assert job.payload == stored


def test_default_payload_is_empty_object() -> None:
    first, second = Job("t"), Job("t")
    first.payload["mine"] = 1

    assert second.payload == {}
    assert Job("t", None).payload is None


class Rate(Enum):
    REDUCED = Decimal("0.07")


def test_payload_omits_only_unset_fields_that_are_none() -> None:
    """The handler may read the JSON without the model."""

    class Export(BaseModel):
        kind: str = "csv"
        note: str | None = None

    assert Job("t", Export()).payload == {"kind": "csv"}


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        (datetime(2030, 5, 17, 8, 0, 0, 5, UTC), "2030-05-17T08:00:00.000005+00:00"),
        (Decimal("1.50"), "1.50"),
        (Rate.REDUCED, "0.07"),
    ],
)
def test_common_types_are_encoded_in_any_payload(value: Any, stored: str) -> None:
    assert Job("t", value).payload == stored
    assert Job("t", {"list": [value]}).payload == {"list": [stored]}
    assert Job("t", {value: 1}).payload == {stored: 1}
    assert json.loads(encode_payload([value], json.dumps)) == [stored]


def nested(depth: int, inner: Any = 0) -> Any:
    for _ in range(depth):
        inner = [inner]
    return inner


def cyclic() -> Any:
    value: list[Any] = []
    value.append({"again": value})
    return value


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ([{"\x00": 1}], "NUL character"),
        ("\\\x00", "NUL character"),
        ("\ud800", r"lone surrogate \('\\ud800'\)"),
        ({"\udfff": 1}, "lone surrogate"),
        ([float("-inf")], "not JSON"),
        ({float("nan"): 1}, "not JSON"),
        ({"n": 10**5_000}, "not JSON"),
        ({"name": "a\x00"}, "NUL character"),
        (nested(MAX_DEPTH + 1), "nested too deeply"),
        (nested(100_000), "nested too deeply"),
        (nested(100_000, object()), "nested too deeply"),
        (cyclic(), "not JSON|nested too deeply"),
        ({"set": {1}, "nul": "\x00"}, "NUL character"),
        ({"set": {1}, "\ud800": 1}, "lone surrogate"),
        ({"lock": threading.Lock()}, "cannot be copied"),
    ],
    ids=lambda value: value if isinstance(value, str) and value.isprintable() else "value",
)
def test_unstorable_payload_is_rejected_by_constructor(value: Any, message: str) -> None:
    with pytest.raises(PayloadError, match=message):
        Job("t", value)


@pytest.mark.parametrize("value", [b"bytes", {(1, 2): 3}])
def test_unknown_type_is_left_to_engine_serializer(value: Any) -> None:
    job = Job("t", {"value": value})

    with pytest.raises(PayloadError, match="the payload is not JSON: "):
        encode_payload(job.payload)
    assert encode_payload(job.payload, lambda _: '"written"') == '"written"'


@pytest.mark.parametrize(
    ("value", "culprit"),
    [
        ({1}, "it"),
        ({"id": 1, "items": [{"price": 5}, {"price": 1j}]}, "the value at 'items.1.price'"),
        ([{"pairs": {(1, 2): 3}}], "the value at '0.pairs'"),
    ],
)
def test_error_names_unserializable_path(value: Any, culprit: str) -> None:
    with pytest.raises(PayloadError, match=rf"^the payload is not JSON: .*: convert {culprit} first$"):
        encode_payload(value)


def test_oversized_payload_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.payload.jsonb.MAX_SIZE", 10)

    assert copy_payload("ü" * 4) == "üüüü"
    with pytest.raises(PayloadError, match="must be at most 10 bytes, got 12"):
        copy_payload("ü" * 5)


@dataclass
class Holder:
    value: Any


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (Holder(float("nan")), "the payload is not JSON"),
        (Holder("\x00"), "NUL character"),
    ],
    ids=["NaN", "NUL"],
)
def test_unserializable_model_is_rejected(payload: Any, message: str) -> None:
    with pytest.raises(PayloadError, match=message):
        Job("t", payload)


def test_cyclic_model_is_rejected() -> None:
    holder = Holder(None)
    holder.value = [holder]

    with pytest.raises(PayloadError, match="nested too deeply or contains itself"):
        Job("t", holder)


def test_unknown_field_type_is_left_to_engine_serializer() -> None:
    payload = Job("t", Holder(range(5))).payload

    assert encode_payload(payload, lambda value: str(value["value"].stop)) == "5"


def as_jsonb(connection: Connection, document: str) -> Any:
    return connection.scalar(select(cast(literal(document), JSONB)))


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_escaped_surrogate_pair_is_accepted(engine: Engine) -> None:
    with engine.connect() as connection:
        assert as_jsonb(connection, encode_payload("\U0001f600", json.dumps)) == "\U0001f600"
