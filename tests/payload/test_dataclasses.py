"""Dataclasses and TypedDicts as payload types: round trips, strictness, and errors without payload data."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, InitVar, dataclass, field, fields
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    ClassVar,
    Generic,
    Literal,
    NewType,
    NotRequired,
    Optional,
    Required,
    TypedDict,
    TypeVar,
)
from uuid import UUID

import pydantic
import pytest
import typing_extensions
from hypothesis import example, given, settings
from hypothesis import strategies as st

from sqlalchemy_brooq import PayloadError, PayloadMismatch
from sqlalchemy_brooq.payload import Loader, copy_payload, make_loader

pytestmark = pytest.mark.extended


if TYPE_CHECKING:
    from decimal import Context

T = TypeVar("T")
Bounded = TypeVar("Bounded", bound=int)
Constrained = TypeVar("Constrained", int, str)
Many = typing_extensions.TypeAliasType("Many", list[T], type_params=(T,))

Number = NewType("Number", int)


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


Functional = typing_extensions.TypedDict("Functional", {"order-id": int})


class Size(IntEnum):
    SMALL = 1
    LARGE = 2


class Shade(StrEnum):
    DARK = "dark"


@dataclass(frozen=True, slots=True)
class AllTypes:
    """One field of each kind."""

    text: str
    integer: int
    number: float
    boolean: bool
    nothing: None
    anything: Any
    id: UUID
    timestamp: datetime
    day: date
    clock: time
    span: timedelta
    amount: Decimal
    color: Color
    size: Size
    shade: Shade
    word: Literal["a", "b", 1, None]  # noqa: PYI061
    alias: Number
    noted: Annotated[int, "metres"]
    maybe: int | None
    optional_line: Optional[Line]  # noqa: UP045
    either: int | str
    lines: list[Line]
    parts: Sequence[int]
    pair: tuple[int, str]
    row: tuple[int, ...]
    unique: frozenset[str]
    by_name: dict[str, Line]
    by_number: Mapping[int, str]
    by_id: dict[UUID, int]
    bare: list  # type: ignore[type-arg]
    address: Address
    box: Box[Line]
    inner: AllTypes | None = None


class Address(typing_extensions.TypedDict, total=False):  # required by pydantic before Python 3.12
    street: Required[str]
    number: NotRequired[int]
    town: str


finite = st.floats(allow_nan=False, allow_infinity=False)
text = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\x00"), max_size=5)
small = st.integers(-(10**6), 10**6)
lines = st.builds(Line, text, finite)
zones = st.sampled_from([None, UTC, timezone(timedelta(hours=-3, minutes=-30))])
addresses = st.fixed_dictionaries({"street": text}, optional={"number": small, "town": text})
instances = st.builds(
    AllTypes,
    text=text,
    number=finite,
    anything=st.none() | small | text | st.lists(small),
    timestamp=st.datetimes(timezones=zones),
    amount=st.decimals(allow_nan=False, allow_infinity=False),
    lines=st.lists(lines, max_size=3),
    parts=st.lists(small, max_size=3),
    clock=st.times(),
    by_name=st.dictionaries(text, lines, max_size=2),
    by_number=st.dictionaries(small, text, max_size=2),
    bare=st.lists(st.none() | text, max_size=2),
    unique=st.frozensets(text, max_size=3),
    pair=st.tuples(small, text),
    row=st.lists(small, max_size=3).map(tuple),
    either=small | text,
    optional_line=st.none() | lines,
    address=addresses,
    box=st.builds(Box, lines, st.lists(lines, max_size=2).map(tuple)),
    alias=small.map(Number),
    inner=st.none(),
)

load_all_types = make_loader(AllTypes)
FIELDS = [one.name for one in fields(AllTypes)]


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


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | finite | st.just("s3cr3t") | text,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.just("s3cr3t") | text, inner, max_size=3),
    max_leaves=8,
)


@settings(deadline=None)
@given(instances, st.dictionaries(st.sampled_from(FIELDS), json_values, min_size=1, max_size=4))
@example(None, {})
def test_errors_never_contain_values(value: AllTypes | None, changes: dict[str, Any]) -> None:
    error = load_error(load_all_types, {} if value is None else {**copy_payload(value), **changes})

    if error is not None:
        named = {re.split(r"[:.\[]", problem)[0] for problem in error.problems}
        assert {name for name in named if not name.startswith("and ")} <= set(FIELDS)
        assert "s3cr3t" not in str(error)
        assert error.__cause__ is error.__context__ is None


def load_error(load: Loader, value: Any) -> PayloadMismatch | None:
    try:
        load(value)
    except PayloadMismatch as error:
        return error
    return None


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


def test_dataclass_defaults_and_post_init() -> None:
    load = make_loader(WithDefaults)

    assert load({"required": 1}) == WithDefaults(1)
    assert load({"required": 1}).items is not load({"required": 1}).items
    assert load({"required": 3, "seed": 7, "computed": "mine", "shared": 1, "keyword": "x"}).computed == 21
    with pytest.raises(PayloadMismatch, match=r"^seed: Input should be a valid integer"):
        load({"required": 1, "seed": "x"})
    with pytest.raises(PayloadMismatch, match=r"^payload: Value error, required is negative$"):
        load({"required": -1})
    with pytest.raises(PayloadMismatch, match=r"^content: Value error, required is negative$"):
        make_loader(Box[WithDefaults | None])({"content": {"required": -1}})


def test_unknown_keys_are_ignored() -> None:
    assert make_loader(Line)({"sku": "a", "price": 1, "new": True}) == Line("a", 1)
    assert make_loader(Address)({"street": "a", "new": True}) == {"street": "a"}


@dataclass
class Node:
    children: list[Node]
    parent: Node | None = None


class IntBox(Box[int]):
    pass


@pytest.mark.parametrize(
    ("annotation", "value", "result"),
    [
        (Functional, {"order-id": 5}, {"order-id": 5}),
        (Node, {"children": [{"children": []}]}, Node([Node([])])),
        (IntBox, {"content": 5}, IntBox(5)),
        (Box, {"content": {"any": [1]}}, Box({"any": [1]})),
        (Box[Many[int]], {"content": [1]}, Box([1])),
        (Box[Box[Annotated[int, []]]], {"content": {"content": 1}}, Box(Box(1))),
        (Box[tuple[()]], {"content": []}, Box(())),
        (Box[set[int]], {"content": [1, 1]}, Box({1})),
        (Box[Decimal], {"content": 0.1}, Box(Decimal("0.1"))),
        (Box[float], {"content": Decimal("0.5")}, Box(0.5)),
        (Box[datetime], {"content": datetime(2026, 1, 1, tzinfo=UTC)}, Box(datetime(2026, 1, 1, tzinfo=UTC))),
    ],
    ids=lambda value: getattr(value, "__name__", None) or "value",
)
def test_annotation_forms(annotation: Any, value: Any, result: Any) -> None:
    found = make_loader(annotation)(value)

    assert found == result
    assert type(found) is type(result)


@pytest.mark.parametrize(("variable", "value", "bad"), [(Bounded, 1, "x"), (Constrained, "x", 1.5)])
def test_unbound_type_variable_uses_its_constraints(variable: Any, value: Any, bad: Any) -> None:
    load = make_loader(Box[variable])

    assert load({"content": value}) == Box(value)
    with pytest.raises(PayloadMismatch):
        load({"content": bad})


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


@dataclass
class Shape:
    corner: Annotated[Corner, pydantic.BeforeValidator(lambda value: Corner(tuple(value)))]
    measure: Callable[..., int] = field(init=False, default=len)


def test_converted_and_computed_fields_may_have_any_type() -> None:
    assert make_loader(Shape)({"corner": [0, 0]}) == Shape(Corner.ORIGIN)


def test_required_init_var_is_rejected_on_enqueue() -> None:
    @dataclass
    class Seeded:
        seed: InitVar[int]

    with pytest.raises(PayloadError, match="Seeded requires 'seed'"):
        copy_payload(Seeded(1))
    assert "seed" not in copy_payload(WithDefaults(1))


@dataclass
class Unresolved:
    context: Context


def test_type_checking_import_is_rejected() -> None:
    with pytest.raises(TypeError, match="unsupported payload type: name 'Context' is not defined"):
        make_loader(Unresolved)


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="pydantic supports it from Python 3.12")
def test_stdlib_typed_dict_error_names_the_fix() -> None:
    class Point(TypedDict):
        x: int

    with pytest.raises(TypeError, match=r"use `typing_extensions\.TypedDict`"):
        make_loader(Point)
