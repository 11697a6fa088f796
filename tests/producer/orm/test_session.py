"""``session.add(Job(...))``: the resulting rows, objects and relationships."""

from __future__ import annotations

from datetime import timedelta

import pytest
from sqlalchemy import Engine, event, inspect
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, metadata
from tests.support.producer_app import Batch, Order, commit_keyed_job, keyed_job
from tests.support.recording import capture_statements, committed_jobs

pytestmark = pytest.mark.usefixtures("shop")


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
