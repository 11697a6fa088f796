"""Blocked jobs are released or canceled when their parents have ended."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, testing
from sqlalchemy_brooq.db.sql import dependencies as sql
from sqlalchemy_brooq.models.outcomes import SUCCESS
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.worker.services import resolver
from sqlalchemy_brooq.worker.store import JobStore, Settlement
from tests.support import stores
from tests.support.failed_jobs import replay
from tests.support.graphs import chain, edges, end, resolve, statuses
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state, count_rows
from tests.support.waiting import eventually, job_row


def test_verdict_comes_when_all_parents_have_ended(engine: Engine) -> None:
    parents = add_jobs(engine, Job("t"), Job("t"), Job("t"))
    child, cleanup = add_jobs(engine, Job("t", depends_on=parents), Job("t", after=parents))
    rest = add_jobs(engine, Job("t", depends_on=[child]), Job("t", after=[child]))
    updated_at = job_row(engine, parents[2])["updated_at"]

    for index, state in ((2, "canceled"), (0, "done"), (1, "done")):
        resolve(engine)
        assert statuses(engine, child, cleanup, *rest) == ["blocked"] * 4
        end(engine, state, parents[index])
    resolve(engine, 2)

    assert statuses(engine, child, cleanup, *rest) == ["canceled", "ready", "canceled", "ready"]
    assert job_row(engine, child)["last_error"] == f"DependencyFailed: parent {parents[2]} is canceled"
    assert job_row(engine, parents[2])["updated_at"] == updated_at
    assert count_rows(engine, "job WHERE awaited") == 0


def test_parent_that_is_listed_with_its_copy_stays_required(engine: Engine) -> None:
    (parent,) = add_jobs(engine, Job("t"))
    end(engine, "dead", parent)
    copy = replay(engine, parent)
    (child,) = add_jobs(engine, Job("t", depends_on=[parent], after=[copy]))

    resolve(engine)

    assert edges(engine) == {(child, copy, True)}


def test_outcome_reports_that_a_job_waits_for_it(engine: Engine, store: JobStore) -> None:
    parent, plain = add_jobs(engine, Job("t"), Job("t"))
    add_jobs(engine, Job("child", depends_on=[parent]))
    resolve(engine)

    results = {job.id: store.settle_and_claim([Settlement(job, SUCCESS)], None) for job in stores.claim(store)}

    assert (results[parent].wakes_resolver, results[plain].wakes_resolver) == (True, False)


@pytest.mark.extended
def test_last_parents_end_in_overlapping_transactions(engine: Engine) -> None:
    a, b = add_jobs(engine, Job("t"), Job("t"))
    (child,) = add_jobs(engine, Job("t", after=[a, b]))
    resolve(engine)

    with engine.begin() as slow:
        brooq.cancel(slow, a)
        end(engine, "done", b)
        resolve(engine)
        assert statuses(engine, child) == ["blocked"]
    resolve(engine)

    assert statuses(engine, child) == ["ready"]


@pytest.mark.extended
def test_parent_ends_just_before_it_is_flagged(engine: Engine) -> None:
    parent, child = add_jobs(engine, *chain(2))

    @event.listens_for(engine, "before_execute")
    def end_parent(_connection: Any, statement: Any, *_: Any) -> None:
        if statement is sql.flag_parents():
            end(engine, "done", parent)

    resolve(engine, 2)

    assert statuses(engine, child) == ["ready"]


@pytest.mark.extended
def test_locked_and_rejected_jobs_do_not_hold_up_others(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resolver, "CHUNK_SIZE", 2)
    parents = add_jobs(engine, *(Job("t") for _ in range(5)))
    children = add_jobs(engine, *(Job("t", n, depends_on=[parents[n // 3]]) for n in range(15)))
    resolve(engine)
    end(engine, "done", *parents)
    with engine.begin() as connection:
        connection.execute(text("ALTER TABLE job ADD CHECK (payload <> '6' OR waits_for IS NOT NULL)"))

    with engine.begin() as other:
        other.execute(text("SELECT FROM job WHERE id = ANY(:ids) FOR UPDATE"), {"ids": children[:6]})
        resolve(engine)
        assert statuses(engine, *children) == ["blocked"] * 7 + ["ready"] * 8
    resolve(engine)

    assert statuses(engine, *children[:7]) == ["ready"] * 6 + ["blocked"]


def test_parent_deleted_by_hand_counts_as_failed(engine: Engine) -> None:
    parent = Job("parent")
    children = add_jobs(engine, Job("t", depends_on=[parent]), Job("t", after=[parent]))
    resolve(engine)
    with engine.begin() as connection:
        connection.execute(text("DELETE FROM job WHERE topic = 'parent'"))

    resolve(engine)

    assert statuses(engine, *children) == ["canceled", "ready"]


@pytest.mark.extended
@pytest.mark.parametrize("wakeup", ["listen", "poll"])
def test_links_do_not_wait_for_a_poll(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch, wakeup: str
) -> None:
    monkeypatch.setattr(resolver, "MAX_DELAY", 3600.0)
    monkeypatch.setattr(resolver, "BACKOFF_FACTOR", 1e6)
    first = second = make_queue(engine, poll_interval="1h", wakeup=wakeup)
    if wakeup == "listen":  # as if they were separate processes
        second = make_queue(engine, poll_interval="1h")
        monkeypatch.setattr(notify, "subscribe", lambda _: lambda: None)
    first.register("a", lambda _: None)
    second.register("b", lambda _claim, _session: None, transactional=True)
    first.start()
    if second is not first:
        second.start()
    parents: list[Any] = add_jobs(engine, Job("a"), Job("b"))
    eventually(all_settled(engine))

    for topic in "ababa":
        parents = [Job(topic, depends_on=parents)]
    add_jobs(engine, *parents)

    eventually(lambda: count_by_state(engine) == {"done": 7})


@pytest.mark.extended
def test_drain_runs_a_chained_graph(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("split")
    def split(claim: brooq.Claim) -> None:
        assert claim.parents() == []
        claim.chain(Job("join", depends_on=[claim.id, Job("part"), Job("part", delay="1h", idempotency_key="k")]))

    queue.register("part", lambda _: None)
    queue.register("join", lambda claim: len(claim.parents()), keep_result=True)
    job = Job("split")
    assert testing.crash_everywhere(split, session, queue, job).is_idempotent

    assert [record.topic for record in testing.drain(session, queue)] == ["split", "part"]
    (join,) = testing.enqueued(session, "join")
    with pytest.raises(brooq.LifecycleError, match="parents"):
        testing.run_job(session, queue, join)
    testing.advance(session, "1h")
    assert [record.topic for record in testing.drain(session, queue)] == ["part", "join"]
    assert join.result == 3
    assert [part.meta for part in testing.enqueued(session, "part")] == [{"chained_by": str(job.id)}] * 2
    assert session.scalar(text("SHOW enable_seqscan")) == "on"


@pytest.mark.extended
def test_parent_ends_before_the_child_commits(engine: Engine) -> None:
    for level in ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"):
        parents = add_jobs(engine, Job("t"), Job("t"))
        with engine.execution_options(isolation_level=level).begin() as connection:
            connection.execute(text("SELECT 1"))
            end(engine, "done", parents[0])
            child, _ = brooq.enqueue(connection, Job("t", depends_on=parents))
            end(engine, "done", parents[1])
        resolve(engine)

        assert statuses(engine, child) == ["ready"]
