"""Enqueuing jobs that have parents."""

from __future__ import annotations

import pickle
import sys
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import Engine, event, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, JobNotFound
from tests.support.entry_points import (
    ENTRY_POINTS,
    SESSION_ENTRY_POINTS,
    committed_probes,
    insert_probe,
    invalid_job,
    open_transaction,
)
from tests.support.graphs import chain, edges, statuses
from tests.support.producer_app import Entry, Order
from tests.support.queues import MakeQueue, add_jobs, count_rows
from tests.support.recording import committed_jobs


@pytest.mark.parametrize(
    ("name", "other"),
    [("depends_on", {"delay": "1s"}), ("after", {"available_at": datetime.now(UTC)}), ("after", {"debounce_key": "k"})],
)
def test_conflicting_arguments_are_rejected(name: str, other: dict[str, Any]) -> None:
    with pytest.raises(InvalidJob, match=next(iter(other))):
        Job("t", **dict[str, Any]({name: [uuid4()]}), **other)
    Job("t", **dict[str, Any]({name: []}), **other)


def test_invalid_parents_are_rejected() -> None:
    invalid: list[Any] = [Job("t"), uuid4(), str(uuid4()), [7], ["seven"], [None], 7]
    for parents in invalid:
        with pytest.raises(InvalidJob, match="depends_on"):
            Job("t", depends_on=parents)
    with pytest.raises(InvalidJob, match="available_at"):
        Job("t", after=[uuid4()]).available_at = datetime.now(UTC)


@pytest.mark.parametrize(
    "kind",
    [
        "session",
        pytest.param("connection", marks=pytest.mark.extended),
        pytest.param("autocommit", marks=pytest.mark.extended),
    ],
)
def test_new_parents_are_enqueued_with_their_child(engine: Engine, kind: str) -> None:
    for enqueue in ENTRY_POINTS if kind == "connection" else SESSION_ENTRY_POINTS:
        before, (stored,) = edges(engine), add_jobs(engine, Job("t"))
        root = Job("t")
        left, right = Job("t", depends_on=[root, root.id], after=[root]), Job("t", after=iter([root]))
        child = Job("t", depends_on=[left, str(stored)], after=[right])
        a, b, c, d = (job.id for job in (root, left, right, child))

        with open_transaction(kind, engine) as target:
            assert enqueue(target, child) == (d, True)

        assert edges(engine) - before == {(b, a, True), (c, a, False), (d, b, True), (d, stored, True), (d, c, False)}
        assert statuses(engine, a, b, c, d) == ["ready", "blocked", "blocked", "blocked"]


def test_parents_precede_their_children_in_fifo_order(engine: Engine) -> None:
    first, second = Job("t", 1, concurrency_key="k", idempotency_key="z"), Job("t", 2, concurrency_key="k")
    child = Job("t", 3, depends_on=[first, second], concurrency_key="k", idempotency_key="a")

    add_jobs(engine, Job("t", 0, concurrency_key="k"), child, Job("t", 4, concurrency_key="k"), first)

    assert [job.payload for job in sorted(committed_jobs(engine), key=lambda job: job.created_at)] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    "key",
    [
        "idempotency_key",
        pytest.param("unique_key", marks=pytest.mark.extended),
        pytest.param("debounce_key", marks=pytest.mark.extended),
    ],
)
def test_child_waits_for_the_existing_job_with_its_parents_key(engine: Engine, session: Session, key: str) -> None:
    keyed: dict[str, Any] = {key: "k"}
    (existing,) = add_jobs(engine, Job("t", **keyed))
    children = [
        enqueue(session, Job("t", after=[Job("t", **keyed)], depends_on=[Job("t", **keyed)])).id
        for enqueue in SESSION_ENTRY_POINTS
    ]
    session.commit()

    assert edges(engine) == {(child, existing, True) for child in children}


@pytest.mark.extended
def test_duplicate_child_keeps_its_parents(engine: Engine) -> None:
    first, second = add_jobs(engine, Job("t"), Job("t"))
    (child,) = add_jobs(engine, Job("t", depends_on=[first], idempotency_key="k"))

    assert add_jobs(engine, Job("t", depends_on=[second], idempotency_key="k")) == [child]
    assert edges(engine) == {(child, first, True)}


def test_bad_graph_writes_nothing_and_keeps_the_transaction_usable(probe_engine: Engine, session: Session) -> None:
    for n, enqueue in enumerate(SESSION_ENTRY_POINTS):
        unknown = uuid4()
        by_id = Job("t", after=[Job("t", after=[unknown])])
        by_id.id = unknown
        by_key = Job("t", idempotency_key="k", after=[Job("u", after=[Job("t", idempotency_key="k")])])
        cases = [
            (Job("t", depends_on=[Job("t"), unknown]), JobNotFound, f"(?s){unknown}.*depends_on"),
            (Job("t", depends_on=[Job("t"), invalid_job()]), InvalidJob, "payload"),
            (by_id, InvalidJob, "cycle"),
            (by_key, InvalidJob, "cycle"),
        ]
        insert_probe(session, n)
        for job, error, message in cases:
            with pytest.raises(error, match=message):
                enqueue(session, job)
            if job in session:
                session.expunge(job)
    session.commit()

    assert (committed_probes(probe_engine), committed_jobs(probe_engine)) == ({0, 1, 2}, [])


@pytest.mark.extended
def test_graph_can_be_enqueued_again_after_a_rollback(engine: Engine, session: Session) -> None:
    for n, enqueue in enumerate(SESSION_ENTRY_POINTS, 1):
        child = chain(3)[-1]
        for begin in (session.begin, session.begin_nested):
            transaction = begin()
            enqueue(session, child)
            transaction.rollback()
        assert enqueue(session, child).created
        session.commit()

        assert (count_rows(engine, "job"), len(edges(engine))) == (3 * n, 2 * n)


def test_stored_parent_can_run_but_not_be_deleted_before_the_commit(engine: Engine, session: Session) -> None:
    brooq.enqueue(session, Job("t", depends_on=add_jobs(engine, Job("t"))))

    with engine.connect() as other:
        assert not other.execute(text("SELECT 1 FROM job FOR UPDATE SKIP LOCKED")).all()
        assert other.execute(text("SELECT 1 FROM job FOR NO KEY UPDATE SKIP LOCKED")).all()


@pytest.mark.extended
def test_chain_deeper_than_the_stack(engine: Engine) -> None:
    length = sys.getrecursionlimit() + 100
    add_jobs(engine, chain(length)[-1])

    assert (count_rows(engine, "job"), len(edges(engine))) == (length, length - 1)


@pytest.mark.extended
@pytest.mark.usefixtures("small_batches")
def test_graph_spans_the_batches_of_enqueue_many(engine: Engine, session: Session) -> None:
    with pytest.raises(JobNotFound):
        brooq.enqueue_many(session, [*chain(210)[5:], Job("t", after=[uuid4()])])
    parents = [Job("t") for _ in range(310)]
    results = brooq.enqueue_many(session, [*parents, Job("t", depends_on=parents)])
    session.commit()

    assert all(result.created for result in results)
    assert (count_rows(engine, "job"), len(edges(engine))) == (311, 310)


@pytest.mark.extended
def test_dependencies_override_the_default_delay_of_a_task(engine: Engine) -> None:
    @brooq.Queue().task(delay="1h")
    def later() -> None: ...

    configured = later.using(depends_on=(later.job() for _ in range(2)))
    add_jobs(engine, configured.job(), configured.job())

    assert len(edges(engine)) == 4


@pytest.mark.extended
def test_other_ways_to_add_a_job_keep_its_parents(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    make_queue(engine).enqueue(chain(2)[-1])
    copied = pickle.dumps(chain(2)[-1])
    for _ in range(2):
        session.merge(pickle.loads(copied))  # noqa: S301
        session.commit()
    event.listen(session, "before_flush", lambda *_: session.add(chain(2)[-1]), once=True)
    session.add(Job("t"))
    session.commit()

    assert (count_rows(engine, "job"), len(edges(engine))) == (7, 3)


@pytest.mark.extended
def test_new_object_can_wait_for_id_of_idempotent_job(shop: Engine, session: Session) -> None:
    session.add(entry := Entry())
    entry.job_id = brooq.enqueue(session, Job("t", idempotency_key="k")).id
    session.commit()


@pytest.mark.extended
@pytest.mark.parametrize("by_id", [False, True])
def test_parent_of_referenced_job_keeps_its_order(shop: Engine, session: Session, by_id: bool) -> None:
    fifo = [Job("fifo", n, concurrency_key="c", idempotency_key=str(n)) for n in range(2)]
    session.add_all([*fifo, Order(job=Job("child", depends_on=[fifo[1].id if by_id else fifo[1]]))])
    session.flush()

    assert list(session.scalars(select(Job.payload).filter_by(topic="fifo").order_by(Job.created_at))) == [0, 1]


@pytest.mark.extended
def test_referenced_job_does_not_overtake_its_key_in_another_topic(shop: Engine, session: Session) -> None:
    """The topics may share a Limit."""
    jobs = [Job(topic, concurrency_key="c", idempotency_key=topic) for topic in ("create", "delete")]
    session.add_all([*jobs, Order(job=jobs[1])])
    session.flush()

    assert list(session.scalars(select(Job.topic).order_by(Job.created_at))) == ["create", "delete"]


@pytest.mark.extended
def test_child_can_have_id_of_referenced_duplicate(shop: Engine, session: Session) -> None:
    (stored,) = add_jobs(shop, Job("t", idempotency_key="k"))
    duplicate = Job("t", idempotency_key="k")
    session.add_all([Order(job=duplicate), Job("child", depends_on=[duplicate.id])])
    session.flush()

    assert session.scalars(text("SELECT parent_id FROM brooq_dependency")).one() == stored


@pytest.mark.extended
@pytest.mark.parametrize("error", [brooq.JobNotFound, brooq.InvalidJob])
def test_invalid_graph_with_key_leaves_transaction_usable(shop: Engine, session: Session, error: Any) -> None:
    parent = Job("t", idempotency_key="k")  # its child has the same key, so they are a cycle
    child = Job("t", idempotency_key="k", depends_on=[parent.id if error is brooq.JobNotFound else parent])
    session.add_all([Order(), child])
    with pytest.raises(error):
        session.flush()

    session.expunge(child)
    session.commit()
    assert len(session.scalars(select(Order)).all()) == 1
