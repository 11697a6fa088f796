"""A replay continues its job: waits, messages that race with it, and unique keys."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.admin.bulk import BulkResult, IdList, replay_jobs
from sqlalchemy_brooq.admin.details import get_details
from sqlalchemy_brooq.admin.redact import Redactor
from sqlalchemy_brooq.db.sql.retention import delete_jobs
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.testing import advance, drain, fake_claim, run_job
from sqlalchemy_brooq.worker.services.messages import MessageResolver
from tests.support.catalogs import run_sql
from tests.support.graphs import end, resolve
from tests.support.queues import MakeQueue, add_jobs, count_rows, transactions_on
from tests.support.waiting import eventually, job_row


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    """A queue whose topic ``receiver`` waits for the message ``m``, with the payload as the timeout."""
    queue = make_queue(engine, max_attempts=1)
    queue.register("receiver", lambda claim: claim.receive("m", timeout=claim.payload), keep_result=True)
    return queue


def cancel_and_replay(engine: Engine, job_id: UUID, **options: Any) -> UUID:
    with engine.begin() as connection:
        brooq.cancel(connection, job_id)
        return brooq.replay(connection, job_id, **options).id


def send(engine: Engine, job_id: UUID, value: Any) -> bool:
    with engine.begin() as connection:
        return brooq.send(connection, job_id, "m", value)


def run(engine: Engine, queue: brooq.Queue) -> list[str]:
    with Session(engine) as session, session.begin():
        return [record.outcome for record in drain(session, queue)]


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["cancel", "timeout"])
def test_wait_starts_again(session: Session, queue: brooq.Queue, cause: str) -> None:
    run_job(session, queue, job := Job("receiver", "3h"))
    advance(session, "1h" if cause == "cancel" else "3h")
    drain(session, queue)
    brooq.cancel(session, job.id)
    assert not brooq.send(session, job.id, "m", 0)
    copy = session.get_one(Job, brooq.replay(session, job.id).id)

    assert [record.delay for record in drain(session, queue)] == [timedelta(hours=3)]
    assert brooq.send(session, job.id, "m", 1)
    drain(session, queue)
    assert copy.result == 1


@pytest.mark.extended
def test_send_finds_the_latest_copy_after_retention(engine: Engine, queue: brooq.Queue) -> None:
    (first,) = add_jobs(engine, Job("receiver", "1h"))
    last = cancel_and_replay(engine, cancel_and_replay(engine, cancel_and_replay(engine, first)))
    run_sql(engine, "DELETE FROM job WHERE state = 'canceled'")

    assert [send(engine, first, value) for value in (1, 2)] == [True, False]
    assert (run(engine, queue), job_row(engine, last)["result"]) == (["done"], 1)


@pytest.mark.parametrize("restart", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_message_commits_after_two_replays(engine: Engine, session: Session, queue: brooq.Queue, restart: bool) -> None:
    (first,) = add_jobs(engine, Job("receiver", "1h"))
    assert brooq.send(session, first, "m", 1)
    last = cancel_and_replay(engine, cancel_and_replay(engine, first, restart=restart))
    assert run(engine, queue) == ["requeued"]
    session.commit()

    assert run(engine, queue) == ([] if restart else ["done"])
    assert job_row(engine, last)["result"] == (None if restart else 1)


def test_message_is_resolved_while_the_replay_is_open(engine: Engine, session: Session, queue: brooq.Queue) -> None:
    (first,) = add_jobs(engine, Job("receiver", "1h"))
    with engine.connect() as sender:
        assert brooq.send(sender, first, "m", 1)
        end(engine, "dead", first)
        copy = brooq.replay(session, first).id
        sender.commit()
    resolve(engine)
    session.commit()

    assert not send(engine, copy, 2)
    assert (run(engine, queue), job_row(engine, copy)["result"]) == (["done"], 1)


@pytest.mark.extended
def test_resolver_does_not_wait_for_the_message_of_a_copy(engine: Engine, session: Session) -> None:
    """Two resolvers that each had the message of the other's copy would deadlock."""
    (first,) = add_jobs(engine, Job("receiver"))
    assert send(engine, first, 1)
    copy = cancel_and_replay(engine, first)
    session.execute(text("UPDATE brooq_message SET resolved = true WHERE job_id = :id"), {"id": copy})

    with engine.begin() as connection:
        connection.execute(text("SET LOCAL lock_timeout = '100ms'"))
        resolver = MessageResolver(connection)
        resolver.run(None)
    session.commit()

    assert not resolver.rejected
    assert session.scalar(text("SELECT bool_and(resolved) FROM brooq_message"))


@pytest.mark.extended
def test_message_sent_during_the_replay_outlasts_the_original(
    engine: Engine, session: Session, queue: brooq.Queue
) -> None:
    @queue.handler("t", keep_result=True)
    def handle(claim: Claim) -> Any:
        claim.sleep("trial", "30d")
        return claim.receive("m", timeout=0)

    (first,) = add_jobs(engine, Job("t"))
    brooq.cancel(session, first)
    copy = brooq.replay(session, first).id
    assert send(engine, first, 1)
    resolve(engine)
    session.commit()
    assert run(engine, queue) == ["requeued"]

    session.execute(delete_jobs(JOB.c.id == first))
    advance(session, "30d")
    drain(session, queue)
    assert session.get_one(Job, copy).result == 1


@pytest.mark.parametrize("commits", [True, pytest.param(False, marks=pytest.mark.extended)])
def test_open_sender_postpones_the_timeout_of_the_copy(
    engine: Engine, session: Session, queue: brooq.Queue, commits: bool
) -> None:
    (first,) = add_jobs(engine, Job("receiver", "0"))
    assert brooq.send(session, first, "m", 1)
    copy = cancel_and_replay(engine, first)
    queue.start()
    eventually(lambda: job_row(engine, copy)["receiving"])
    (session.commit if commits else session.rollback)()

    eventually(lambda: job_row(engine, copy)["state"] == ("done" if commits else "dead"))
    details = get_details(transactions_on(engine), first, Redactor(), timeout=timedelta(0))
    assert [message.state for message in details.messages] == ["sent"] * commits


def test_first_of_two_senders_wins_across_a_replay(engine: Engine, session: Session, queue: brooq.Queue) -> None:
    (first,) = add_jobs(engine, Job("receiver", "1h"))
    assert brooq.send(session, first, "m", 1)
    copy = cancel_and_replay(engine, cancel_and_replay(engine, first))
    assert run(engine, queue) == ["requeued"]
    with ThreadPoolExecutor() as pool:
        second = pool.submit(send, engine, copy, 2)
        waiting = "pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        eventually(lambda: second.done() or count_rows(engine, waiting))
        session.commit()
        assert not second.result()

    assert (run(engine, queue), job_row(engine, copy)["result"]) == (["done"], 1)


@pytest.mark.extended
def test_restart_spares_the_descendants(engine: Engine, queue: brooq.Queue) -> None:
    queue.register("parent", lambda _: None)
    (parent,) = add_jobs(engine, Job("parent"))
    (child,) = add_jobs(engine, Job("receiver", "0", depends_on=[parent]))
    assert send(engine, child, 1)
    end(engine, "dead", parent)
    resolve(engine)

    cancel_and_replay(engine, parent, restart=True)
    assert run(engine, queue) == ["done", "done"]


@pytest.mark.extended
def test_replay_keeps_its_unique_key(engine: Engine, session: Session) -> None:
    dead = []
    for _ in range(3):
        dead += add_jobs(engine, Job("t", unique_key="k"))
        end(engine, "dead", dead[-1])
    counts = BulkResult()

    replay_jobs(transactions_on(engine), IdList(dead), counts=counts)

    assert counts == BulkResult(changed=1, duplicate=2)
    holder = brooq.replay(session, dead[0]).id
    assert brooq.replay(session, dead[1]) == brooq.enqueue(session, Job("t", unique_key="k")) == (holder, False)
    brooq.cancel(session, holder)
    assert brooq.replay(session, dead[1]).created


@pytest.mark.extended
def test_copy_with_two_keys_can_be_merged(engine: Engine, session: Session) -> None:
    (job_id,) = add_jobs(engine, Job("t", unique_key="k"))
    with Session(engine) as other:
        copy = other.get_one(Job, cancel_and_replay(engine, job_id))
    assert session.merge(copy).unique_key == "k"


@pytest.mark.extended
def test_fake_claim_has_an_original_id() -> None:
    with fake_claim() as claim, fake_claim(original_id=UUID(int=1)) as copy:
        assert (claim.original_id, copy.original_id) == (claim.id, UUID(int=1))
