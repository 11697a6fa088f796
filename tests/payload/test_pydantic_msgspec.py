"""pydantic models and msgspec Structs: each follows its library's rules, and errors contain no payload data."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, ClassVar, Generic, Literal, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pydantic.dataclasses
import pytest

from sqlalchemy_brooq import Job, PayloadError, PayloadMismatch
from sqlalchemy_brooq.payload import Codec, copy_payload, make_loader

T = TypeVar("T")
SECRET = "s3cr3t"  # noqa: S105
ID = UUID("0198c0de-0000-7000-8000-000000000001")


class Color(Enum):
    RED = "red"


class Line(pydantic.BaseModel):
    price: float


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]
    meows: int


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]


class Invoice(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="forbid")

    number: int = pydantic.Field(alias="invoice-number")
    lines: list[Line] = []
    by_name: dict[str, Line] = {}
    by_number: dict[int, int] = {}
    color: Color = Color.RED
    pet: Cat | Dog | None = None
    tagged: Annotated[Cat | Dog, pydantic.Field(discriminator="kind")] | None = None
    day: date | None = None

    @pydantic.field_validator("number")
    @classmethod
    def positive(cls, number: int) -> int:
        if number < 0:
            raise ValueError("it is negative")
        return number


class Strict(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(strict=True)

    id: UUID
    day: date
    span: timedelta
    pair: tuple[int, str]
    color: Color


@pydantic.dataclasses.dataclass
class Refund:
    total: Decimal
    line: Line


class Parcel(msgspec.Struct, forbid_unknown_fields=True):
    weight: int
    items: list[Item] = []
    by_name: dict[str, Item] = {}
    by_number: dict[int, int] = {}
    color: Color = Color.RED
    sent: datetime | None = None

    def __post_init__(self) -> None:
        if self.weight < 0:
            raise ValueError("it is negative")


class Item(msgspec.Struct, tag=True):
    price: float


class Crate(msgspec.Struct, Generic[T]):
    content: T


class Renamed(msgspec.Struct, rename="camel"):
    order_number: int
    id: UUID
    amount: Decimal


@dataclass
class Mixed:
    invoice: Invoice


class Root(pydantic.RootModel[list[int]]):
    pass


OBJECTS = [
    Invoice.model_validate({"invoice-number": 5, "lines": [{"price": 1}], "by_number": {1: 2}, "day": "2026-01-02"}),
    Invoice.model_validate({"invoice-number": 5, "pet": {"kind": "cat", "meows": 1}, "tagged": {"kind": "dog"}}),
    Strict(id=ID, day=date(2026, 1, 2), span=timedelta(seconds=1.5), pair=(1, "a"), color=Color.RED),
    Refund(Decimal("1.50"), Line(price=1)),
    Root([1, 2]),
    Parcel(1, [Item(1)], {"a": Item(2)}, {3: 4}, Color.RED, datetime(2026, 1, 2, tzinfo=UTC)),
    Renamed(5, ID, Decimal("1.50")),
    Mixed(Invoice.model_validate({"invoice-number": 5})),
]


@pytest.mark.parametrize("value", OBJECTS, ids=lambda value: type(value).__name__)
def test_model_round_trips(value: Any) -> None:
    payload = Job("t", value).payload

    assert copy_payload(payload) == payload
    assert make_loader(type(value))(payload) == value


ERRORS: dict[str, tuple[Any, Any, str]] = {
    "pydantic: nested": (
        Invoice,
        {"invoice-number": 1, "lines": [{"price": [SECRET]}]},
        "lines[0].price: Input should be a valid number",
    ),
    "pydantic: entry": (
        Invoice,
        {"invoice-number": 1, "by_name": {SECRET: {}}},
        "by_name[…].price: Field required",
    ),
    "pydantic: key": (
        Invoice,
        {"invoice-number": 1, "by_number": {SECRET: 1}},
        "by_number[…][key]: Input should be a valid integer, unable to parse string as an integer",
    ),
    "pydantic: enum": (Invoice, {"invoice-number": 1, "color": SECRET}, "color: Input should be 'red'"),
    "pydantic: union": (
        Invoice,
        {"invoice-number": 1, "pet": {"kind": "cat"}},
        "pet.Cat.meows: Field required; pet.Dog.kind: Input should be 'dog'",
    ),
    "pydantic: tag": (
        Invoice,
        {"invoice-number": 1, "tagged": {"kind": SECRET}},
        "tagged: Input tag should be one of 'cat', 'dog'",
    ),
    "pydantic: tagged": (
        Invoice,
        {"invoice-number": 1, "tagged": {"kind": "cat", "meows": SECRET}},
        "tagged.cat.meows: Input should be a valid integer, unable to parse string as an integer",
    ),
    "pydantic: extra": (Invoice, {"invoice-number": 1, SECRET: 1}, "[…]: Extra inputs are not permitted"),
    "pydantic: validator": (Invoice, {"invoice-number": -1}, "invoice-number: Value error, it is negative"),
    "msgspec: missing": (Parcel, {}, "payload: Object missing required field `weight`"),
    "msgspec: nested": (
        Parcel,
        {"weight": 1, "items": [{"type": "Item", "price": SECRET}]},
        "items[0].price: Expected `float`, got `str`",
    ),
    "msgspec: entry": (
        Parcel,
        {"weight": 1, "by_name": {SECRET: {"type": "Item", "price": "x"}}},
        "by_name[…].price: Expected `float`, got `str`",
    ),
    "msgspec: key": (Parcel, {"weight": 1, "by_number": {SECRET: 1}}, "by_number[key]: Expected `int`, got `str`"),
    "msgspec: enum": (Parcel, {"weight": 1, "color": f"{SECRET} - at `$.x`"}, "color: Invalid enum value"),
    "msgspec: tag": (Parcel, {"weight": 1, "items": [{"type": SECRET}]}, "items[0].type: Invalid value"),
    "msgspec: extra": (Parcel, {"weight": 1, SECRET: 1}, "payload: Object contains unknown field"),
    "msgspec: validator": (Parcel, {"weight": -1}, "payload: it is negative"),
    "pydantic: in a dataclass": (
        Mixed,
        {"invoice": {"invoice-number": 1, "lines": SECRET}},
        "invoice.lines: Input should be a valid array",
    ),
}


def test_error_quotes_no_part_of_the_value() -> None:
    with pytest.raises(PayloadMismatch, match=r"^payload: Input should be a valid UUID$"):
        make_loader(UUID)(SECRET)  # pydantic goes on to name the first invalid character


@pytest.mark.parametrize(("annotation", "value", "message"), ERRORS.values(), ids=ERRORS)
def test_error_names_field_without_value(annotation: Any, value: Any, message: str) -> None:
    with pytest.raises(PayloadMismatch) as excinfo:
        make_loader(annotation)(value)

    assert str(excinfo.value).startswith(message)
    assert SECRET not in str(excinfo.value)
    assert excinfo.value.__cause__ is excinfo.value.__context__ is None


class Opaque:
    """A class that has no JSON schema."""


class Unknown(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)

    by_name: dict[str, int] = {}
    opaque: Opaque | None = None


def test_mapping_keys_are_redacted_with_arbitrary_types() -> None:
    with pytest.raises(PayloadMismatch) as excinfo:
        make_loader(Unknown)({"by_name": {"ada@post.example": "x"}})

    assert [problem.partition(":")[0] for problem in excinfo.value.problems] == ["by_name[…]"]


def test_deserialized_python_values_are_accepted() -> None:
    assert make_loader(Refund)({"total": Decimal("1.5"), "line": {"price": Decimal(1)}}) == OBJECTS[3]
    assert make_loader(Crate[Decimal])({"content": Decimal("1.5")}) == Crate(Decimal("1.5"))


class Unfinished(pydantic.BaseModel):
    other: NeverDefined  # type: ignore[name-defined]  # noqa: F821


class UnfinishedStruct(msgspec.Struct):
    other: NeverDefined  # type: ignore[name-defined]  # noqa: F821


@pytest.mark.parametrize("model", [Unfinished, UnfinishedStruct])
def test_undefined_annotation_is_rejected(model: type) -> None:
    with pytest.raises(TypeError, match=r"unsupported payload type: .*NeverDefined"):
        make_loader(model)


class Callback(msgspec.Struct):
    call: Any


class Holder(pydantic.BaseModel):
    call: Any


@pytest.mark.parametrize("value", [Callback(object()), Holder(call=object())])
def test_unserializable_model_is_rejected(value: Any) -> None:
    with pytest.raises(PayloadError, match=f"{type(value).__name__} cannot be converted to JSON"):
        Job("t", {"nested": value})


class Hero(pydantic.BaseModel):
    """Imitates a SQLModel table, as SQLModel does not support SQLAlchemy 2.1."""

    __mapper__: ClassVar[Any] = object()

    name: str = "Ada"


def test_sqlmodel_table_is_rejected() -> None:
    with pytest.raises(PayloadError, match="Hero is a table model"):
        Job("t", {"hero": Hero()})
    with pytest.raises(TypeError, match="Hero is an ORM class"):
        Codec("hero", Hero | None)


@pytest.mark.parametrize("annotation", [Parcel | Invoice, Parcel | Renamed], ids=["mixed", "untagged"])
def test_unsupported_struct_union_is_rejected(annotation: Any) -> None:
    with pytest.raises(TypeError, match=r"unsupported payload type: .*Parcel"):
        make_loader(annotation)


@dataclass
class Placed:
    order: int


@dataclass
class Canceled:
    order: int
    reason: str = ""


class PlacedModel(pydantic.BaseModel):
    order: int


class CanceledModel(pydantic.BaseModel):
    order: int
    reason: str = pydantic.Field("", alias="why")


class PlacedStruct(msgspec.Struct, tag=True):
    order: int


class CanceledStruct(msgspec.Struct, tag=True):
    order: int
    reason: str = msgspec.field(default="", name="why")


@pytest.mark.parametrize(
    ("union", "placed", "canceled"),
    [
        (Placed | Canceled | None, Placed(7), Canceled(7, "late")),
        (PlacedModel | CanceledModel, PlacedModel(order=7), CanceledModel(order=7, why="late")),
        (PlacedStruct | CanceledStruct, PlacedStruct(7), CanceledStruct(7, "late")),
    ],
)
def test_union_selects_best_match(union: Any, placed: Any, canceled: Any) -> None:
    load = make_loader(union)

    assert [load(copy_payload(one)) for one in (placed, canceled)] == [placed, canceled]
    assert load({**copy_payload(canceled), "newer": 1}) == canceled
