"""Replaying jobs that have parents or children."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, testing
from sqlalchemy_brooq.admin.bulk import BulkResult, IdList, replay_jobs
from tests.support.graphs import chain, edges, end, resolve, statuses
from tests.support.queues import MakeQueue, add_jobs, count_rows, transactions_on
from tests.support.recording import committed_jobs
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


def replay(engine: Engine, job_id: UUID) -> UUID:
    with engine.begin() as connection:
        return brooq.replay(connection, job_id).id


def copies(engine: Engine) -> dict[UUID, UUID]:
    return {UUID(job.meta["replays"]): job.id for job in committed_jobs(engine) if job.meta}


def test_blocked_child_waits_for_the_copy(engine: Engine) -> None:
    failed, slow = add_jobs(engine, Job("t"), Job("t"))
    (child,) = add_jobs(engine, Job("t", depends_on=[failed, slow]))
    end(engine, "dead", failed)
    resolve(engine)

    copy = replay(engine, failed)

    for parent, expected in ((slow, "blocked"), (copy, "ready")):
        end(engine, "done", parent)
        resolve(engine)
        assert statuses(engine, child) == [expected]


def test_descendants_are_replayed_with_the_last_failed_parent(engine: Engine) -> None:
    a, b = add_jobs(engine, Job("t"), Job("t"))
    child, withdrawn = add_jobs(engine, Job("t", depends_on=[a, b]), Job("t", depends_on=[b]))
    grandchild, cleanup = add_jobs(engine, Job("t", depends_on=[b, child]), Job("t", after=[child]))
    end(engine, "canceled", withdrawn)
    end(engine, "dead", a, b)
    resolve(engine, 3)
    end(engine, "done", cleanup)

    replay(engine, a)
    assert copies(engine).keys() == {a}
    assert replay(engine, b) == replay(engine, b)

    new = copies(engine)
    assert new.keys() == {a, b, child, grandchild}
    expected = {(new[x], new[y], True) for x, y in ((child, a), (child, b), (grandchild, b), (grandchild, child))}
    assert {edge for edge in edges(engine) if edge[0] in new.values()} == expected
    assert (cleanup, child, False) in edges(engine)
    end(engine, "done", new[a], new[b])
    resolve(engine)
    assert statuses(engine, child, new[child], new[grandchild]) == ["canceled", "ready", "blocked"]


def test_child_of_a_failed_or_deleted_parent_cannot_be_replayed(engine: Engine, session: Session) -> None:
    parent, child = add_jobs(engine, *chain(2))
    end(engine, "dead", parent)
    resolve(engine)

    with pytest.raises(InvalidJob, match=f"{parent} is dead"):
        brooq.replay(session, child)
    session.execute(text("DELETE FROM job WHERE state = 'dead'"))
    with pytest.raises(InvalidJob, match=f"{parent} is deleted"):
        brooq.replay(session, child)


def test_concurrent_replays_of_two_parents_replay_the_child_once(engine: Engine, session: Session) -> None:
    a, b = add_jobs(engine, Job("t"), Job("t"))
    (child,) = add_jobs(engine, Job("t", depends_on=[a, b]))
    end(engine, "dead", a, b)
    resolve(engine)

    brooq.replay(session, a)
    with ThreadPoolExecutor() as pool:
        second = pool.submit(replay, engine, b)
        waiting = "pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        eventually(lambda: second.done() or count_rows(engine, waiting))
        session.commit()
        second.result()

    new = copies(engine)
    assert {parent for job, parent, _ in edges(engine) if job == new[child]} == {new[a], new[b]}


def test_repeated_replay_does_not_wait_for_another(engine: Engine, session: Session) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    end(engine, "dead", job_id)
    copy = replay(engine, job_id)
    brooq.replay(session, job_id)

    with engine.begin() as connection:
        connection.execute(text("SET LOCAL lock_timeout = '1s'"))
        assert brooq.replay(connection, job_id).id == copy


def test_bulk_replay_rebuilds_a_canceled_graph(engine: Engine) -> None:
    ids = add_jobs(engine, *chain(3))
    other_parent, other_child = add_jobs(engine, *chain(2))
    end(engine, "canceled", *ids, other_parent, other_child)
    counts = BulkResult()

    replay_jobs(transactions_on(engine), IdList([*ids, other_child]), counts=counts)

    assert counts == BulkResult(changed=3, ineligible=1)
    resolve(engine)
    assert statuses(engine, *(copies(engine)[job_id] for job_id in ids)) == ["ready", "blocked", "blocked"]


def test_replay_does_not_deadlock_with_a_descendant_of_the_same_fifo_key(
    engine: Engine, session: Session, make_queue: MakeQueue
) -> None:
    queue, ran = make_queue(engine), list[str]()
    queue.register("t", lambda claim: ran.append(claim.payload), fifo=True)
    queue.register("between", lambda _: None)
    parent = Job("t", "parent", concurrency_key="k")
    child = Job("t", "child", concurrency_key="k", depends_on=[Job("between", depends_on=[parent])])
    add_jobs(engine, Job("t", "last", concurrency_key="k", after=[child]), Job("t", "other", concurrency_key="k"))
    end(engine, "dead", parent.id)

    replay(engine, parent.id)
    testing.drain(session, queue)

    assert ran == ["other", "parent", "child", "last"]
