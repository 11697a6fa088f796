"""Model instances as payloads: every entry point converts them to JSON."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, PayloadError
from sqlalchemy_brooq.payload import encode_payload
from tests.support.entry_points import SESSION_ENTRY_POINTS, EntryPoint
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.recording import committed_jobs
from tests.support.waiting import eventually, job_row

ID = UUID("0198c0de-0000-7000-8000-000000000001")


class Color(Enum):
    RED = "red"


@dataclass
class Line:
    sku: str
    price: Decimal


@dataclass
class Order:
    id: UUID
    lines: list[Line]
    at: datetime | None = None
    total: int = field(init=False, default=0)


class Parcel(msgspec.Struct):
    order: UUID
    sent: datetime | None = None


class Invoice(pydantic.BaseModel):
    number: int = pydantic.Field(alias="invoice-number")
    color: Color = Color.RED


class Address(TypedDict):
    street: str


ORDER = Order(ID, [Line("a", Decimal("1.50"))], datetime(2026, 1, 2, tzinfo=UTC))
ADDRESS: Address = {"street": "Rue de la Paix"}
MODELS: dict[str, tuple[Any, Any]] = {
    "dataclass": (
        ORDER,
        {"id": str(ID), "lines": [{"sku": "a", "price": "1.50"}], "at": "2026-01-02T00:00:00Z"},
    ),
    "struct": (Parcel(ID), {"order": str(ID), "sent": None}),
    "pydantic": (Invoice.model_validate({"invoice-number": 5}), {"invoice-number": 5, "color": "red"}),
    "typed dict": (ADDRESS, {"street": "Rue de la Paix"}),
    "nested": ({"parcels": (Parcel(ID),), "more": 5}, {"parcels": [{"order": str(ID), "sent": None}], "more": 5}),
}
each_model = pytest.mark.parametrize(("payload", "stored"), MODELS.values(), ids=MODELS)


@each_model
@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_session_entry_points_accept_models(engine: Engine, entry_point: EntryPoint, payload: Any, stored: Any) -> None:
    with Session(engine) as session, session.begin():
        entry_point(session, Job("t", payload))

    assert [job.payload for job in committed_jobs(engine)] == [stored]


@each_model
def test_async_and_queue_entry_points_accept_models(
    engine: Engine, database_url: URL, make_queue: MakeQueue, payload: Any, stored: Any
) -> None:
    async def main() -> None:
        async_engine = create_async_engine(database_url)
        async with AsyncSession(async_engine) as session, session.begin():
            await brooq.aenqueue(session, Job("t", payload))
            await brooq.aenqueue_many(session, [Job("t", payload)])
        await make_queue(async_engine).aenqueue(Job("t", payload))
        await async_engine.dispose()

    asyncio.run(main())
    make_queue(engine).enqueue(Job("t", payload))

    assert [job.payload for job in committed_jobs(engine)] == [stored] * 4


@pytest.mark.slow
@each_model
def test_assignment_and_chain_accept_models(engine: Engine, make_queue: MakeQueue, payload: Any, stored: Any) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    with Session(engine) as session, session.begin():
        job = session.get_one(Job, job_id)
        job.payload = payload
        assert job.payload == stored
    queue = make_queue(engine)
    queue.register("t", lambda claim: claim.chain(Job("next", payload)))
    queue.register("next", lambda claim: None)
    queue.start()

    eventually(all_settled(engine))
    assert [job.payload for job in committed_jobs(engine)] == [stored] * 2


def test_job_copies_model() -> None:
    order = Order(ID, [])
    job = Job("t", order)

    order.lines.append(Line("a", Decimal(1)))

    assert job.payload["lines"] == []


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


def test_model_class_is_not_a_payload() -> None:
    with pytest.raises(PayloadError, match="not JSON"):
        encode_payload(Job("t", {"class": Order}).payload)


def test_unknown_field_type_is_left_to_engine_serializer() -> None:
    payload = Job("t", Holder(range(5))).payload

    assert encode_payload(payload, lambda value: str(value["value"].stop)) == "5"


def test_handler_can_return_model(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    queue = make_queue(engine)
    queue.register("t", lambda claim: [Parcel(ID)], brooq.HandlerOptions(keep_result=True))
    queue.start()

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["result"] == [{"order": str(ID), "sent": None}]
