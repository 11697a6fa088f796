"""Which annotations can be read into, and which are refused before there is a value."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Generic,
    Literal,
)

import pytest

from sqlalchemy_brooq import InvalidPayload
from sqlalchemy_brooq.typed.annotations import Unreadable
from sqlalchemy_brooq.typed.reading import reader_of
from tests.support.payload_models import Bounded, Box, Colour, Constrained, Functional, Line, Lines, Many, Odd, T

if TYPE_CHECKING:
    from decimal import Context


@dataclass
class Node:
    children: list[Node]
    parent: Node | None = None


class IntBox(Box[int]):
    pass


@dataclass(frozen=True)
class Twice(Box[list[T]], Generic[T]):
    again: Box[T] | None = None


@pytest.mark.parametrize(
    ("annotation", "value", "result"),
    [
        (Functional, {"order-id": 5}, {"order-id": 5}),
        (Node, {"children": [{"children": []}]}, Node([Node([])])),
        (IntBox, {"content": 5}, IntBox(5)),
        (Twice[int], {"content": [5], "again": {"content": 6}}, Twice([5], (), Box(6))),
        (Box[Box[int]], {"content": {"content": 5}}, Box(Box(5))),
        (Box, {"content": {"any": [1]}}, Box({"any": [1]})),
        (Box[Lines], {"content": [{"sku": "a", "price": 1}]}, Box([Line("a", 1)])),
        (Box[Many[int]], {"content": [1]}, Box([1])),
        (Box[list[Annotated[int, []]]], {"content": [1]}, Box([1])),
        (Box[Box[Annotated[int, []]]], {"content": {"content": 1}}, Box(Box(1))),
        (Box[tuple[()]], {"content": []}, Box(())),
        (Box[tuple], {"content": [1, "a"]}, Box((1, "a"))),  # type: ignore[type-arg]
        (Box[dict], {"content": {"a": 1}}, Box({"a": 1})),  # type: ignore[type-arg]
        (Box[set[int]], {"content": [1, 1]}, Box({1})),
        (Box[Literal[Colour.RED]], {"content": "red"}, Box(Colour.RED)),
        (Box[Decimal], {"content": 0.1}, Box(Decimal("0.1"))),
        (Box[float], {"content": Decimal("0.5")}, Box(0.5)),
        (Box[datetime], {"content": datetime(2026, 1, 1, tzinfo=UTC)}, Box(datetime(2026, 1, 1, tzinfo=UTC))),
        (Box[timedelta], {"content": "-P1DT2H3M4,5S"}, Box(-timedelta(days=1, hours=2, minutes=3, seconds=4.5))),
    ],
    ids=lambda value: getattr(value, "__name__", None) or "value",
)
def test_annotations_of_every_form_are_read(annotation: Any, value: Any, result: Any) -> None:
    found = reader_of(annotation, {})(value)

    assert found == result
    assert type(found) is type(result)


@pytest.mark.parametrize(("variable", "value", "bad"), [(Bounded, 1, "x"), (Constrained, "x", 1.5)])
def test_a_type_variable_that_nothing_was_given_for_takes_what_it_may_be(variable: Any, value: Any, bad: Any) -> None:
    read = reader_of(Box[variable], {})

    assert read({"content": value}) == Box(value)
    with pytest.raises(InvalidPayload):
        read({"content": bad})


@dataclass
class Hidden:
    context: Context


@dataclass
class Misspelt:
    line: "Lyne"  # type: ignore[name-defined]  # noqa: F821, UP037


@pytest.mark.parametrize(
    ("annotation", "said"),
    [
        (Box[bytes], "Box.content: no JSON value can be read into bytes"),
        (Box[Callable[[], None]], "Box.content: no JSON value can be read into collections.abc.Callable[[], None]"),
        (Box[list[Box[object | complex]]], "Box.content: Box.content: no JSON value can be read into complex"),
        (Box[Odd], "Box.content: Odd has the value (1, 2), which no JSON value is equal to"),
        (
            Hidden,
            "Hidden: its annotation can't be resolved (NameError: name 'Context' is not defined): what it names has",
        ),
        (
            Misspelt,
            "Misspelt: its annotation can't be resolved (NameError: name 'Lyne' is not defined): what it names has",
        ),
    ],
    ids=str,
)
def test_what_no_json_value_can_satisfy_is_refused_before_there_is_one(annotation: Any, said: str) -> None:
    with pytest.raises(Unreadable) as refusal:
        reader_of(annotation, {})

    assert str(refusal.value).startswith(said)


@pytest.mark.skipif(sys.version_info < (3, 12), reason="a new statement")
def test_an_alias_that_names_itself_is_read() -> None:
    names: dict[str, Any] = {"Box": Box}
    exec("type Tree = dict[str, Tree] | int\nannotation = Box[Tree]", names)  # noqa: S102 - older versions can't compile it

    assert reader_of(names["annotation"], {})({"content": {"a": {"b": 1}}}) == Box({"a": {"b": 1}})


def test_a_value_that_nests_too_deeply_is_refused() -> None:
    value: Any = {"children": []}
    for _ in range(5_000):
        value = {"children": [value]}

    with pytest.raises(InvalidPayload, match=r"^payload: nested too deeply$"):
        reader_of(Node, {})(value)
