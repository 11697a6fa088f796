"""Rare uses of jobs in a session: relationships, subclasses, flush listeners and the state of the session."""

from __future__ import annotations

import gc
import json
import time
import weakref
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import URL, Column, Engine, ForeignKey, MetaData, Table, create_engine, inspect, select
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, PayloadError
from tests.support.producer_app import Entry, LoggedJob, Order, Parcel, commit_keyed_job, keyed_job, listen_once
from tests.support.recording import capture_statements, committed_jobs

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("shop")]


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


class JoinedJob(Job):
    __table__ = Table("joined_job", MetaData(), Column("id", ForeignKey(Job.id), primary_key=True))


def test_subclass_with_own_table_is_rejected(session: Session) -> None:
    session.add(JoinedJob("t"))

    with pytest.raises(InvalidJob, match=r"JoinedJob .* joined_job\.id"):
        session.commit()


def test_payload_attribute_of_other_models_is_ignored(session: Session) -> None:
    order = Order(payload=b"\x00")
    session.add_all([order, Job("t")])
    session.flush()

    order.payload = b"\xff"
    session.commit()

    assert order.payload == b"\xff"


@pytest.mark.parametrize("release", [Session.flush, Session.close])
def test_unreferenced_jobs_are_garbage_collected(session: Session, release: Callable[[Session], None]) -> None:
    job = keyed_job()
    reference = weakref.ref(job)
    session.add(job)
    release(session)

    del job
    gc.collect()

    assert reference() is None


def test_existing_row_is_loaded_without_expire_on_commit(shop: Engine) -> None:
    commit_keyed_job(shop)
    found = [keyed_job(payload="new"), keyed_job("L")]
    commit_keyed_job(shop, "L")

    with Session(shop, expire_on_commit=False) as session, capture_statements(shop) as statements:
        session.add_all(found)
        session.flush()
        assert len(statements) == 2
        session.commit()

    assert [(job.payload, job.state, job.attempts) for job in found] == [("existing", "pending", 0)] * 2
    (row, _) = committed_jobs(shop)
    assert (found[0].created_at, found[0].available_at) == (row.created_at, row.available_at)


def test_first_object_with_same_id_wins(shop: Engine, session: Session) -> None:
    first, second = keyed_job(payload=1), keyed_job(payload=2)
    brooq.enqueue_many(session, [first, second])
    session.rollback()
    assert first.id == second.id  # the duplicate received the existing id

    session.add_all([first, second])
    session.commit()

    assert (first.created, second.created) == (True, False)
    assert [row.payload for row in committed_jobs(shop)] == [1]


def test_replacing_many_duplicates_is_not_quadratic(session: Session) -> None:
    brooq.enqueue_many(session, (keyed_job(str(n)) for n in range(2_000)))
    loaded = {job.idempotency_key: job for job in session.scalars(select(Job))}
    orders = [Order(job=keyed_job(str(n))) for n in range(2_000)]
    session.add_all(orders)

    start = time.process_time()
    session.flush()

    assert time.process_time() - start < 10  # normally below 1 s; a quadratic algorithm takes 30 s
    assert [order.job for order in orders] == [loaded[str(n)] for n in range(2_000)]


@pytest.mark.parametrize("exists", [False, True])
def test_relationships_of_job_subclass_are_flushed(shop: Engine, session: Session, exists: bool) -> None:
    existing = commit_keyed_job(shop) if exists else None
    job = LoggedJob("t", idempotency_key="K")
    job.entries.append(Entry())
    session.add(job)

    session.flush()
    assert session.scalars(select(Entry.job_id)).all() == [existing or job.id]
    session.rollback()

    session.add(job)
    session.commit()
    assert session.scalars(select(Entry.job_id)).all() == [existing or job.id]


@pytest.mark.parametrize(("exists", "loaded"), [(False, False), (True, False), (True, True)])
def test_delete_orphan_children_move_to_existing_job(
    shop: Engine, session: Session, exists: bool, loaded: bool
) -> None:
    existing = commit_keyed_job(shop) if exists else None
    holder = session.get(LoggedJob, existing) if exists and loaded else None
    first, second = (LoggedJob("t", idempotency_key="K") for _ in range(2))
    first.parcels.append(Parcel(id=1))
    session.add_all([first, Parcel(id=2, job=second)])

    session.commit()

    parcels = session.scalars(select(Parcel).order_by(Parcel.id)).all()
    assert [parcel.id for parcel in parcels] == [1, 2]
    assert {parcel.job for parcel in parcels} == {holder or first}
    assert [row.id for row in committed_jobs(shop)] == [existing or first.id]


@pytest.mark.filterwarnings("ignore:Object of type <Parcel> not in session")
@pytest.mark.parametrize("key", [None, "K"])
def test_inserting_job_does_not_add_related_objects_to_session(session: Session, key: str | None) -> None:
    job = LoggedJob("t", idempotency_key=key)
    job.parcels += [Parcel(id=1), expunged := Parcel(id=2)]
    session.add(job)
    session.expunge(expunged)
    Parcel(id=3, job=job)  # a backref does not cascade

    session.commit()

    assert session.scalars(select(Parcel.id)).all() == [1]


@pytest.mark.filterwarnings("error")
def test_collections_are_usable_after_rollback(session: Session) -> None:
    job = LoggedJob("t")
    job.parcels.append(Parcel())
    job.receipt = Entry()
    session.add(job)
    session.flush()
    session.rollback()

    job.parcels.append(Parcel())
    session.add(job)
    session.commit()

    assert len(session.scalars(select(Parcel).where(Parcel.job_id == job.id)).all()) == 2
    assert session.scalars(select(Entry.job_id)).all() == [job.id]


def test_sessions_can_share_info(shop: Engine, session: Session) -> None:
    session.add(keyed_job())
    session.commit()

    for other in (Session(shop, info=session.info), sessionmaker(shop, info=session.info)()):
        with other, other.begin():
            other.add(job := keyed_job())
        assert job.created is False


def test_clearing_info_loses_no_job(shop: Engine, session: Session) -> None:
    commit_keyed_job(shop)
    session.add(job := keyed_job())
    session.info.clear()
    session.commit()

    assert job.created is False


@pytest.mark.parametrize(("entry_point", "has_earlier_job"), [(Session.add, False), (brooq.enqueue, True)])
def test_invalid_job_raises_inside_listener(
    shop: Engine, session: Session, entry_point: Any, has_earlier_job: bool
) -> None:
    invalid = Job("t", {})
    invalid.payload["late"] = "\x00"

    def listener() -> None:
        with pytest.raises(PayloadError):
            entry_point(session, invalid)
        if entry_point is Session.add:
            session.expunge(invalid)

    listen_once(session, "before_flush", listener)
    session.add_all([Order(), *([Job("first")] if has_earlier_job else [])])
    session.commit()

    assert [row.topic for row in committed_jobs(shop)] == (["first"] if has_earlier_job else [])


def test_listener_can_add_already_inserted_job(shop: Engine, session: Session) -> None:
    job = Job("t")
    brooq.enqueue_many(session, [job])
    listen_once(session, "before_flush", lambda: session.add(job))
    session.add(Order())
    session.commit()

    assert job.created is False
    assert [row.id for row in committed_jobs(shop)] == [job.id]


def test_cancel_in_listener_does_not_flush_pending_job(shop: Engine, session: Session) -> None:
    existing = commit_keyed_job(shop)
    job = Job("t", {})

    def listener() -> None:
        brooq.cancel(session, existing)
        job.payload["late"] = 1

    listen_once(session, "before_flush", listener)
    session.add(job)
    session.commit()

    assert [(row.state, row.payload) for row in committed_jobs(shop)] == [
        ("canceled", "existing"),
        ("pending", {"late": 1}),
    ]


def test_unkeyed_jobs_from_listener_use_one_statement(shop: Engine, session: Session) -> None:
    jobs = [Job("t") for _ in range(100)]
    listen_once(session, "before_flush", lambda: session.add_all(jobs))
    session.add(Order())

    with capture_statements(shop) as statements:
        session.flush()

    assert len([sql for sql in statements if "INSERT INTO job" in sql]) == 1
    session.rollback()
    assert all(inspect(job).transient and job.created is None for job in jobs)
    assert all("state" not in job.__dict__ for job in jobs)


def test_reference_to_duplicate_from_listener_is_replaced_in_flush_of_only_jobs(shop: Engine, session: Session) -> None:
    order = Order()
    session.add(order)
    session.flush()
    first = keyed_job()
    session.add(first)
    listen_once(session, "before_flush", lambda: setattr(order, "job", keyed_job()))

    session.flush()

    assert order.job is first
    session.commit()
    assert [row.id for row in committed_jobs(shop)] == [order.job_id]


def test_retry_in_autocommit_mode_finds_existing_row(database_url: Any) -> None:
    engine = create_engine(database_url, isolation_level="AUTOCOMMIT")
    with Session(engine) as session:
        job = Job("t")
        session.add(job)
        session.flush()
        session.rollback()  # has no effect
        session.add(job)
        session.commit()
        assert job.created is False

    assert len(committed_jobs(engine)) == 1
    engine.dispose()


def test_discarded_job_can_be_collected(engine: Engine) -> None:
    with Session(engine) as session:
        brooq.enqueue(session, job := Job(uuid4().hex))  # each topic is warned about only once

    del job
    gc.collect()  # pytest fails the test if a finalizer raises
