"""Which columns of a stored job ORM code can change."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine, inspect, text
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import flag_modified

from sqlalchemy_brooq import InvalidJob, Job, PayloadError, ProtectedColumn
from tests.support.producer_app import LoggedJob, Order
from tests.support.recording import capture_statements
from tests.support.waiting import job_row

pytestmark = pytest.mark.usefixtures("shop")


PROTECTED_VALUES = {
    "state": "done",
    "attempts": 1,
    "requeues": 1,
    "claimed_at": None,
    "locked_by": "me",
    "locked_until": None,
    "last_error": "none",
    "result": {},
}


@pytest.mark.parametrize(
    "column",
    [
        "state",
        pytest.param("attempts", marks=pytest.mark.extended),
        pytest.param("requeues", marks=pytest.mark.extended),
        pytest.param("claimed_at", marks=pytest.mark.extended),
        pytest.param("locked_by", marks=pytest.mark.extended),
        pytest.param("locked_until", marks=pytest.mark.extended),
        pytest.param("last_error", marks=pytest.mark.extended),
        pytest.param("result", marks=pytest.mark.extended),
    ],
)
def test_protected_columns_are_read_only(session: Session, column: str) -> None:
    job = Job("t")
    session.add(job)
    session.commit()

    for stage in ("persistent", "detached"):
        assert getattr(inspect(job), stage)
        with pytest.raises(ProtectedColumn, match=rf"job\.{column} is read-only .* cancel.* replay"):
            setattr(job, column, PROTECTED_VALUES[column])
        with pytest.raises(ProtectedColumn, match=column):
            delattr(job, column)
        session.close()


@pytest.mark.parametrize("cls", [Job, pytest.param(LoggedJob, marks=pytest.mark.extended)])
def test_merging_stale_copy_keeps_state(shop: Engine, session: Session, cls: type[Job]) -> None:
    job = cls("t")
    session.add(job)
    session.commit()
    session.refresh(job)
    session.expunge(job)
    with shop.begin() as connection:
        connection.execute(
            text("UPDATE job SET state = 'done', attempts = 1, updated_at = now(), available_at = now()")
        )

    job.priority = 2
    merged = session.merge(job)
    session.commit()

    assert (merged.state, merged.attempts, merged.priority) == ("done", 1, 2)
    found = job_row(shop, job.id)
    assert (found["state"], found["attempts"], found["priority"]) == ("done", 1, 2)
    assert found["updated_at"] > job.updated_at
    assert found["available_at"] > job.available_at


@pytest.mark.parametrize(
    ("column", "value", "cls"),
    [
        ("priority", 3, Job),
        pytest.param("topic", "UPPER", LoggedJob, marks=pytest.mark.extended),
        pytest.param("payload", float("nan"), Job, marks=pytest.mark.extended),
        pytest.param("idempotency_key", "\x00", Job, marks=pytest.mark.extended),
        pytest.param("available_at", None, LoggedJob, marks=pytest.mark.extended),
    ],
)
def test_assignment_is_validated(session: Session, column: str, value: Any, cls: type[Job]) -> None:
    job = cls("t")
    session.add(job)
    session.commit()

    with pytest.raises(InvalidJob, match=f"^(the )?{column} "):
        setattr(job, column, value)

    job.priority = 1
    job.payload = {"n": 1}
    job.available_at = text("now() + interval '1 h'")  # type: ignore[assignment]
    session.commit()
    assert job.updated_at > job.created_at
    assert job.available_at > job.updated_at


def in_place(value: Any) -> Callable[[Job], None]:
    def change(job: Job) -> None:
        job.payload["late"] = value
        flag_modified(job, "payload")

    return change


@pytest.mark.parametrize(
    ("change", "message", "same_session"),
    [
        (lambda job: setattr(job, "payload", {"set": {1}}), "the payload is not JSON", True),
        pytest.param(
            lambda job: setattr(job, "meta", {"what": object()}),
            "the meta is not JSON",
            False,
            marks=pytest.mark.extended,
        ),
        pytest.param(in_place("\x00"), "the payload contains a NUL", False, marks=pytest.mark.extended),
    ],
)
def test_invalid_change_is_rejected_before_sql(
    shop: Engine, session: Session, change: Callable[[Job], None], message: str, same_session: bool
) -> None:
    job = Job("t", {"n": 1})
    session.add(job)
    session.commit()
    with session if same_session else Session(shop) as later:
        job = later.get_one(Job, job.id)
        later.add(Order())
        job.priority = 2
        change(job)

        with capture_statements(shop) as statements, pytest.raises(PayloadError, match=message):
            later.flush()

        assert statements == []
        with pytest.raises(PayloadError, match=message):
            later.commit()
        later.expire(job, ["payload", "meta"])
        later.execute(text("SELECT 1"))
        later.commit()
        assert (job.priority, job.payload, job.meta) == (2, {"n": 1}, None)


def test_repr_sends_no_sql_and_hides_payload(shop: Engine, session: Session) -> None:
    job = LoggedJob("email.send", "secret")
    job_id = job.id
    assert repr(job) == f"<LoggedJob email.send {job_id} pending>"
    session.add(job)
    session.commit()

    with capture_statements(shop) as statements:
        assert repr(job) == f"<LoggedJob email.send {job_id} ?>"
    assert statements == []
    session.execute(text("UPDATE job SET state = 'done'"))
    session.refresh(job)
    assert repr(job) == f"<LoggedJob email.send {job_id} done>"
