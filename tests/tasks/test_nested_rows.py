"""A row of SQLModel inside an argument arrives unchanged or is rejected. Plain payloads and results store its JSON."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from typing import Any, Generic, TypeVar
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel
from sqlalchemy import Engine, MetaData
from sqlalchemy.orm import Session
from sqlmodel import Field, SQLModel

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import run_job
from tests.support.logs import logged_events
from tests.support.task_values import ID, task_for

T = TypeVar("T")


class Base(SQLModel):
    metadata = MetaData()


class LoanData(Base):
    id: UUID = Field(primary_key=True)
    amount: Decimal


class Loan(LoanData, table=True):
    pass


class Term(Base, table=True):
    length: timedelta = Field(primary_key=True)


class Branch(Base, table=True):
    name: str = Field(primary_key=True)


class Member(Base, table=True):
    id: int = Field(primary_key=True)
    nickname: str | None


class Reminder(BaseModel, Generic[T]):
    row: T
    note: Any = None


class Numbered(BaseModel, Generic[T]):
    id: UUID = Field(default_factory=uuid4)
    reminder: Reminder[T]


@dataclass
class Statement:
    loans: list[Loan]


LOAN = Loan(id=ID, amount=Decimal("9.50"))
LOAN_JSON = {"id": str(ID), "amount": "9.50"}
REMINDER = Reminder[Loan](row=LOAN)
BRANCH = Branch(name="north")
ERROR = "argument 'value' has an ORM instance: pass its primary key"
CHANGING: dict[str, tuple[Any, Any]] = {
    "dataclass": (Statement, Statement([LOAN])),
    "in containers": (dict[str, list[Reminder[Loan]]], {"a": [REMINDER]}),
    "in a JSON form": (tuple[Reminder[Loan], ...], [REMINDER]),
    "beside a generated ID": (Numbered[Loan], {"reminder": REMINDER}),
    "timedelta": (Reminder[Term], Reminder[Term](row=Term(length=timedelta(days=1)))),
}


def deliver(engine: Engine, session: Session, annotation: Any, value: Any) -> Any:
    """Return what a task receives if *value* is passed for a parameter with *annotation*."""
    queue, received = brooq.Queue(engine), list[Any]()
    run_job(session, queue, task_for(annotation, queue, received.append).job(value))
    return received.pop()


def test_row_that_would_change_is_rejected() -> None:
    with pytest.raises(brooq.PayloadError, match=ERROR):
        task_for(Reminder[Loan], brooq.Queue()).job(REMINDER)


@pytest.mark.extended
@pytest.mark.parametrize(("annotation", "value"), CHANGING.values(), ids=CHANGING)
def test_row_is_found_anywhere_in_the_argument(annotation: Any, value: Any) -> None:
    with pytest.raises(brooq.PayloadError, match=ERROR):
        task_for(annotation, brooq.Queue()).job(value)


@pytest.mark.extended
def test_expired_row_is_rejected_until_it_is_loaded(engine: Engine, session: Session) -> None:
    Base.metadata.create_all(engine)
    session.add(branch := Branch(name="south"))
    session.commit()
    reminder = Reminder[Branch](row=branch)

    with pytest.raises(brooq.PayloadError, match=ERROR):
        deliver(engine, session, Reminder[Branch], reminder)
    session.refresh(branch)
    assert deliver(engine, session, Reminder[Branch], reminder).row.name == "south"

    session.refresh(branch)
    snapshot = branch.model_copy()  # shares the ORM's state, but keeps its values
    session.expire(branch, ["name"])
    with pytest.raises(brooq.PayloadError, match=ERROR):
        deliver(engine, session, Reminder[Branch], reminder)
    assert deliver(engine, session, Reminder[Branch], Reminder[Branch](row=snapshot)).row.name == "south"


@pytest.mark.extended
def test_flushed_row_with_a_field_that_was_never_set_arrives(engine: Engine, session: Session) -> None:
    Base.metadata.create_all(engine)
    session.add(member := Member())  # type: ignore[call-arg]
    session.flush()

    assert deliver(engine, session, Reminder[Member], Reminder[Member](row=member)).row.model_dump() == {"id": 1}


@pytest.mark.extended
def test_search_for_rows_does_not_call_getattr(engine: Engine, session: Session) -> None:
    class AttributeDict(dict[str, int]):
        def __getattr__(self, name: str) -> int:
            return self[name]

    assert deliver(engine, session, Reminder[int], Reminder[int](row=1, note=AttributeDict(a=1))).note == {"a": 1}


def test_row_with_only_json_values_arrives(engine: Engine, session: Session) -> None:
    """The allowed changes in the rest of the argument do not count against the row."""
    numbered = deliver(engine, session, Numbered[Branch], {"reminder": Reminder[Branch](row=BRANCH, note=ID)})

    assert (numbered.reminder.row.name, numbered.reminder.note) == ("north", str(ID))


@pytest.mark.extended
def test_row_under_any_arrives_as_json(engine: Engine, session: Session) -> None:
    assert deliver(engine, session, Any, REMINDER)["row"] == LOAN_JSON
    assert deliver(engine, session, Reminder[Branch], Reminder[Branch](row=BRANCH, note=LOAN)).note == LOAN_JSON


@pytest.mark.extended
def test_copy_without_a_table_arrives(engine: Engine, session: Session) -> None:
    reminder = Reminder[LoanData](row=LoanData.model_validate(LOAN))

    assert deliver(engine, session, Reminder[LoanData], reminder) == reminder


@pytest.mark.extended
def test_row_passed_as_dict_is_not_checked(engine: Engine, session: Session) -> None:
    assert deliver(engine, session, Reminder[Loan], {"row": LOAN.model_dump()}).row.id == str(ID)


@pytest.mark.extended
def test_plain_payload_is_stored_and_runs(engine: Engine, session: Session) -> None:
    queue = brooq.Queue(engine)
    job = brooq.Job(task_for(Reminder[Loan], queue).topic, {"value": REMINDER})

    assert job.payload == {"value": {"row": LOAN_JSON}}
    assert run_job(session, queue, job).outcome == "done"


@pytest.mark.extended
def test_results_are_stored_and_steps_warn(engine: Engine, session: Session, caplog: pytest.LogCaptureFixture) -> None:
    queue = brooq.Queue(engine)

    def load() -> Reminder[Loan]:
        return REMINDER

    @queue.task
    def remind() -> list[Reminder[Loan]]:
        return [REMINDER, brooq.current_claim().step("load", load)]

    assert run_job(session, queue, job := remind.job()).error is None
    assert job.result == [{"row": LOAN_JSON, "note": None}] * 2
    assert logged_events(caplog, "StepResultChanged")
