"""``session.add(Job(...))``: the resulting rows, objects and relationships."""

from __future__ import annotations

import gc
import time
import weakref
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import URL, Engine, create_engine, event, inspect, select, text
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, PayloadError, metadata
from tests.support.producer_app import Batch, Entry, LoggedJob, Order, Parcel, commit_keyed_job, keyed_job
from tests.support.recording import capture_statements, committed_jobs

pytestmark = pytest.mark.usefixtures("shop")


def test_flush_loads_timestamps(shop: Engine, session: Session) -> None:
    added = [Job("t"), Job("t", idempotency_key="K"), Job("t", delay="1h")]
    session.add_all(added)
    session.flush()

    with capture_statements(shop) as statements:
        known = [(job.created_at, job.updated_at, job.available_at) for job in added]

    assert statements == []
    assert known == [
        tuple(row) for row in session.execute(text("SELECT created_at, updated_at, available_at FROM job ORDER BY id"))
    ]


def test_thousand_mixed_jobs_use_one_statement(shop: Engine, session: Session) -> None:
    factories: list[Callable[[int], Job]] = [
        lambda n: Job("t", n),
        lambda n: Job("t", n, idempotency_key=f"k{n}"),
        lambda n: Job("t", n, delay="1m"),
        lambda n: Job("t", n, available_at=datetime(2030, 1, 1, tzinfo=UTC)),
    ]
    added = [factories[n % 4](n) for n in range(1_000)]

    with capture_statements(shop) as statements:
        session.add_all(added)
        session.flush()

    assert len(statements) == 1
    assert all(inspect(job).persistent and job.created for job in added)
    session.commit()
    assert [row.payload for row in committed_jobs(shop)] == list(range(1_000))


def test_inserts_trigger_cursor_events(shop: Engine, session: Session) -> None:
    session.add_all([Job("t") for _ in range(200)])

    with capture_statements(shop) as statements:
        session.commit()

    assert any("INSERT INTO job" in sql for sql in statements)


def test_flush_loads_all_columns(shop: Engine, session: Session) -> None:
    job = Job("t")
    session.add(job)

    with capture_statements(shop) as statements:
        session.flush()
        assert (job.state, job.attempts, job.locked_by, job.result) == ("pending", 0, None, None)
        assert job.available_at == job.created_at == job.updated_at
        values = {column.name: getattr(job, column.name) for column in metadata.tables["job"].c}

    assert len(statements) == 1
    session.commit()
    assert values == committed_jobs(shop)[0]._asdict()


@pytest.mark.parametrize("expires", [True, False])
def test_job_inserted_by_commit_is_readable(shop: Engine, expires: bool) -> None:
    seen: list[tuple[timedelta, Job]] = []

    def record_delays(*_: object) -> None:
        seen.extend((job.available_at - job.updated_at, job) for job in [late, *many])

    with Session(shop, expire_on_commit=expires) as session:
        event.listen(session, "after_flush_postexec", record_delays, once=True)
        late, *many = [Job("t", delay="1h"), *(Job("t") for _ in range(3))]
        session.add(late)
        session.add_all(many)
        session.commit()
        with capture_statements(shop) as statements:
            values = [(job.available_at - job.updated_at, job) for job in [late, *many]]

    hour, none = timedelta(hours=1), timedelta(0)
    assert seen == values == [(hour, late), *((none, job) for job in many)]
    assert [row.available_at for row in committed_jobs(shop)] == [job.available_at for job in [late, *many]]
    assert len(statements) == (4 if expires else 0)


def test_job_stays_loaded_without_expire_on_commit(shop: Engine) -> None:
    with Session(shop, expire_on_commit=False) as session:
        job = Job("t")
        session.add(job)
        session.commit()
        with capture_statements(shop) as statements:
            assert job.created_at == job.updated_at

    assert statements == []


def test_job_is_readable_after_prepare(two_phase_url: URL) -> None:
    engine = create_engine(two_phase_url)
    with Session(engine, twophase=True) as session:
        job = Job("t", delay="1h")
        session.add(job)
        session.prepare()
        assert job.available_at - job.updated_at == timedelta(hours=1)
        session.commit()
    engine.dispose()


def test_foreign_key_to_new_job(shop: Engine, session: Session) -> None:
    order = Order(job=keyed_job())
    session.add(order)
    session.commit()

    assert order.job_id == committed_jobs(shop)[0].id


def test_session_without_jobs_has_no_state(shop: Engine) -> None:
    with Session(shop) as session, session.begin():
        session.add(Order())
        session.flush()
        with session.begin_nested():
            session.add(Order())

    assert session.info == {}
    assert not any("brooq" in name for name in vars(session))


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


def test_duplicate_key_attaches_existing_row(shop: Engine, session: Session) -> None:
    existing = commit_keyed_job(shop)
    job = keyed_job(payload="new")
    original_id = job.id
    order = Order(job=job)
    session.add(order)

    with capture_statements(shop) as statements:
        session.flush()
        assert (job.id, job.topic, job.idempotency_key, job.created) == (existing, "t", "K", False)

    assert original_id != existing
    assert len(statements) == 3  # the skipped INSERT, the lookup and the order
    assert inspect(job).persistent
    assert job.payload == "existing"
    session.commit()
    assert order.job_id == existing
    assert [row.id for row in committed_jobs(shop)] == [existing]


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


def test_duplicate_within_flush_is_replaced_in_relationships(shop: Engine, session: Session) -> None:
    first, second = keyed_job(payload=1), keyed_job(payload=2)
    orders = [Order(job=first), Order(job=second)]
    batches = [Batch(jobs=[Job("t"), second, Job("t")]), Batch(jobs=[second, first]), Batch(group={second})]
    session.add_all([*orders, *batches])

    session.flush()

    assert (first.created, second.created) == (True, False)
    assert second.id == first.id
    assert inspect(second).transient
    for _ in range(2):
        assert [order.job for order in orders] == [first, first]
        assert first in batches[0].jobs
        assert len(batches[0].jobs) == 3
        assert batches[1].jobs == [first]
        assert batches[2].group == {first}
        session.commit()
    assert len(committed_jobs(shop)) == 3


def test_first_object_with_same_id_wins(shop: Engine, session: Session) -> None:
    first, second = keyed_job(payload=1), keyed_job(payload=2)
    brooq.enqueue_many(session, [first, second])
    session.rollback()
    assert first.id == second.id  # the duplicate received the existing id

    session.add_all([first, second])
    session.commit()

    assert (first.created, second.created) == (True, False)
    assert [row.payload for row in committed_jobs(shop)] == [1]


def test_loaded_object_replaces_duplicate(shop: Engine, session: Session) -> None:
    loaded = session.get_one(Job, commit_keyed_job(shop))
    old_order = Order()
    session.add(old_order)
    session.flush()

    duplicate = keyed_job()
    old_order.job = duplicate
    new_order = Order(job=duplicate)
    session.add(new_order)
    session.commit()

    assert (duplicate.id, duplicate.created, inspect(duplicate).transient) == (loaded.id, False, True)
    assert old_order.job is loaded
    assert new_order.job is loaded

    another = keyed_job()
    batch = Batch(group={another})
    session.add(batch)
    assert brooq.enqueue(session, another) == (loaded.id, False)
    assert batch.group == {loaded}


def test_replacing_many_duplicates_is_not_quadratic(session: Session) -> None:
    brooq.enqueue_many(session, (keyed_job(str(n)) for n in range(2_000)))
    loaded = {job.idempotency_key: job for job in session.scalars(select(Job))}
    orders = [Order(job=keyed_job(str(n))) for n in range(2_000)]
    session.add_all(orders)

    start = time.process_time()
    session.flush()

    assert time.process_time() - start < 10  # normally below 1 s; a quadratic algorithm takes 30 s
    assert [order.job for order in orders] == [loaded[str(n)] for n in range(2_000)]


def test_key_of_job_marked_for_deletion_is_free(shop: Engine, session: Session) -> None:
    existing = commit_keyed_job(shop)
    session.delete(session.get_one(Job, existing))
    session.add(new := keyed_job())
    session.commit()

    assert [row.id for row in committed_jobs(shop)] == [new.id] != [existing]


def test_referenced_duplicate_of_job_marked_for_deletion_is_rejected(shop: Engine, session: Session) -> None:
    existing = commit_keyed_job(shop)
    session.delete(session.get_one(Job, existing))
    order = Order(job=(new := keyed_job()))
    session.add(order)

    for _ in range(2):
        with pytest.raises(InvalidJob, match="marked for deletion; flush the deletion first"):
            session.commit()

    session.expunge(order)
    session.expunge(new)
    session.flush()
    session.add(order)
    session.commit()
    assert [row.id for row in committed_jobs(shop)] == [new.id]
    assert new.id != existing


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


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("loaded", [False, True])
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


def test_invalid_jobs_block_commit_until_expunged(shop: Engine, session: Session) -> None:
    good, bad, worse = Job("t"), Job("t"), keyed_job()
    bad.payload["late"] = "\x00"
    worse.payload = {}
    worse.payload["late"] = float("nan")
    session.execute(text("SELECT 1"))
    session.add_all([Order(), good, bad, worse])

    with (
        capture_statements(shop) as statements,
        pytest.raises(PayloadError, match="NUL character"),
    ):  # the first error is raised
        session.flush()

    assert statements == []
    for job in (bad, worse):
        with pytest.raises(PayloadError):
            session.commit()
        session.expunge(job)
    session.commit()
    assert [row.id for row in committed_jobs(shop)] == [good.id]


def test_job_without_topic_is_rejected(session: Session) -> None:
    session.add(inspect(Job).class_manager.new_instance())

    with pytest.raises(InvalidJob, match=r"topic must be .* got ''"):
        session.flush()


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
