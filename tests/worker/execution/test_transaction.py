"""A transactional handler's writes are committed with its job's outcome: exactly once, and only by the job's owner."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from tests.support.commit_faults import AtFirstCommit, terminate_backend
from tests.support.paused_jobs import PausedJob
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_rows, create_probe_table
from tests.support.sync_async import IDLE, MakeHarness, QueueHarness, only_sync, write_effect
from tests.support.transaction_cases import CASES, SECRET, TAKEN, Action, Case, Note
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

TERMINATE_DISPATCHER = (
    "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
    " WHERE datname = current_database() AND pid <> pg_backend_pid() AND query LIKE '%picked%'"
)


OWN_ROW_CHANGES: dict[str, Callable[[Session, brooq.Claim], object]] = {
    "cancel": lambda session, claim: brooq.cancel(session, claim.id),
    "delete": lambda session, claim: session.execute(text("DELETE FROM job WHERE id = :id"), {"id": claim.id}),
    "done": lambda session, claim: session.execute(
        text("UPDATE job SET state = 'done' WHERE id = :id"), {"id": claim.id}
    ),
}


def run(harness: QueueHarness, cases: dict[str, Case]) -> dict[str, tuple[Any, ...]]:
    """Run *cases* in order, each followed by an unrelated job, and return their results."""
    with harness.engine.begin() as connection:
        connection.execute(text("INSERT INTO note VALUES (:n)"), {"n": TAKEN})
    numbers = {name: n for n, name in enumerate(cases)}
    for name, n in numbers.items():

        def handle(claim: brooq.Claim, session: Session, n: int = n, action: Action = cases[name].action) -> None:
            write_effect(session, n)
            action(session)

        harness.transactional(f"case.{n}", handle)
    harness.transactional("unrelated", lambda claim, session: write_effect(session, claim.payload), as_handler=True)
    harness.add(*(job for n in numbers.values() for job in (brooq.Job(f"case.{n}"), brooq.Job("unrelated", 500 + n))))
    harness.start()
    # About 140 sequential jobs, which can take a minute on a busy machine.
    eventually(lambda: not harness.scalar("SELECT count(*) FROM job WHERE topic = 'unrelated' AND state <> 'done'"))
    notes = set(harness.notes())
    assert {500 + n for n in numbers.values()} <= notes
    results = {}
    for name, n in numbers.items():
        (job,) = harness.jobs(f"case.{n}")
        harness.wait_for_state(job.id, "done", "failed", "dead", "canceled")
        (job,) = harness.jobs(f"case.{n}")
        error = job.last_error or ""
        if SECRET not in error:
            error = error[: len(cases[name].error)]
        results[name] = (job.state, error, n in notes, harness.outcomes(f"case.{n}"))
    return results


def expected(cases: dict[str, Case]) -> dict[str, tuple[Any, ...]]:
    return {
        name: (case.state, case.error, case.state == "done", {case.label or case.state: 1})
        for name, case in cases.items()
    }


COMMON_CASES = {
    name: CASES[name]
    for name in (
        "return",
        "it raises",
        "CancelJob",
        "SQL error swallowed",
        "SQL error in a savepoint",
        "flush failed, swallowed",
        "flush failed, swallowed, then a write",
        "session.commit()",
        "session.commit(), swallowed, then a write",
        "session.rollback(), swallowed, then a write",
        "connection.commit()",
    )
}


@pytest.mark.parametrize(
    ("make_harness", "level", "cases"),
    [
        ("sync", None, COMMON_CASES),
        pytest.param("sync", None, CASES, marks=pytest.mark.extended),
        pytest.param("async", None, CASES, marks=pytest.mark.extended),
        pytest.param("sync", "AUTOCOMMIT", CASES, marks=pytest.mark.extended),
        pytest.param("async", "SERIALIZABLE", CASES, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_writes_and_outcome_are_atomic(make_harness: MakeHarness, level: str | None, cases: dict[str, Case]) -> None:
    harness = make_harness(level=level, workers=1, backoff_base="1h", backoff_max="1h")

    assert run(harness, cases) == expected(cases)

    eventually(lambda: harness.sync_engine.pool.checkedout() == 0)  # type: ignore[attr-defined] # a QueuePool
    eventually(lambda: harness.scalar(IDLE) == 0)


@pytest.mark.parametrize(
    ("make_harness", "level"),
    [
        ("async", None),
        pytest.param("sync", "REPEATABLE READ", marks=pytest.mark.extended),
        pytest.param("async", "AUTOCOMMIT", marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_added_jobs_are_committed_only_on_success(make_harness: MakeHarness, level: str | None) -> None:
    harness = make_harness(workers=1, level=level, max_attempts=1)

    def handle(claim: brooq.Claim, session: Session) -> None:
        first, second = brooq.Job("unkeyed", claim.payload), brooq.Job("keyed", claim.payload, idempotency_key="k")
        session.add_all([first, second])
        session.add(again := brooq.Job("keyed", "again", idempotency_key="k"))
        session.flush()
        assert (first.created, second.created, again.created) == (True, claim.payload != "second", False)
        if claim.payload == "bad":
            raise ValueError("no")

    harness.transactional("t", handle, as_handler=True)
    ids = harness.add(brooq.Job("t", "bad"), brooq.Job("t", "first"), brooq.Job("t", "second"))
    harness.start()

    assert [harness.wait_for_state(job_id, "done", "dead")["state"] for job_id in ids] == ["dead", "done", "done"]
    assert [job.payload for job in harness.jobs("unkeyed")] == ["first", "second"]
    assert [job.payload for job in harness.jobs("keyed")] == ["first"]


@only_sync
def test_canceled_job_is_rolled_back(make_harness: MakeHarness) -> None:
    paused = PausedJob(harness := make_harness(workers=1))
    with Session(harness.engine) as session, session.begin():
        assert brooq.cancel(session, paused.job_id)
    before = job_row(harness.engine, paused.job_id)

    paused.assert_rolled_back({"lost": 1})

    assert job_row(harness.engine, paused.job_id) == before
    assert before["state"] == "canceled"


@pytest.mark.parametrize(
    ("make_harness", "taken"),
    [
        ("sync", "locked_by = 'another worker'"),
        pytest.param("sync", "claimed_at = clock_timestamp()", marks=pytest.mark.extended),
        ("async", "claimed_at = clock_timestamp()"),
    ],
    indirect=["make_harness"],
)
def test_reclaimed_job_is_rolled_back(make_harness: MakeHarness, taken: str) -> None:
    paused = PausedJob(harness := make_harness(workers=1))
    with harness.engine.begin() as connection:
        connection.execute(text(f"UPDATE job SET {taken}"))
    before = job_row(harness.engine, paused.job_id)

    paused.assert_rolled_back({"lost": 1})

    assert job_row(harness.engine, paused.job_id) == before
    assert before["state"] == "processing"


@pytest.mark.parametrize(
    ("make_harness", "level"),
    [
        ("sync", None),
        pytest.param("async", "SERIALIZABLE", marks=pytest.mark.extended),
        pytest.param("sync", "AUTOCOMMIT", marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_failed_commit_is_retried_and_writes_once(make_harness: MakeHarness, level: str | None) -> None:
    harness = make_harness(workers=1, level=level)
    commits = AtFirstCommit(harness.sync_engine, terminate_backend)
    harness.transactional("t", lambda _, session: write_effect(session, 1))
    (job_id,) = harness.add(brooq.Job("t"))

    harness.start()

    row = harness.wait_for_state(job_id, "done", "dead")
    assert (row["state"], row["attempts"], commits.calls) == ("done", 2, 1)
    assert row["last_error"].startswith("OperationalError")
    assert (harness.notes(), harness.outcomes("t")) == ([1], {"failed": 1, "done": 1})


@pytest.mark.parametrize(
    ("make_harness", "outage"),
    [
        ("sync", False),
        pytest.param("sync", True, marks=pytest.mark.extended),
        pytest.param("async", False, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_lost_commit_response_is_resolved(make_harness: MakeHarness, *, outage: bool) -> None:
    harness = make_harness(workers=1)

    def commit_and_lose(connection: Connection) -> None:
        connection.connection.dbapi_connection.commit()  # type: ignore[union-attr]
        if outage:
            with harness.engine.begin() as other:
                other.execute(text(TERMINATE_DISPATCHER))
        raise OperationalError("COMMIT", {}, ConnectionError("no response"))

    commits = AtFirstCommit(harness.sync_engine, commit_and_lose)
    harness.transactional("t", lambda _, session: write_effect(session, 1))
    (job_id,) = harness.add(brooq.Job("t"))

    harness.start()

    row = harness.wait_for_state(job_id, "done", "dead")
    assert (harness.notes(), harness.outcomes("t"), commits.calls) == ([1], {"done": 1}, 1)
    assert (row["state"], row["attempts"]) == ("done", 1)


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
@only_sync
def test_freed_slot_is_filled_without_polling(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, poll_interval="10m")
    harness.transactional("t", lambda claim, session: write_effect(session, claim.payload), as_handler=True)
    harness.add(*(brooq.Job("t", n) for n in range(20)))

    harness.start()

    eventually(lambda: harness.notes() == list(range(20)))


@pytest.mark.extended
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


@pytest.mark.extended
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
