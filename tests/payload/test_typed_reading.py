"""JSON values read into dataclasses and TypedDicts: what was written comes back, and what doesn't fit is named, not
shown.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, InitVar, dataclass, field, fields
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import IntEnum, StrEnum
from typing import (
    Annotated,
    Any,
    ClassVar,
    Literal,
    NewType,
    NotRequired,
    Optional,
    Required,
)
from uuid import UUID

import pydantic
import pytest
import typing_extensions
from hypothesis import example, given, settings
from hypothesis import strategies as st

from sqlalchemy_brooq import InvalidPayload
from sqlalchemy_brooq.payload import copy_payload
from sqlalchemy_brooq.typed.reading import reader_of
from sqlalchemy_brooq.typed.values import Reader
from tests.support.payload_models import Box, Colour, Line

Number = NewType("Number", int)


class Size(IntEnum):
    SMALL = 1
    LARGE = 2


class Shade(StrEnum):
    DARK = "dark"


@dataclass(frozen=True, slots=True)
class Wide:
    """One field of each kind."""

    text: str
    whole: int
    number: float
    truth: bool
    nothing: None
    anything: Any
    id: UUID
    moment: datetime
    day: date
    clock: time
    span: timedelta
    amount: Decimal
    colour: Colour
    size: Size
    shade: Shade
    word: Literal["a", "b", 1, None]  # noqa: PYI061 - a way to write it
    alias: Number
    noted: Annotated[int, "metres"]
    maybe: int | None
    perhaps: Optional[Line]  # noqa: UP045 - a way to write it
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
    inner: Wide | None = None


class Address(typing_extensions.TypedDict, total=False):  # pydantic knows no other before Python 3.12
    street: Required[str]
    number: NotRequired[int]
    town: str


finite = st.floats(allow_nan=False, allow_infinity=False)
text = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\x00"), max_size=5)
small = st.integers(-(10**6), 10**6)
lines = st.builds(Line, text, finite)
zones = st.sampled_from([None, UTC, timezone(timedelta(hours=-3, minutes=-30))])
addresses = st.fixed_dictionaries({"street": text}, optional={"number": small, "town": text})
widest = st.builds(
    Wide,
    text=text,
    number=finite,
    anything=st.none() | small | text | st.lists(small),
    moment=st.datetimes(timezones=zones),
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
    perhaps=st.none() | lines,
    address=addresses,
    box=st.builds(Box, lines, st.lists(lines, max_size=2).map(tuple)),
    alias=small.map(Number),
    inner=st.none(),
)

read_wide = reader_of(Wide, {})
FIELDS = [one.name for one in fields(Wide)]


@settings(deadline=None)
@given(widest, st.none() | widest)
def test_what_a_job_was_given_is_what_its_handler_gets(value: Wide, inner: Wide | None) -> None:
    object.__setattr__(value, "inner", inner)

    assert read_wide(copy_payload(value)) == value


@pytest.mark.slow
@settings(deadline=None)
@given(widest)
def test_pydantic_reads_the_same_out_of_what_we_write(value: Wide) -> None:
    text = json.dumps(copy_payload(value))

    assert pydantic.TypeAdapter(Wide).validate_json(text) == read_wide(json.loads(text)) == value


@pytest.mark.parametrize(
    ("key", "mapping"),
    [
        (float, {0.5: 1, 2.0: 2}),
        (bool, {True: 1, False: 2}),
        (int | None, {7: 1, None: 2}),
        (Size, {Size.LARGE: 1}),
        (Literal[1, 2], {1: 1, 2: 2}),
        (Colour, {Colour.RED: 1}),
        (str, {"1": 1, "true": 2, "[]": 3}),
    ],
)
def test_keys_are_read_back_from_the_text_that_json_makes_of_them(key: Any, mapping: dict[Any, int]) -> None:
    read = reader_of(Box[dict[key, int]], {})

    assert read(copy_payload(Box(mapping))) == Box(mapping)


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | finite | st.just("s3cr3t") | text,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.just("s3cr3t") | text, inner, max_size=3),
    max_leaves=8,
)


@pytest.mark.slow
@settings(deadline=None)
@given(widest, st.dictionaries(st.sampled_from(FIELDS), json_values, min_size=1, max_size=4))
@example(None, {})
def test_any_other_value_is_refused_without_being_shown(value: Wide | None, changes: dict[str, Any]) -> None:
    refusal = refusal_of(read_wide, {} if value is None else {**copy_payload(value), **changes})

    if refusal is not None:
        named = {re.split(r"[:.\[]", problem)[0] for problem in refusal.problems}
        assert {name for name in named if not name.startswith("and ")} <= set(FIELDS)
        assert "s3cr3t" not in str(refusal)
        assert refusal.__cause__ is refusal.__context__ is None


def refusal_of(read: Reader, value: Any) -> InvalidPayload | None:
    try:
        read(value)
    except InvalidPayload as error:
        return error
    return None


CASES: dict[str, tuple[Any, Any, str]] = {
    "number for text": (Line, {"sku": 5, "price": 1}, "sku: expected a string, got a number"),
    "text for number": (Line, {"sku": "a", "price": "1"}, "price: expected a number, got a string"),
    "boolean for number": (Line, {"sku": "a", "price": True}, "price: expected a number, got a boolean"),
    "too great": (
        Line,
        {"sku": "a", "price": 10**400},
        "price: expected a number within a float's range, got a number",
    ),
    "two at once": (
        Line,
        {"sku": None, "price": []},
        "sku: expected a string, got null; price: expected a number, got an array",
    ),
    "missing": (Line, {"sku": "a"}, "price: missing"),
    "no object": (Line, ["a", 1], "payload: expected an object (Line), got an array"),
    "deep inside": (
        Box[list[Line]],
        {"content": [{"sku": "a", "price": 1}, {"sku": "a", "price": {}}]},
        "content[1].price: expected a number, got an object",
    ),
    "boolean for whole": (Box[int], {"content": True}, "content: expected a whole number, got a boolean"),
    "float for whole": (Box[int], {"content": 1.0}, "content: expected a whole number, got a number"),
    "whole for boolean": (Box[bool], {"content": 1}, "content: expected a boolean, got a number"),
    "something for null": (Box[None], {"content": 0}, "content: expected null, got a number"),
    "no UUID": (Box[UUID], {"content": "x"}, "content: expected a UUID, got another string"),
    "no date": (Box[date], {"content": "2026-02-30"}, "content: expected a date in ISO 8601, got another string"),
    "no moment": (Box[datetime], {"content": 5}, "content: expected a date and time in ISO 8601, got a number"),
    "no duration": (Box[timedelta], {"content": "P"}, "content: expected a duration in ISO 8601, got another string"),
    "endless duration": (
        Box[timedelta],
        {"content": f"P{'9' * 20}D"},
        "content: expected a duration in ISO 8601, got another string",
    ),
    "no decimal": (Box[Decimal], {"content": "NaN"}, "content: expected a decimal number, got another string"),
    "no member": (Box[Colour], {"content": "green"}, "content: expected one of 'red', 'blue', got another string"),
    "member of another": (Box[Size], {"content": "red"}, "content: expected one of 1, 2, got a string"),
    "true is not one": (Box[Size], {"content": True}, "content: expected one of 1, 2, got a boolean"),
    "no literal": (Box[Literal["a"]], {"content": "b"}, "content: expected 'a', got another string"),
    "true is no literal one": (Box[Literal[1]], {"content": True}, "content: expected 1, got a boolean"),
    "no array": (Box[list[int]], {"content": {}}, "content: expected an array, got an object"),
    "no pair": (Box[tuple[int, str]], {"content": [1]}, "content: expected an array of 2, got one of 1"),
    "half a pair": (
        Box[tuple[int, str]],
        {"content": ["a", 1]},
        "content[0]: expected a whole number, got a string; content[1]: expected a string, got a number",
    ),
    "an entry": (Box[dict[str, int]], {"content": {"k3y": "a"}}, "content[…]: expected a whole number, got a string"),
    "a key": (
        Box[dict[int, int]],
        {"content": {"k3y": 1}},
        "content[key]: expected a whole number, got another string",
    ),
    "a key with more": (
        Box[dict[int, int]],
        {"content": {"1 ": 1}},
        "content[key]: expected a whole number, got another string",
    ),
    "a key that spells a list": (
        Box[dict[float, int]],
        {"content": {"[1]": 1}},
        "content[key]: expected a number, got another string",
    ),
    "a key that is Python's own": (
        Box[dict[float, int]],
        {"content": {"NaN": 1, "-Infinity": 2}},
        "content[key]: expected a number, got another string; content[key]: expected a number, got another string",
    ),
    "no mapping": (Box[dict[str, int]], {"content": []}, "content: expected an object, got an array"),
    "neither": (Box[int | str], {"content": []}, "content: expected a whole number or a string, got an array"),
    "not even null": (Box[Line | None], {"content": 5}, "content: expected an object (Line) or null, got a number"),
    "the one that was meant": (Box[Line | None], {"content": {"sku": "a"}}, "content.price: missing"),
    "twenty-five": (Box[list[int]], {"content": ["a"] * 25}, "and 5 more"),
    "key of a TypedDict": (Address, {"street": "a", "number": "5"}, "number: expected a whole number, got a string"),
    "required key": (Address, {}, "street: missing"),
}


@pytest.mark.parametrize(("annotation", "value", "said"), CASES.values(), ids=CASES)
def test_each_problem_is_named_by_its_path(annotation: Any, value: Any, said: str) -> None:
    with pytest.raises(InvalidPayload) as refusal:
        reader_of(annotation, {})(value)

    assert str(refusal.value).endswith(said)
    assert "; ".join(refusal.value.problems) == str(refusal.value)


@dataclass
class Placed:
    kind: Literal["placed"]
    number: int
    buyer: str


@dataclass
class Paid:
    kind: Literal["paid"]
    number: int


@pytest.mark.parametrize(
    ("value", "said"),
    [
        ({"kind": "placed", "number": 1}, "buyer: missing"),
        ({"kind": "placed"}, "number: missing; buyer: missing"),
        ({"kind": "paid", "number": "x"}, "number: expected a whole number, got a string"),
        ({"kind": "paid", "number": "x", "buyer": "ada"}, "number: expected a whole number, got a string"),
        ([], "payload: expected an object (Paid) or an object (Placed), got an array"),
    ],
)
def test_of_a_union_the_member_is_named_that_was_meant(value: Any, said: str) -> None:
    read = reader_of(Paid | Placed, {})

    assert read({"kind": "paid", "number": 1}) == Paid("paid", 1)
    assert read({"kind": "placed", "number": 1, "buyer": "ada"}) == Placed("placed", 1, "ada")
    with pytest.raises(InvalidPayload) as refusal:
        read(value)
    assert str(refusal.value) == said


@dataclass
class Rich:
    needed: int
    fallback: int = 5
    made: list[int] = field(default_factory=lambda: [1])
    computed: int = field(init=False, default=0)
    seed: InitVar[int] = 2
    shared: ClassVar[int] = 9
    _: KW_ONLY
    keyword: str = "k"

    def __post_init__(self, seed: int) -> None:
        self.computed = self.needed * seed
        if self.needed < 0:
            raise ValueError("needed is negative")


def test_a_dataclass_is_built_by_its_own_constructor() -> None:
    read = reader_of(Rich, {})

    assert read({"needed": 1}) == Rich(1)
    assert read({"needed": 1}).made is not read({"needed": 1}).made
    assert read({"needed": 3, "seed": 7, "computed": "mine", "shared": 1, "keyword": "x"}).computed == 21
    with pytest.raises(InvalidPayload, match=r"^seed: expected a whole number"):
        read({"needed": 1, "seed": "x"})
    with pytest.raises(InvalidPayload, match=r"^payload: needed is negative$"):
        read({"needed": -1})
    with pytest.raises(InvalidPayload, match=r"^content: needed is negative$"):
        reader_of(Box[Rich | None], {})({"content": {"needed": -1}})


def test_what_no_field_has_is_left_out() -> None:
    assert reader_of(Line, {})({"sku": "a", "price": 1, "new": True}) == Line("a", 1)
    assert reader_of(Address, {})({"street": "a", "new": True}) == {"street": "a"}


class Old(typing_extensions.TypedDict):
    name: str
    nick: NotRequired[Annotated[str, "short"]]
    fixed: typing_extensions.ReadOnly[int]


class New(Old, total=False):
    late: int


def test_the_keys_that_a_typed_dict_needs_are_those_that_it_says() -> None:
    read = reader_of(New, {})

    assert read({"name": "a", "fixed": 1}) == {"name": "a", "fixed": 1}
    with pytest.raises(InvalidPayload) as refusal:
        read({"nick": 1, "late": "x"})
    assert sorted(problem.partition(":")[0] for problem in refusal.value.problems) == ["fixed", "late", "name", "nick"]
