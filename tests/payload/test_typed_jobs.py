"""Model instances as the payloads of jobs: they are converted to JSON, and pydantic is imported only for them."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pydantic.dataclasses
import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.orm import Session

from sqlalchemy_brooq import Job, PayloadError
from sqlalchemy_brooq.payload import encode_payload
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.recording import committed_jobs
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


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


ORDER = Order(ID, [Line("a", Decimal("1.50"))], datetime(2026, 1, 2, tzinfo=UTC))
MODELS: dict[str, tuple[Any, Any]] = {
    "dataclass": (
        ORDER,
        {"id": str(ID), "lines": [{"sku": "a", "price": "1.50"}], "at": "2026-01-02T00:00:00Z"},
    ),
    "struct": (Parcel(ID), {"order": str(ID), "sent": None}),
    "pydantic": (Invoice.model_validate({"invoice-number": 5}), {"invoice-number": 5, "color": "red"}),
    "nested": ({"parcels": (Parcel(ID),), "more": 5}, {"parcels": [{"order": str(ID), "sent": None}], "more": 5}),
}


@pytest.mark.parametrize(("payload", "stored"), MODELS.values(), ids=MODELS)
def test_session_entry_points_accept_models(engine: Engine, payload: Any, stored: Any) -> None:
    with Session(engine) as session, session.begin():
        session.add(Job("t", payload))

    assert [job.payload for job in committed_jobs(engine)] == [stored]


def test_assignment_and_chain_accept_models(engine: Engine, make_queue: MakeQueue) -> None:
    payload, stored = MODELS["dataclass"]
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


def test_model_class_is_not_a_payload() -> None:
    with pytest.raises(PayloadError, match="not JSON"):
        encode_payload(Job("t", {"class": Order}).payload)


def test_pydantic_is_imported_lazily(database_url: URL) -> None:
    code = """
import sys
from dataclasses import make_dataclass
import sqlalchemy_brooq as brooq
from sqlalchemy import create_engine

queue = brooq.Queue(create_engine(sys.argv[1]))
queue.register("t", lambda claim: None)
queue.enqueue(brooq.Job("t", {"number": 5}))
assert not {"pydantic", "pydantic_core"} & sys.modules.keys()

assert brooq.Job("t", make_dataclass("Order", ["number"])(5)).payload == {"number": 5}
assert "msgspec" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code, database_url.render_as_string(hide_password=False)], check=True)
