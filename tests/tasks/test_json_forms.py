"""``job()`` accepts the JSON form of an argument, and builds the same job from it."""

from __future__ import annotations

import traceback
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator
from sqlalchemy import Engine
from sqlalchemy.orm import Session
from typing_extensions import TypedDict

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import run_job
from tests.support.task_values import PRIVATE, Color, task_for

ID = UUID(int=0xABCDEF)
UPPER = str(ID).upper()
DAY = date(2030, 5, 17)


@dataclass
class Line:
    product: UUID
    note: str = ""


@dataclass
class Event:
    day: date
    id: UUID = field(default_factory=uuid4)


class Order(BaseModel):
    id: UUID
    lines: list[Line] = []
    paid: bool = False


class Row(msgspec.Struct):
    id: UUID


class Reference(TypedDict):
    id: UUID
    data: Any


FORMS: list[tuple[Any, Any, Any]] = [
    (UUID, ID, UPPER),
    (datetime, datetime(2030, 5, 17, tzinfo=UTC), "2030-05-17T00:00:00Z"),
    (Decimal, Decimal(5), 5),
    (float, 1.0, 1),
    (Color, Color.RED, "red"),
    (list[UUID], [ID, ID], [UPPER, ID]),
    (tuple[int, date], (1, DAY), [1, "2030-05-17"]),
    (dict[UUID, list[Color]], {ID: [Color.RED]}, {UPPER: ["red"]}),
    (Line, Line(ID), {"product": ID}),
    (Order, Order(id=ID, lines=[Line(ID)]), {"id": UPPER, "lines": [{"product": UPPER}]}),
    (tuple[Order, UUID], (Order(id=ID), ID), (Order(id=ID), UPPER)),
    (Row, Row(ID), {"id": UPPER}),
    (Reference, {"id": ID, "data": 1}, {"id": UPPER, "data": 1}),
]


@pytest.mark.parametrize(("annotation", "value", "form"), FORMS, ids=lambda _: "case")
def test_both_forms_give_the_same_job(annotation: Any, value: Any, form: Any) -> None:
    def function(value: Any) -> None: ...

    def record(value: Any) -> None:
        seen.append(value)

    seen: list[Any] = []
    function.__annotations__ = {"value": annotation}
    task = brooq.Queue().task(idempotency_key="{value}", concurrency_key=record, fifo=True)(function)

    first, second = task.job(value), task.job(form)

    assert first.payload == second.payload
    assert seen == [value, value]
    assert first.idempotency_key == second.idempotency_key


def test_validators_are_applied_once(engine: Engine, session: Session) -> None:
    queue, received = brooq.Queue(engine), list[Any]()
    next_day = Annotated[date, AfterValidator(lambda day: day + timedelta(days=1))]
    words = Annotated[list[str], BeforeValidator(lambda text: text.split())]

    run_job(session, queue, task_for(next_day, queue, received.append).job("2030-05-16"))
    run_job(session, queue, task_for(tuple[words, date], queue, received.append).job(["a b", "2030-05-17"]))
    run_job(session, queue, task_for(Event, queue, received.append).job({"day": DAY}))

    assert received[:2] == [DAY, (["a", "b"], DAY)]
    assert received[2].day == DAY


@pytest.mark.parametrize(
    ("annotation", "value", "message"),
    [
        (list[int], ["5"], "valid integer"),
        (bool, 1, "valid boolean"),
        (Color, PRIVATE, "'red'"),
        (list[str], [ID], "valid string"),
        (dict[str, int], {1: 1}, "valid string"),
        (Line, {"product": PRIVATE}, "value.product: .*UUID"),
        (Line, {"product": UPPER, "note": ID}, "value.note"),
        (Line, {"product": UPPER, PRIVATE: 1}, "Unexpected|Extra"),
        (Reference, {"id": UPPER, "data": 1, PRIVATE: 1}, "Extra"),
        (Reference, {"id": UPPER, "data": {1: PRIVATE}}, "would not arrive unchanged"),
        (Reference, {"id": UPPER, "data": {PRIVATE}}, "UUID"),
    ],
    ids=lambda _: "case",
)
def test_other_values_are_still_rejected(annotation: Any, value: Any, message: str) -> None:
    with pytest.raises(brooq.PayloadError, match=message) as caught:
        task_for(annotation, brooq.Queue()).job(value)

    assert PRIVATE not in "".join(traceback.format_exception(caught.value))
