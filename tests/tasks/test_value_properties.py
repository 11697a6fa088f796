"""Any argument, result or step value arrives equal, or there is an error, or the tasks guide lists the change.

For a longer search, set ``BROOQ_TEST_EXAMPLES``.
"""

from __future__ import annotations

import base64
import os
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final, Union
from uuid import UUID

import pydantic
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import run_job
from tests.support.task_values import Color

pytestmark = pytest.mark.extended


EXAMPLES: Final = int(os.environ.get("BROOQ_TEST_EXAMPLES", "25"))


@dataclass
class Case:
    annotation: Any
    value: Any
    is_ordinary: bool = True
    """Whether an error would be wrong."""


def case_of(annotation: Any, values: st.SearchStrategy[Any], *, is_ordinary: bool = True) -> st.SearchStrategy[Case]:
    return values.map(lambda value: Case(annotation, value, is_ordinary))


scalars = st.one_of(
    case_of(type(None), st.none()),
    case_of(bool, st.booleans()),
    case_of(int, st.integers()),
    case_of(float, st.floats(allow_nan=False, allow_infinity=False)),
    case_of(float, st.floats(), is_ordinary=False),
    case_of(str, st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=5)),
    case_of(str, st.sampled_from(["1", "red", "2030-05-17", "1e+23", "\0", "\ud800"]), is_ordinary=False),
    case_of(bytes, st.binary(max_size=5)),
    case_of(UUID, st.uuids()),
    case_of(Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    case_of(Color, st.sampled_from(Color)),
    case_of(date, st.dates()),
    case_of(datetime, st.datetimes(datetime(1980, 1, 1), timezones=st.none() | st.timezones())),  # noqa: DTZ001
    case_of(timedelta, st.timedeltas(timedelta(days=-(10**5)), timedelta(days=10**5))),
)
ONE_WAY_OPTIONS: Final[list[dict[str, Any]]] = [
    {"validation_alias": "other"},
    {"serialization_alias": "other"},
    {"exclude": True},
]


@st.composite
def containers(draw: st.DrawFn, cases: st.SearchStrategy[Case]) -> Case:
    """Put a value into a container or a model, or widen its annotation."""
    inner, other = draw(cases), draw(scalars)
    hint, value, is_ordinary = inner.annotation, inner.value, inner.is_ordinary
    match draw(st.sampled_from(["model", "one way", "dataclass", "list", "tuple", "dict", "keys", "union", "any"])):
        case "model":
            default = draw(st.sampled_from([pydantic.Field(5), pydantic.Field(None, alias="other")]))
            model = pydantic.create_model("Model", field=(hint, ...), unset=(int | None, default))
            case = Case(model, model.model_construct(field=value), is_ordinary and not contains(value, bytes))
        case "one way":
            field = pydantic.Field(None, **draw(st.sampled_from(ONE_WAY_OPTIONS)))
            model = pydantic.create_model("OneWay", field=(hint, field))
            case = Case(model, model.model_construct().model_copy(update={"field": value}), is_ordinary=False)
        case "dataclass":
            cls = make_dataclass("Data", [("field", hint)], eq=draw(st.booleans()))
            case = Case(cls, cls(value), is_ordinary)
        case "list":
            case = Case(list[hint], [value] * draw(st.integers(0, 2)), is_ordinary)  # type: ignore[valid-type]
        case "tuple":
            case = Case(tuple[hint, other.annotation], (value, other.value), is_ordinary and other.is_ordinary)  # type: ignore[valid-type,name-defined]
        case "dict":
            case = Case(dict[str, hint], {"long": value, "z": value}, is_ordinary)  # type: ignore[valid-type]
        case "keys":
            keys = draw(st.lists(st.sampled_from([1, "1", 2, "a"]), max_size=3))
            case = Case(dict[int | str, hint], dict.fromkeys(keys, value), is_ordinary=False)  # type: ignore[valid-type]
        case "union":
            case = Case(Union[*draw(st.permutations([hint, other.annotation]))], value, is_ordinary=False)
        case _:
            case = Case(Any, value, is_ordinary=False)
    return case


def members(value: Any) -> dict[Any, Any]:
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if isinstance(value, dict):
        return value
    return {"field": value.field} if hasattr(value, "field") else {}


def contains(value: Any, cls: type) -> bool:
    return isinstance(value, cls) or any(contains(member, cls) for member in members(value).values())


def has_set_default(value: Any) -> bool:
    return "unset" in getattr(value, "model_fields_set", ()) or any(map(has_set_default, members(value).values()))


def is_equal_argument(given: Any, received: Any) -> bool:
    if isinstance(given, list | tuple | dict) or (hasattr(given, "field") and type(received) is type(given)):
        old, new = members(given), members(received)
        if getattr(received, "unset", None) != getattr(given, "unset", None):
            return False
        return old.keys() == new.keys() and all(is_equal_argument(old[key], new[key]) for key in old)
    if isinstance(given, datetime) and isinstance(received, datetime):
        return given.isoformat() == received.isoformat()
    has_json_form = isinstance(given, UUID | date | Decimal | Enum) or hasattr(given, "field")
    return given == received or (has_json_form and is_json_form(given, received))


def is_json_form(given: Any, received: Any) -> bool:
    if type(given).__name__ == "OneWay":  # the model decides on the names and on what is left out
        return all(is_json_form(given.field, item) for item in received.values())
    if hasattr(given, "field"):
        return is_json_form(given.field, received["field"])
    if isinstance(given, list | tuple | dict):
        old, new = members(given), {str(key): item for key, item in members(received).items()}
        return len(old) == len(new) and all(is_json_form(item, new[str(key)]) for key, item in old.items())
    if isinstance(given, bytes):
        return given == received.encode() or given == base64.urlsafe_b64decode(received)
    if isinstance(given, UUID | date | timedelta | Decimal | Enum):
        return is_equal_argument(given, pydantic.TypeAdapter(type(given)).validate_python(received))
    return bool(given == received)


@settings(max_examples=EXAMPLES, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(case=st.recursive(scalars, containers, max_leaves=4))
@example(case=Case(Any, 1e23))
@example(case=Case(Any, {1: "a", "1": "b"}, is_ordinary=False))
def test_value_arrives_equal_or_is_rejected(engine: Engine, case: Case) -> None:
    queue = brooq.Queue(engine)
    arguments, step_values = list[Any](), list[Any]()

    def receive(value: Any) -> None:
        arguments.append(value)

    def produce() -> Any:
        return case.value

    def store() -> None:
        claim = brooq.current_claim()
        step_values.append(claim.step("step", lambda: case.value))
        raise brooq.RetryLater("0s")

    receive.__annotations__, produce.__annotations__ = {"value": case.annotation}, {"return": case.annotation}
    receiver, producer, stepped = queue.task(receive), queue.task(produce).job(), queue.task(store).job()
    with Session(engine) as session:
        with suppress(brooq.PayloadError):
            assert run_job(session, queue, receiver.job(case.value)).outcome == "done"
        if (first := run_job(session, queue, stepped)).outcome == "dead":
            assert str(first.error).startswith("PayloadError")
        else:
            assert run_job(session, queue, stepped).outcome == "failed"
        assert run_job(session, queue, producer).outcome == "done"
        results = [] if (producer.meta or {}).get("result_dropped") else [producer.result]

    assert (arguments and results) or not case.is_ordinary
    assert all(is_equal_argument(case.value, argument) for argument in arguments)
    if case.is_ordinary:
        assert not has_set_default(arguments[0])
    assert all(is_json_form(case.value, value) for value in (*results, *step_values))
    assert repr(step_values[:1]) == repr(step_values[1:])
