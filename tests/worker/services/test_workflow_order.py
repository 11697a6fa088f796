"""Workflows keep their order and resume, however enqueues, replays and retention interleave."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, testing
from sqlalchemy_brooq.worker.claiming import limits
from sqlalchemy_brooq.worker.services.listener import Listener
from sqlalchemy_brooq.worker.services.maintenance import Retention
from tests.support.catalogs import run_sql
from tests.support.failed_jobs import replay
from tests.support.graphs import chain, end, resolve, statuses
from tests.support.queues import MakeQueue, add_jobs, count_by_state, count_rows, fast_config, transactions_on
from tests.support.recording import capture_statements
from tests.support.waiting import eventually

Drain = Callable[[], list[Any]]


@pytest.fixture
def drain(engine: Engine, make_queue: MakeQueue) -> Drain:
    """Runs the jobs. It returns the payloads of the FIFO topic ``t``, and the parents' IDs for the topic ``join``."""
    queue, ran = make_queue(engine), list[Any]()
    queue.register("t", lambda claim: ran.append(claim.payload), fifo=True)
    queue.register("join", lambda claim: ran.append([parent.id for parent in claim.parents()]))
    queue.register("part", lambda _: None)

    def run() -> list[Any]:
        ran.clear()
        with Session(engine) as session, session.begin():
            testing.drain(session, queue)
        return ran

    return run


def keyed(name: str, *parents: Job | UUID, key: str | None = "k", **options: Any) -> Job:
    return Job("t", name, concurrency_key=key, depends_on=parents, **options)


# The order of claim.parents()


@pytest.mark.extended
def test_parents_are_in_the_listed_order(engine: Engine, drain: Drain) -> None:
    a, b, c, d = add_jobs(engine, Job("part"), Job("part", idempotency_key="b"), Job("part"), Job("part"))
    add_jobs(engine, Job("join", after=[a, d], depends_on=[d, Job("part", idempotency_key="b"), c]))

    assert drain() == [[d, b, c, a]]


@pytest.mark.extended
@pytest.mark.parametrize("child", ["blocked", "canceled"])
def test_copy_takes_the_place_of_its_original(engine: Engine, drain: Drain, child: str) -> None:
    pages = add_jobs(engine, *(Job("part") for _ in range(4)))
    add_jobs(engine, Job("join", depends_on=pages))
    end(engine, "dead", pages[1])
    if child == "canceled":
        assert drain() == []

    pages[1] = replay(engine, pages[1])

    assert drain() == [pages]


# Parents that were replayed


@pytest.mark.extended
@pytest.mark.parametrize("argument", ["depends_on", "after"])
def test_replayed_parent_is_represented_by_its_latest_copy(engine: Engine, drain: Drain, argument: str) -> None:
    (setup,) = add_jobs(engine, Job("part", idempotency_key="k"))
    end(engine, "dead", setup)
    end(engine, "canceled", first := replay(engine, setup))
    latest = replay(engine, first)
    (other,) = add_jobs(engine, Job("part"))

    parents: list[Any] = [[Job("part", idempotency_key="k"), other], [setup, other], [first, other, setup, latest]]
    add_jobs(engine, *(Job("join", **{argument: each}) for each in parents))

    assert drain() == [[latest, other]] * 3


@pytest.mark.extended
def test_done_parent_is_not_replaced_by_its_copy(engine: Engine, drain: Drain) -> None:
    (parent,) = add_jobs(engine, Job("part"))
    drain()
    end(engine, "dead", replay(engine, parent))
    add_jobs(engine, Job("join", depends_on=[parent]))

    assert drain() == [[parent]]


def test_child_follows_a_replay_that_did_not_see_it(engine: Engine) -> None:
    parent, child = add_jobs(engine, *chain(2))
    resolve(engine)
    end(engine, "dead", parent)
    (copy,) = add_jobs(engine, Job("t"))
    run_sql(engine, f"UPDATE job SET idempotency_key = 'replay:{parent}' WHERE id = '{copy}'")

    resolve(engine, 2)
    assert statuses(engine, child) == ["blocked"]
    end(engine, "done", copy)
    resolve(engine)

    assert statuses(engine, child) == ["ready"]


@pytest.mark.parametrize("commit", [True, pytest.param(False, marks=pytest.mark.extended)])
def test_child_waits_for_a_replay_that_has_not_committed(engine: Engine, session: Session, commit: bool) -> None:
    (parent,) = add_jobs(engine, Job("t"))
    end(engine, "dead", parent)
    copy = brooq.replay(session, parent).id
    (child,) = add_jobs(engine, Job("t", depends_on=[parent]))
    resolve(engine)

    session.commit() if commit else session.rollback()
    end(engine, "done", copy)
    resolve(engine, 2)

    assert statuses(engine, child) == ["ready" if commit else "canceled"]


# FIFO order


@pytest.mark.parametrize(
    ("key", "last", "other_parent"),
    [
        ("k", "enqueue", False),
        ("k", "replay", True),
        pytest.param(None, "enqueue", True, marks=pytest.mark.extended),
        pytest.param(None, "replay", False, marks=pytest.mark.extended),
    ],
)
def test_descendants_that_overlap_a_replay_follow_their_parents(
    engine: Engine, drain: Drain, key: str | None, last: str, other_parent: bool
) -> None:
    first = keyed("first", key=key)
    (second,) = add_jobs(engine, keyed("second", first, key=key))
    end(engine, "dead", first.id)
    others = add_jobs(engine, Job("unserved")) if other_parent else []

    with Session(engine) as producer, Session(engine) as operator:
        if last == "replay":
            brooq.replay(operator, first.id)
        brooq.enqueue(producer, keyed("fourth", keyed("third", second, *others, key=key), key=key))
        if last == "replay":  # a producer whose clock is behind, or that began earlier
            producer.execute(text("UPDATE job SET created_at = '2000-01-01' WHERE payload ?| '{third,fourth}'"))
            producer.commit()
            resolve(engine, 3)
        else:
            brooq.replay(operator, first.id)
        operator.commit()
        producer.commit()

    ran = [*drain()]
    if other_parent:
        assert ran == ["first", "second"]
        end(engine, "done", *others)
        ran += drain()
    assert ran == ["first", "second", "third", "fourth"]


@pytest.mark.extended
def test_child_follows_a_parent_that_turns_out_to_be_a_duplicate(
    engine: Engine, session: Session, drain: Drain
) -> None:
    session.execute(text("SELECT 1"))
    add_jobs(engine, keyed("parent", key=None, idempotency_key="p"))
    session.add(keyed("child", keyed("duplicate", key=None, idempotency_key="p"), key=None))
    session.commit()

    assert drain() == ["parent", "child"]


@pytest.mark.extended
def test_jobs_of_different_keys_do_not_wait_for_each_other(
    engine: Engine, session: Session, make_queue: MakeQueue
) -> None:
    queue, ran = make_queue(engine), list[str]()
    queue.register("t", lambda claim: ran.append(claim.payload), fifo=True)
    session.execute(text("SELECT 1"))  # a job without a key is placed at the start of its transaction
    (first,) = add_jobs(engine, keyed("first", key=None))
    add_jobs(engine, keyed("second", first))
    session.add(keyed("fourth", keyed("third"), key=None))
    session.commit()

    queue.start()

    eventually(lambda: count_by_state(engine) == {"done": 4})
    assert ran == ["first", "second", "third", "fourth"]


@pytest.mark.extended
def test_workflow_does_not_change_the_order_of_another_topic(session: Session, drain: Drain) -> None:
    session.add_all([Job("part", depends_on=[Job("part", concurrency_key="k")]), keyed("first", key=None)])
    session.flush()
    session.add(keyed("second", key=None))
    session.commit()

    assert drain() == ["first", "second"]


@pytest.mark.extended
def test_job_starts_if_a_child_was_moved_behind_it_before_the_worker_listened(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_listen, listen = threading.Event(), Listener.run_once
    monkeypatch.setattr(Listener, "run_once", lambda self: listen(self) if may_listen.is_set() else 0.01)
    monkeypatch.setattr(limits, "FALLBACK_INTERVAL", 3_600)
    child = keyed("child", keyed("parent"), idempotency_key="child")
    add_jobs(engine, child)
    resolve(engine)
    run_sql(engine, "UPDATE job SET created_at = '2000-01-01' WHERE idempotency_key = 'child'")
    queue = make_queue(engine)
    queue.register("t", lambda _: None, fifo=True)
    with capture_statements(engine) as statements:
        queue.start()
        eventually(lambda: sum("arrivals" in statement for statement in statements) >= 2)  # checks of the status

    run_sql(engine, "UPDATE job SET created_at = now() WHERE idempotency_key = 'child'")  # as a resolver does
    may_listen.set()

    eventually(lambda: count_by_state(engine) == {"done": 2})


def test_locked_child_is_moved_later(engine: Engine, drain: Drain) -> None:
    first = keyed("first")
    second = keyed("second", first)
    (third,) = add_jobs(engine, keyed("third", second))
    resolve(engine)
    end(engine, "dead", first.id)
    copy = f"""'t', '"first"', 'k', 'replay:{first.id}'"""
    run_sql(engine, f"INSERT INTO job (topic, payload, concurrency_key, idempotency_key) VALUES ({copy})")

    with engine.begin() as other:
        other.execute(text("SELECT FROM job WHERE id = :id FOR UPDATE"), {"id": third})
        resolve(engine, 4)

    assert drain() == ["first", "second", "third"]


# Retention


def run_retention(engine: Engine, days: int) -> None:
    run_sql(engine, f"UPDATE job SET updated_at = now() - interval '{days} days'")
    config = fast_config(retention_ttl="7d", retention_ttl_dead="365d")
    for _ in range(2):
        Retention(transactions_on(engine), config, lambda *_: None).run_once()


@pytest.mark.extended
def test_duplicate_parent_is_not_deleted_before_its_child_commits(engine: Engine, session: Session) -> None:
    (parent,) = add_jobs(engine, Job("t", idempotency_key="k"))
    end(engine, "done", parent)
    brooq.enqueue(session, Job("t", depends_on=[Job("t", idempotency_key="k")]))

    run_retention(engine, days=8)

    assert statuses(engine, parent) == ["done"]


@pytest.mark.extended
def test_duplicate_parent_that_is_deleted_meanwhile_is_enqueued(engine: Engine, drain: Drain) -> None:
    (old,) = add_jobs(engine, Job("part", idempotency_key="k"))

    @event.listens_for(engine, "after_cursor_execute")
    def delete_when_found(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        if "AS there" in statement:
            run_sql(engine.url, f"DELETE FROM job WHERE id = '{old}'")

    parent = Job("part", idempotency_key="k")
    add_jobs(engine, Job("join", depends_on=[parent]))

    assert parent.created
    assert drain() == [[parent.id]]


@pytest.mark.extended
def test_canceled_descendants_are_kept_for_a_replay(engine: Engine, drain: Drain) -> None:
    ids = add_jobs(engine, *chain(4))
    withdrawn, cleanup = add_jobs(engine, Job("t", depends_on=ids[:1]), Job("part", after=ids[:1]))
    end(engine, "canceled", withdrawn)
    end(engine, "dead", ids[0])
    drain()

    run_retention(engine, days=8)
    assert statuses(engine, withdrawn, cleanup) == ["deleted"] * 2
    replay(engine, ids[0])
    assert drain() == [{"n": n} for n in range(4)]

    run_retention(engine, days=8)
    assert statuses(engine, *ids) == ["dead", "deleted", "deleted", "deleted"]


@pytest.mark.extended
@pytest.mark.parametrize("state", ["dead", "canceled"])
def test_canceled_descendants_are_deleted_with_their_failed_parent(engine: Engine, drain: Drain, state: str) -> None:
    ids = add_jobs(engine, *chain(10))
    end(engine, state, ids[0])
    drain()

    run_retention(engine, days=366)

    assert count_rows(engine, "job") == 0
