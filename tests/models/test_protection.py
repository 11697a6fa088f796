"""Which columns of a stored job ORM code can change."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Column, Engine, ForeignKey, MetaData, Table, create_engine, inspect, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import flag_modified

from sqlalchemy_brooq import InvalidJob, Job, PayloadError, ProtectedColumn
from tests.support.producer_app import LoggedJob, Order, keyed_job
from tests.support.recording import capture_statements, committed_jobs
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


@pytest.mark.parametrize("column", PROTECTED_VALUES)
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


@pytest.mark.parametrize("cls", [Job, LoggedJob])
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


@pytest.mark.parametrize("column", ["available_at", "updated_at"])
def test_merge_copies_assigned_timestamp(session: Session, column: str) -> None:
    session.add(job := Job("t"))
    session.commit()
    session.refresh(job)
    session.expunge(job)
    setattr(job, column, timestamp := datetime(2030, 5, 17, tzinfo=UTC))

    merged = session.merge(job)
    session.commit()

    assert getattr(merged, column) == timestamp


def test_updated_at_can_be_assigned(session: Session) -> None:
    session.add(job := Job("t"))
    session.commit()
    job.updated_at = timestamp = datetime(2020, 5, 17, tzinfo=UTC)
    session.commit()

    assert job.updated_at == timestamp


def test_new_job_can_be_merged(shop: Engine, session: Session) -> None:
    merged = session.merge(keyed_job(payload=5))
    again = session.merge(keyed_job(payload=6))
    session.flush()
    late = session.merge(Job("t", 7, delay="1h"))
    session.commit()

    assert merged.created
    assert again.created is False
    assert [row.payload for row in committed_jobs(shop)] == [5, 7]
    assert late.available_at - late.updated_at == timedelta(hours=1)
    moved = Job("t", 8, delay="2h")
    moved.id = late.id
    session.merge(moved)
    session.commit()
    assert timedelta(hours=2) <= late.available_at - late.updated_at < timedelta(hours=3)


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("topic", "UPPER"),
        ("payload", "\x00"),
        ("payload", float("nan")),
        ("priority", 3),
        ("priority", None),
        ("idempotency_key", "\x00"),
        ("available_at", "tomorrow"),
        ("available_at", None),
    ],
)
@pytest.mark.parametrize("cls", [Job, LoggedJob])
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


@pytest.mark.parametrize("same_session", [True, False])
@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda job: setattr(job, "payload", {"set": {1}}), "the payload is not JSON"),
        (lambda job: setattr(job, "meta", {"what": object()}), "the meta is not JSON"),
        (in_place({1}), "the payload is not JSON"),
        (in_place("\x00"), "the payload contains a NUL"),
        (in_place(float("nan")), "the payload is not JSON"),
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


def test_changed_payload_uses_engine_serializer(database_url: URL, shop: Engine) -> None:
    engine = create_engine(database_url, json_serializer=lambda value: json.dumps(value, default=sorted))
    with Session(engine) as session:
        job = Job("t")
        session.add(job)
        session.commit()
        job.payload = {"set": {1}}
        session.commit()

    assert [row.payload for row in committed_jobs(shop)] == [{"set": [1]}]
    engine.dispose()


def test_delete_and_foreign_key_errors_work_as_usual(shop: Engine, session: Session) -> None:
    job = Job("t")
    session.add(job)
    session.commit()

    session.delete(job)
    session.commit()
    assert committed_jobs(shop) == []
    session.add(Order(id=1, job_id=UUID(int=1)))
    with pytest.raises(IntegrityError):
        session.flush()


class JoinedJob(Job):
    __table__ = Table("joined_job", MetaData(), Column("id", ForeignKey(Job.id), primary_key=True))


def test_subclass_with_own_table_is_rejected(session: Session) -> None:
    session.add(JoinedJob("t"))

    with pytest.raises(InvalidJob, match=r"JoinedJob .* joined_job\.id"):
        session.commit()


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
