"""Transactional handlers: what they wrote and what became of their job are both there, or neither is."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from tests.support.sync_async import IDLE, LEVELS, MakeHarness, QueueHarness, only_async, only_sync, write_effect
from tests.support.transaction_cases import CASES, SECRET, TAKEN, Case, Deed, Note
from tests.support.waiting import WAIT_TIMEOUT, eventually


def run(harness: QueueHarness, cases: dict[str, Case]) -> dict[str, tuple[Any, ...]]:
    """Run *cases* one after the other, an innocent job between any two, and return what came of each."""
    with harness.engine.begin() as connection:
        connection.execute(text("INSERT INTO note VALUES (:n)"), {"n": TAKEN})
    numbers = {name: n for n, name in enumerate(cases)}
    for name, n in numbers.items():

        def handle(claim: brooq.Claim, session: Session, n: int = n, deed: Deed = cases[name].deed) -> None:
            write_effect(session, n)
            deed(session)

        harness.transactional(f"case.{n}", handle)
    harness.transactional("innocent", lambda claim, session: write_effect(session, claim.payload))
    harness.add(*(job for n in numbers.values() for job in (brooq.Job(f"case.{n}"), brooq.Job("innocent", 500 + n))))
    harness.start()
    # A hundred and forty jobs, one after the other: on a busy machine that is a matter of a minute.
    eventually(lambda: not harness.scalar("SELECT count(*) FROM job WHERE topic = 'innocent' AND state <> 'done'"))
    notes = set(harness.notes())
    assert {500 + n for n in numbers.values()} <= notes
    found = {}
    for name, n in numbers.items():
        (job,) = harness.jobs(f"case.{n}")
        harness.wait_for_state(job.id, "done", "failed", "canceled")
        (job,) = harness.jobs(f"case.{n}")
        error = job.last_error or ""
        if SECRET not in error:
            error = error[: len(cases[name].error)]
        found[name] = (job.state, error, n in notes, harness.outcomes(f"case.{n}"))
    return found


def expected(cases: dict[str, Case]) -> dict[str, tuple[Any, ...]]:
    return {
        name: (case.state, case.error, case.state == "done", {case.label or case.state: 1})
        for name, case in cases.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize("level", LEVELS)
def test_whatever_a_handler_does_effect_and_outcome_are_both_there_or_neither_and_the_next_job_is_unharmed(
    make_harness: MakeHarness, level: str | None
) -> None:
    harness = make_harness(level=level, workers=1, backoff_base="1h", backoff_max="1h")

    assert run(harness, CASES) == expected(CASES)

    eventually(lambda: harness.sync_engine.pool.checkedout() == 0)  # type: ignore[attr-defined] # a QueuePool
    eventually(lambda: harness.scalar(IDLE) == 0)


@only_async
@pytest.mark.parametrize("swallowed", [False, True])
def test_an_async_session_refuses_to_end_its_transaction_as_well(make_harness: MakeHarness, *, swallowed: bool) -> None:
    harness = make_harness(workers=1, backoff_base="1h", backoff_max="1h")
    deeds: dict[str, Callable[[AsyncSession], Any]] = {
        "commit": lambda session: session.commit(),
        "rollback": lambda session: session.rollback(),
        "close": lambda session: session.close(),
        "context": lambda session: session.__aexit__(None, None, None),
        "transaction": lambda session: session.get_transaction().commit(),  # type: ignore[union-attr]
        "connection": _connection_committed,
    }

    @harness.queue.handler("t", transactional=True)
    async def handle(claim: brooq.Claim, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO note VALUES (1)"))
        with contextlib.suppress(*([Exception] if swallowed else [])):
            await deeds[claim.payload](session)

    ids = harness.add(*(brooq.Job("t", name) for name in deeds))
    harness.start()

    for job_id in ids:
        assert harness.wait_for_state(job_id, "failed", "done")["last_error"].startswith("TransactionMisused")
    assert harness.notes() == []
    assert harness.outcomes("t") == {"failed": len(deeds)}


async def _connection_committed(session: AsyncSession) -> None:
    await (await session.connection()).commit()


def test_no_transaction_is_open_before_the_handler_begins_to_write(make_harness: MakeHarness) -> None:
    harness = make_harness()
    running, go_on = threading.Event(), threading.Event()

    def handle(_: brooq.Claim, session: Session) -> None:
        running.set()
        harness.wait(go_on)
        write_effect(session, 1)

    harness.transactional("t", handle)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    assert running.wait(WAIT_TIMEOUT)
    eventually(lambda: harness.scalar(IDLE) == 0)  # the engine's own transactions are short
    go_on.set()
    harness.wait_for_state(job_id, "done")


def test_the_fence_is_the_last_statement_before_the_commit(make_harness: MakeHarness) -> None:
    harness = make_harness(level="AUTOCOMMIT")
    last: dict[Any, str] = {}
    at_the_end: list[str] = []
    event.listen(
        harness.sync_engine,
        "before_cursor_execute",
        lambda connection, _cursor, statement, *_: last.__setitem__(connection, statement),
    )
    event.listen(harness.sync_engine, "commit", lambda connection: at_the_end.append(last.get(connection, "")))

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
    (ours,) = [statement for statement in at_the_end if "INSERT INTO note" in statement or "outcome" in statement]
    assert "UPDATE job SET" in ours


def test_a_slot_that_a_transactional_handler_frees_is_filled_at_once(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, poll_interval="10m")
    harness.transactional("t", lambda claim, session: write_effect(session, claim.payload))
    harness.add(*(brooq.Job("t", n) for n in range(20)))

    harness.start()

    eventually(lambda: harness.notes() == list(range(20)))


# -- what it enqueues


@pytest.mark.parametrize("level", LEVELS)
def test_jobs_that_a_handler_adds_exist_if_its_job_is_done(make_harness: MakeHarness, level: str | None) -> None:
    harness = make_harness(workers=1, level=level, max_attempts=1)

    def handle(claim: brooq.Claim, session: Session) -> None:
        first, second = brooq.Job("sync", claim.payload), brooq.Job("keyed", claim.payload, idempotency_key="k")
        session.add_all([first, second])
        session.add(again := brooq.Job("keyed", "again", idempotency_key="k"))
        session.flush()
        assert (first.created, second.created, again.created) == (True, claim.payload != "second", False)
        if claim.payload == "bad":
            raise ValueError("no")

    harness.transactional("t", handle)
    ids = harness.add(brooq.Job("t", "bad"), brooq.Job("t", "first"), brooq.Job("t", "second"))
    harness.start()

    assert [harness.wait_for_state(job_id, "done", "dead")["state"] for job_id in ids] == ["dead", "done", "done"]
    assert [job.payload for job in harness.jobs("sync")] == ["first", "second"]
    assert [job.payload for job in harness.jobs("keyed")] == ["first"]


def test_what_a_handler_enqueues_is_run_at_once(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, poll_interval="10m")
    harness.transactional("t", lambda _, session: session.add(brooq.Job("next")))
    harness.transactional("next", lambda _, session: write_effect(session, 1))
    harness.add(brooq.Job("t"))

    harness.start()

    eventually(lambda: harness.notes() == [1])


@only_sync
def test_the_consumers_own_sessions_are_lent(make_harness: MakeHarness) -> None:
    factory = sessionmaker(autobegin=False, info={"whose": "the consumer's"})
    harness = make_harness(queue_options={"session_factory": factory})
    factory.configure(bind=harness.queue_engine)
    seen: list[str] = []

    def handle(_: brooq.Claim, session: Session) -> None:
        seen.append(session.info["whose"])
        write_effect(session, 1)

    harness.transactional("t", handle)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    harness.wait_for_state(job_id, "done")
    assert (seen, harness.notes()) == (["the consumer's"], [1])
