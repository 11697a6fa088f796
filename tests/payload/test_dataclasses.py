"""Dataclasses and TypedDicts as payload types: round trips, strictness, and errors without payload data."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from dataclasses import KW_ONLY, InitVar, dataclass, field
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Any, ClassVar, Generic, NotRequired, Required, TypeVar
from uuid import UUID

import pytest
import typing_extensions

from sqlalchemy_brooq import Job, PayloadError, PayloadMismatch
from sqlalchemy_brooq.payload import copy_payload, make_loader

pytestmark = pytest.mark.extended


ID = UUID(int=7)
T = TypeVar("T")


class Color(Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Line:
    sku: str
    price: float


@dataclass(frozen=True)
class Box(Generic[T]):
    content: T
    more: tuple[T, ...] = ()


class Size(IntEnum):
    SMALL = 1
    LARGE = 2


class Address(typing_extensions.TypedDict, total=False):  # required by pydantic before Python 3.12
    street: Required[str]
    number: NotRequired[int]
    town: str


@pytest.mark.parametrize(
    ("key", "mapping"),
    [
        (float, {0.5: 1, 2.0: 2}),
        (bool, {True: 1, False: 2}),
        (Size, {Size.LARGE: 1}),
        (str, {"1": 1, "true": 2, "[]": 3}),
    ],
)
def test_mapping_keys_round_trip(key: Any, mapping: dict[Any, int]) -> None:
    load = make_loader(Box[dict[key, int]])

    assert load(copy_payload(Box(mapping))) == Box(mapping)


CASES: dict[str, tuple[Any, Any, str]] = {
    "string for float": (Line, {"sku": "a", "price": "1"}, "price: Input should be a valid number"),
    "two missing fields": (Line, {}, "sku: Field required; price: Field required"),
    "nested": (Box[list[Line]], {"content": [{"sku": "a"}]}, "content[0].price: Field required"),
    "boolean for int": (Box[int], {"content": True}, "content: Input should be a valid integer"),
    "float for int": (Box[int], {"content": 1.0}, "content: Input should be a valid integer"),
    "UUID": (Box[UUID], {"content": "x"}, "content: Input should be a valid UUID"),
    "decimal": (Box[Decimal], {"content": "NaN"}, "content: Input should be a finite number"),
    "mapping value": (Box[dict[str, int]], {"content": {"k3y": "a"}}, "content[…]: Input should be a valid integer"),
    "numeric key": (Box[dict[int, int]], {"content": {"4111": "a"}}, "content[…]: Input should be a valid integer"),
    "mapping key": (Box[dict[UUID, int]], {"content": {"k3y": 1}}, "content[…][key]: Input should be a valid UUID"),
    "union": (Box[int] | Line, {"sku": "a"}, "Line.price: Field required"),
    "many problems": (Box[list[int]], {"content": ["a"] * 25}, "and 5 more"),
    "TypedDict value": (Address, {"street": "a", "number": "5"}, "number: Input should be a valid integer"),
}


@pytest.mark.parametrize(("annotation", "value", "message"), CASES.values(), ids=CASES)
def test_error_names_path(annotation: Any, value: Any, message: str) -> None:
    with pytest.raises(PayloadMismatch) as excinfo:
        make_loader(annotation)(value)

    assert str(excinfo.value).endswith(message)
    assert "; ".join(excinfo.value.problems) == str(excinfo.value)


@dataclass
class WithDefaults:
    required: int
    fallback: int = 5
    items: list[int] = field(default_factory=lambda: [1])
    computed: int = field(init=False, default=0)
    seed: InitVar[int] = 2
    shared: ClassVar[int] = 9
    _: KW_ONLY
    keyword: str = "k"

    def __post_init__(self, seed: int) -> None:
        self.computed = self.required * seed
        if self.required < 0:
            raise ValueError("required is negative")


@dataclass
class Node:
    children: list[Node]
    parent: Node | None = None


@pytest.mark.skipif(sys.version_info < (3, 12), reason="requires the type statement")
def test_recursive_type_alias() -> None:
    names: dict[str, Any] = {"Box": Box}
    exec("type Tree = dict[str, Tree] | int\nannotation = Box[Tree]", names)  # noqa: S102 - older versions can't compile it

    assert make_loader(names["annotation"])({"content": {"a": {"b": 1}}}) == Box({"a": {"b": 1}})


def test_deeply_nested_payload_is_invalid() -> None:
    value: Any = {"children": []}
    for _ in range(5_000):
        value = {"children": [value]}

    with pytest.raises(PayloadMismatch, match=r"^payload: (nested too deeply|Invalid JSON)$"):
        make_loader(Node)(value)


class Corner(Enum):
    ORIGIN = (0, 0)


@pytest.mark.parametrize(
    "annotation",
    [Callable[[], int], type[int], Iterable[int], Corner | None, dict[Corner, Corner]],
    ids=str,
)
def test_unloadable_field_type_is_rejected(annotation: Any) -> None:
    with pytest.raises(TypeError, match="unsupported payload type"):
        make_loader(Box[annotation])


def test_required_init_var_is_rejected_on_enqueue() -> None:
    @dataclass
    class Seeded:
        seed: InitVar[int]

    with pytest.raises(PayloadError, match="Seeded requires 'seed'"):
        copy_payload(Seeded(1))
    assert "seed" not in copy_payload(WithDefaults(1))


def test_field_values_are_converted() -> None:
    @dataclass
    class Wrapper:
        value: Any

    values: dict[Any, Any] = {
        Color.RED: "red",
        date(2026, 1, 2): "2026-01-02",
        time(3, 4): "03:04:00",
        timedelta(days=1, microseconds=5): "P1DT0.000005S",
        frozenset({1}): [1],
        (1, ID): [1, str(ID)],
    }
    assert {key: Job("t", Wrapper(key)).payload["value"] for key in values} == values
    assert Job("t", Wrapper({ID: Color.RED, date(2026, 1, 2): {1}})).payload["value"] == {
        str(ID): "red",
        "2026-01-02": [1],
    }
