"""Enqueuing jobs that have parents."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import Engine, text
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
from tests.support.queues import add_jobs, count_rows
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
