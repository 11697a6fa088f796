"""An argument must not lose the fields of its subclass. Plain payloads, results and stored jobs may."""

from __future__ import annotations

import traceback
from dataclasses import dataclass
from typing import Any, Generic, TypeVar
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import BaseModel, Field, SecretStr, SerializeAsAny
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import run_job
from tests.support.logs import logged_events
from tests.support.task_values import PRIVATE, task_for

T = TypeVar("T")


class Event(BaseModel):
    kind: str


class Opened(Event):
    kind: str = "opened"
    _cache: str = "not a field"


class Paid(Event):
    kind: str = "paid"
    card: str = PRIVATE


class Tokenized(Event):
    card: SecretStr


class Envelope(BaseModel):
    event: Event


class Numbered(Envelope):
    id: UUID = Field(default_factory=uuid4)


class Aliased(Envelope):
    dry_run: bool = Field(serialization_alias="dryRun")


class AnyEnvelope(BaseModel):
    event: SerializeAsAny[Event]


class Page(BaseModel, Generic[T]):
    items: list[T]


class IntPage(Page[int]):
    pass


@dataclass
class EventData:
    kind: str


@dataclass
class PaidData(EventData):
    card: str


class EventStruct(msgspec.Struct):
    kind: str


class PaidStruct(EventStruct):
    card: str


PAID = Paid(kind="paid", card=PRIVATE)
PAID_JSON = {"kind": "paid", "card": PRIVATE}
LOSING: dict[str, tuple[Any, Any, str]] = {
    "model": (Event, PAID, "card"),
    "BaseModel": (BaseModel, PAID, "card"),
    "unset fields": (Event, Paid(), "card"),
    "secret": (Event, Tokenized(kind="paid", card=SecretStr(PRIVATE)), "card"),
    "dataclass": (EventData, PaidData("paid", PRIVATE), "card"),
    "Struct": (EventStruct, PaidStruct("paid", PRIVATE), "card"),
    "in containers": (dict[str, list[Event]], {PRIVATE: [PAID]}, "[…][0].card"),
    "in a model": (Envelope, Envelope(event=PAID), "event.card"),
    "beside a generated ID": (Numbered, {"event": PAID}, "event.card"),
    "in a JSON form": (tuple[Numbered, ...], [{"event": PAID}], "[0].event.card"),
}


@pytest.mark.parametrize(("annotation", "value", "path"), LOSING.values(), ids=LOSING)
def test_argument_that_would_lose_a_field_is_rejected(annotation: Any, value: Any, path: str) -> None:
    with pytest.raises(brooq.PayloadError, match="annotate that class or a union") as caught:
        task_for(annotation, brooq.Queue()).job(value)

    assert f"at {path}: it would be dropped" in str(caught.value)
    assert PRIVATE not in "".join(traceback.format_exception(caught.value))


def test_argument_that_keeps_its_fields_arrives(engine: Engine, session: Session) -> None:
    queue, received = brooq.Queue(engine), list[Any]()
    for annotation, value, expected in [
        (Event, Opened(), Event(kind="opened")),
        (Page[int], IntPage(items=[1]), Page[int](items=[1])),
        (Paid | Event, PAID, PAID),
        (Event | Paid, PAID, PAID),
    ]:
        run_job(session, queue, task_for(annotation, queue, received.append).job(value))

        assert received.pop() == expected


def test_plain_payload_is_stored_like_model_dump() -> None:
    assert brooq.Job("t", Envelope(event=PAID)).payload == {"event": {"kind": "paid"}}
    assert brooq.Job("t", AnyEnvelope(event=PAID)).payload == {"event": PAID_JSON}


@pytest.mark.extended
def test_stored_job_may_have_more_fields(engine: Engine, session: Session) -> None:
    queue, received = brooq.Queue(engine), list[Any]()
    task = task_for(Event, queue, received.append)

    run_job(session, queue, brooq.Job(task.topic, {"value": PAID_JSON}))

    assert received == [Event(kind="paid")]


@pytest.mark.extended
def test_results_are_stored_like_model_dump(engine: Engine, session: Session, caplog: pytest.LogCaptureFixture) -> None:
    queue = brooq.Queue(engine)

    def wrap() -> Aliased:  # because of its alias, a step stores it like an argument
        return Aliased(event=PAID, dry_run=True)

    @queue.task
    def pay() -> tuple[Event, Envelope, Envelope]:
        return PAID, Envelope(event=PAID), brooq.current_claim().step("wrap", wrap)

    assert run_job(session, queue, job := pay.job()).error is None
    assert job.result == [PAID_JSON, {"event": {"kind": "paid"}}, {"event": {"kind": "paid"}, "dryRun": True}]
    assert not logged_events(caplog, "StepResultChanged")
