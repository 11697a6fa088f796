"""``cancel()`` and ``replay()``."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import BrooqError, InvalidJob, Job, JobNotFound, testing
from sqlalchemy_brooq.admin.bulk import BulkResult, IdList, replay_jobs
from tests.support.entry_points import commit, create_job_in_state
from tests.support.graphs import chain, edges, end, resolve, statuses
from tests.support.operations import cancel
from tests.support.producer_app import LoggedJob
from tests.support.queues import MakeQueue, add_jobs, count_rows, transactions_on
from tests.support.recording import committed_jobs
from tests.support.waiting import eventually, job_row


@pytest.mark.parametrize(
    ("session_like", "state"),
    [("session", "pending"), ("connection", "processing"), ("savepoint", "failed")],
    indirect=["session_like"],
)
def test_cancel_unfinished_job(engine: Engine, session_like: Any, state: str) -> None:
    job_id = create_job_in_state(engine, state)

    assert brooq.cancel(session_like, job_id) is True
    assert brooq.cancel(session_like, str(job_id)) is False
    commit(session_like)

    found = job_row(engine, job_id)
    assert found["state"] == "canceled"
    assert found["updated_at"] > found["created_at"]
    assert found["locked_by"] == ("w1" if state == "processing" else None)  # kept for diagnosis


@pytest.mark.parametrize(
    "state",
    ["done", pytest.param("dead", marks=pytest.mark.extended), pytest.param("canceled", marks=pytest.mark.extended)],
)
def test_cancel_leaves_finished_job_unchanged(engine: Engine, session: Session, state: str) -> None:
    job_id = create_job_in_state(engine, state)
    before = job_row(engine, job_id)

    assert brooq.cancel(session, job_id) is False
    session.commit()

    assert job_row(engine, job_id) == before


def test_unknown_or_invalid_id_raises(session: Session) -> None:
    unknown_id = UUID(int=1)
    for entry_point in (brooq.cancel, brooq.replay):
        with pytest.raises(JobNotFound, match=str(unknown_id)) as caught:
            entry_point(session, unknown_id)
        assert caught.value.job_id == unknown_id
        with pytest.raises(InvalidJob, match="job id must be a UUID, got 'order-42'"):
            entry_point(session, "order-42")
        with pytest.raises(InvalidJob, match="must be a UUID"):
            entry_point(session, 5)  # type: ignore[arg-type]
    session.execute(text("SELECT 1"))


def test_cancel_updates_loaded_objects(engine: Engine, session: Session) -> None:
    job_id = create_job_in_state(engine, "pending")
    loaded, another = session.get_one(Job, job_id), session.get_one(LoggedJob, job_id)

    for _ in range(2):
        with session.begin_nested() as savepoint:
            brooq.cancel(session, job_id)
            assert loaded.state == another.state == session.get_one(Job, job_id).state == "canceled"
            assert loaded.updated_at == session.scalar(text("SELECT updated_at FROM job")) > loaded.created_at
            savepoint.rollback()
        assert loaded.state == another.state == "pending"

    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET state = 'done'"))
    assert brooq.cancel(session, job_id) is False
    assert loaded.state == "done"


def test_cancel_autoflushes_pending_job(session: Session) -> None:
    job = Job("t")
    session.add(job)

    assert brooq.cancel(session, job.id) is True
    assert job.state == "canceled"


@pytest.mark.parametrize(
    ("session_like", "state"),
    [("session", "dead"), ("connection", "done"), pytest.param("autocommit", "canceled", marks=pytest.mark.extended)],
    indirect=["session_like"],
)
def test_replay_copies_finished_job(engine: Engine, session_like: Any, state: str) -> None:
    job_id = create_job_in_state(engine, state)

    first = brooq.replay(session_like, job_id)
    second = brooq.replay(session_like, str(job_id))
    commit(session_like)

    found = job_row(engine, first.id)
    assert first.created
    assert second == (first.id, False)
    assert (found["topic"], found["priority"], found["state"], found["attempts"]) == ("t", 1, "pending", 0)
    assert found["idempotency_key"] == f"replay:{job_id}"
    assert found["meta"] == {"replays": str(job_id), **({} if state == "done" else {"continues": [str(job_id)]})}
    with engine.connect() as connection:
        assert set(connection.scalars(text("SELECT payload::text FROM job"))) == {'{"n": 1.00000000000000000001}'}


@pytest.mark.extended
def test_cancel_and_replay_affect_only_given_job(engine: Engine, session: Session) -> None:
    others = [create_job_in_state(engine, state) for state in ("done", "pending", "dead")]
    waiting, finished = create_job_in_state(engine, "pending"), create_job_in_state(engine, "done")
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET topic = 'meant', payload = '2' WHERE id = :id"), {"id": finished})

    assert brooq.cancel(session, waiting) is True
    result = brooq.replay(session, finished)
    session.commit()

    assert result.created
    assert (job_row(engine, result.id)["topic"], job_row(engine, result.id)["payload"]) == ("meant", 2)
    assert job_row(engine, waiting)["state"] == "canceled"
    assert [job_row(engine, other)["state"] for other in others] == ["done", "pending", "dead"]


@pytest.mark.parametrize(
    "state",
    [
        pytest.param("pending", marks=pytest.mark.extended),
        pytest.param("failed", marks=pytest.mark.extended),
        "processing",
    ],
)
def test_replay_rejects_unfinished_job(engine: Engine, session: Session, state: str) -> None:
    job_id = create_job_in_state(engine, state)

    with pytest.raises(InvalidJob, match=f"job {job_id} is {state}: only a job that is done, dead or canceled"):
        brooq.replay(session, job_id)
    session.execute(text("SELECT 1"))


@pytest.mark.parametrize("is_deleted", [False, pytest.param(True, marks=pytest.mark.extended)])
@pytest.mark.parametrize("in_bulk", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_cancel_follows_replays(engine: Engine, in_bulk: bool, is_deleted: bool) -> None:
    (original,) = (latest,) = add_jobs(engine, Job("t"))
    with engine.begin() as connection:
        for _ in range(2):
            brooq.cancel(connection, latest)
            latest = brooq.replay(connection, latest).id
        if is_deleted:
            connection.execute(text("DELETE FROM job WHERE id = :id"), {"id": original})

    if in_bulk:
        assert [cancel(engine, [original]) for _ in range(2)] == [BulkResult(changed=1), BulkResult(already=1)]
    else:
        with Session(engine) as session, session.begin():
            assert [brooq.cancel(session, original) for _ in range(2)] == [True, False]
    assert job_row(engine, latest)["state"] == "canceled"


@pytest.mark.parametrize(
    ("change", "restart", "is_kept"),
    [
        ("state = 'canceled'", False, True),
        pytest.param("state = 'canceled'", True, True, marks=pytest.mark.extended),
        pytest.param("state = 'canceled', claimed_at = now()", False, True, marks=pytest.mark.extended),
        pytest.param("state = 'canceled', claimed_at = now()", True, False, marks=pytest.mark.extended),
        pytest.param(
            """state = 'canceled', claimed_at = now(), receiving = '["approval"]'""",
            False,
            False,
            marks=pytest.mark.extended,
        ),
        pytest.param(
            "state = 'canceled', waits_for = id, available_at = '9999-01-01'", False, False, marks=pytest.mark.extended
        ),
        pytest.param("state = 'dead'", False, False, marks=pytest.mark.extended),
    ],
)
def test_replay_keeps_a_time_in_the_future(engine: Engine, change: str, restart: bool, is_kept: bool) -> None:
    (original,) = add_jobs(engine, Job("t", delay="7d"))
    with engine.begin() as connection:
        connection.execute(text(f"UPDATE job SET {change}"))
        copy_id = brooq.replay(connection, original, restart=restart).id

    copy = job_row(engine, copy_id)
    assert copy["available_at"] == (job_row(engine, original)["available_at"] if is_kept else copy["created_at"])


def install_skip_trigger(engine: Engine, command: str) -> None:
    """Have a trigger skip each row that *command* is about to write."""
    with engine.begin() as connection:
        connection.execute(text("CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'"))
        connection.execute(text(f"CREATE TRIGGER keep BEFORE {command} ON job FOR EACH ROW EXECUTE FUNCTION keep()"))


@pytest.mark.extended
def test_cancel_skipped_by_trigger_raises(engine: Engine, session: Session) -> None:
    job_id = create_job_in_state(engine, "pending")
    install_skip_trigger(engine, "UPDATE")

    with pytest.raises(BrooqError, match=f"could not cancel job {job_id} after 50 tries; check triggers"):
        brooq.cancel(session, job_id)
    assert session.scalar(text("SELECT state FROM job")) == "pending"


@pytest.mark.extended
def test_replay_skipped_by_trigger_raises(engine: Engine, session: Session) -> None:
    job_id = create_job_in_state(engine, "dead")
    install_skip_trigger(engine, "INSERT")

    with pytest.raises(BrooqError, match=f"could not insert or find the replay of job {job_id} after 50 tries"):
        brooq.replay(session, job_id)
    assert session.scalar(text("SELECT count(*) FROM job")) == 1


def replay(engine: Engine, job_id: UUID) -> UUID:
    with engine.begin() as connection:
        return brooq.replay(connection, job_id).id


def copies(engine: Engine) -> dict[UUID, UUID]:
    return {UUID(job.meta["replays"]): job.id for job in committed_jobs(engine) if job.meta}


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_child_of_a_failed_or_deleted_parent_cannot_be_replayed(engine: Engine, session: Session) -> None:
    parent, child = add_jobs(engine, *chain(2))
    end(engine, "dead", parent)
    resolve(engine)

    with pytest.raises(InvalidJob, match=f"{parent} is dead"):
        brooq.replay(session, child)
    session.execute(text("DELETE FROM job WHERE state = 'dead'"))
    with pytest.raises(InvalidJob, match=f"{parent} is deleted"):
        brooq.replay(session, child)


@pytest.mark.extended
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


@pytest.mark.extended
def test_repeated_replay_does_not_wait_for_another(engine: Engine, session: Session) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    end(engine, "dead", job_id)
    copy = replay(engine, job_id)
    brooq.replay(session, job_id)

    with engine.begin() as connection:
        connection.execute(text("SET LOCAL lock_timeout = '1s'"))
        assert brooq.replay(connection, job_id).id == copy


@pytest.mark.extended
def test_bulk_replay_rebuilds_a_canceled_graph(engine: Engine) -> None:
    ids = add_jobs(engine, *chain(3))
    other_parent, other_child = add_jobs(engine, *chain(2))
    end(engine, "canceled", *ids, other_parent, other_child)
    counts = BulkResult()

    replay_jobs(transactions_on(engine), IdList([*ids, other_child]), counts=counts)

    assert counts == BulkResult(changed=3, ineligible=1)
    resolve(engine)
    assert statuses(engine, *(copies(engine)[job_id] for job_id in ids)) == ["ready", "blocked", "blocked"]


@pytest.mark.extended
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
