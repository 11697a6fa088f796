"""When a handler's transaction begins and ends, what its commit wakes, and which session it uses."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_rows, create_probe_table
from tests.support.sync_async import IDLE, MakeHarness, only_sync, write_effect
from tests.support.transaction_cases import Note
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.extended


OWN_ROW_CHANGES: dict[str, Callable[[Session, brooq.Claim], object]] = {
    "cancel": lambda session, claim: brooq.cancel(session, claim.id),
    "delete": lambda session, claim: session.execute(text("DELETE FROM job WHERE id = :id"), {"id": claim.id}),
    "done": lambda session, claim: session.execute(
        text("UPDATE job SET state = 'done' WHERE id = :id"), {"id": claim.id}
    ),
}


def test_no_transaction_is_open_before_first_statement(make_harness: MakeHarness) -> None:
    harness = make_harness()
    running, resume = threading.Event(), threading.Event()

    def handle(_: brooq.Claim, session: Session) -> None:
        running.set()
        harness.wait(resume)
        write_effect(session, 1)

    harness.transactional("t", handle)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    assert running.wait(WAIT_TIMEOUT)
    eventually(lambda: harness.scalar(IDLE) == 0)  # the worker's own transactions are short
    resume.set()
    harness.wait_for_state(job_id, "done")


def test_fence_is_last_statement_before_commit(make_harness: MakeHarness) -> None:
    harness = make_harness(level="AUTOCOMMIT")
    last: dict[Any, str] = {}
    before_commit: list[str] = []
    event.listen(
        harness.sync_engine,
        "before_cursor_execute",
        lambda connection, _cursor, statement, *_: last.__setitem__(connection, statement),
    )
    event.listen(harness.sync_engine, "commit", lambda connection: before_commit.append(last.get(connection, "")))

    def handle(claim: brooq.Claim, session: Session) -> None:
        session.begin_nested()
        session.add_all([Note(n=1), brooq.Job("added", idempotency_key="a")])
        claim.chain(brooq.Job("chained"), brooq.Job("chained", idempotency_key="b"))

    harness.transactional("t", handle)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    harness.wait_for_state(job_id, "done")
    assert harness.notes() == [1]
    assert [len(harness.jobs(topic)) for topic in ("added", "chained")] == [1, 2]
    (fence,) = [statement for statement in before_commit if "INSERT INTO note" in statement or "outcome" in statement]
    assert "UPDATE job SET" in fence


@only_sync
def test_freed_slot_is_filled_without_polling(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, poll_interval="10m")
    harness.transactional("t", lambda claim, session: write_effect(session, claim.payload), as_handler=True)
    harness.add(*(brooq.Job("t", n) for n in range(20)))

    harness.start()

    eventually(lambda: harness.notes() == list(range(20)))


@only_sync
def test_custom_session_factory_is_used(make_harness: MakeHarness) -> None:
    factory = sessionmaker(autobegin=False, info={"owner": "application"})
    harness = make_harness(queue_options={"session_factory": factory})
    factory.configure(bind=harness.queue_engine)
    seen: list[str] = []

    def handle(_: brooq.Claim, session: Session) -> None:
        seen.append(session.info["owner"])
        write_effect(session, 1)

    harness.transactional("t", handle)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    harness.wait_for_state(job_id, "done")
    assert (seen, harness.notes()) == (["application"], [1])


@pytest.mark.parametrize("name", OWN_ROW_CHANGES)
def test_handler_modifying_own_row_is_rolled_back(engine: Engine, make_queue: MakeQueue, name: str) -> None:
    create_probe_table(engine)
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=2)

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        session.execute(text("INSERT INTO probe (n) VALUES (1)"))
        OWN_ROW_CHANGES[name](session, claim)

    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"]) == ("dead", 1, 0)
    assert "raise brooq.CancelJob" in row["last_error"]
    assert count_rows(engine) == 0
