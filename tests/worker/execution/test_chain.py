"""Chained jobs and ``on_success`` callbacks take effect in the transaction that marks the job done, or not at all."""

from __future__ import annotations

import json
import logging
import threading
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, create_engine, event, text
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from tests.support.attempts import SINGLE_ATTEMPT, register, run_one
from tests.support.databases import IN_CURRENT_DATABASE
from tests.support.sync_async import MakeHarness, QueueHarness, only_sync, write_effect
from tests.support.waiting import eventually, job_row

LOCK_WAIT = (
    "SELECT extract(epoch FROM max(clock_timestamp() - waitstart))::float FROM pg_locks "
    f"WHERE NOT granted AND {IN_CURRENT_DATABASE}"
)
WAIT_STARTS = f"SELECT waitstart FROM pg_locks WHERE NOT granted AND waitstart IS NOT NULL AND {IN_CURRENT_DATABASE}"


@pytest.mark.parametrize(
    ("make_harness", "level", "transactional"),
    [
        ("sync", None, False),
        pytest.param("async", "REPEATABLE READ", False, marks=pytest.mark.extended),
        pytest.param("sync", "SERIALIZABLE", True, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_chained_jobs_are_enqueued_on_success(
    make_harness: MakeHarness, level: str | None, *, transactional: bool
) -> None:
    harness = make_harness(level=level, **SINGLE_ATTEMPT)

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next", 1), brooq.Job("next", 2, priority=1))
        claim.chain(brooq.Job("next", 3, delay=timedelta(hours=1)))
        assert harness.jobs("next") == []

    row = run_one(harness, handle, transactional=transactional)

    assert row["state"] == "done"
    jobs = harness.jobs("next")
    assert [(job.payload, job.priority) for job in jobs] == [(1, 0), (2, 1), (3, 0)]
    assert {job.meta["chained_by"] for job in jobs} == {str(row["id"])}
    assert jobs[2].available_at - jobs[2].updated_at == timedelta(hours=1)


@pytest.mark.parametrize(
    ("make_harness", "error", "state", "transactional"),
    [
        ("sync", ValueError("no"), "failed", False),
        pytest.param("async", brooq.PreserveAttempt(), "failed", True, marks=pytest.mark.extended),
        pytest.param("async", brooq.CancelJob(), "canceled", False, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_failed_attempt_discards_chained_jobs(
    make_harness: MakeHarness, error: BaseException, state: str, *, transactional: bool
) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)
    called: list[Any] = []

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next"))
        claim.on_success(called.append)
        raise error

    row = run_one(harness, handle, transactional=transactional)

    assert (row["state"], harness.jobs("next"), called) == (state, [], [])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_harness", "transactional"),
    [
        ("sync", False),
        pytest.param("async", False, marks=pytest.mark.extended),
        pytest.param("sync", True, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_canceled_job_discards_chain_and_callbacks(make_harness: MakeHarness, *, transactional: bool) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)
    called: list[Any] = []

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next"))
        claim.on_success(harness.callback(lambda session: write_effect(session, 2)))
        claim.on_success(harness.callback(called.append))
        with Session(harness.engine) as session, session.begin():
            assert brooq.cancel(session, claim.id)

    register(harness, handle, transactional=transactional)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    harness.wait_for_state(job_id, "canceled")
    assert harness.outcomes("t") == {"lost": 1}
    assert (harness.jobs("next"), harness.notes()) == ([], [])


@only_sync
def test_lost_lease_discards_chain(make_harness: MakeHarness) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next"))
        with harness.engine.begin() as connection:
            connection.execute(text("UPDATE job SET locked_by = 'other'"))

    harness.ordinary("t", handle)
    harness.add(brooq.Job("t"))
    harness.start()

    eventually(lambda: harness.outcomes("t") == {"lost": 1})
    assert harness.jobs("next") == []


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_harness", "level", "transactional"),
    [
        ("async", "REPEATABLE READ", False),
        pytest.param("sync", None, False, marks=pytest.mark.extended),
        pytest.param("sync", "SERIALIZABLE", True, marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_chained_duplicate_is_ignored(make_harness: MakeHarness, level: str | None, *, transactional: bool) -> None:
    harness = make_harness(level=level, **SINGLE_ATTEMPT)
    harness.add(brooq.Job("next", "existing", idempotency_key="a"))
    jobs: list[brooq.Job] = []

    def handle(claim: brooq.Claim) -> None:
        jobs.extend(brooq.Job("next", "new", idempotency_key=key) for key in ("a", "b", "b"))
        claim.chain(*jobs)
        claim.chain(jobs[1])

    assert run_one(harness, handle, transactional=transactional)["state"] == "done"

    assert [(job.payload, job.idempotency_key) for job in harness.jobs("next")] == [("existing", "a"), ("new", "b")]
    assert [job.created for job in jobs] == [False, True, False]


@contextmanager
def longest_lock_wait(harness: QueueHarness) -> Any:
    """Yield a function that returns the longest lock wait seen, in seconds."""
    waits = [0.0]
    stop = threading.Event()

    def watch() -> None:
        while not stop.wait(0.01):
            waits.append(harness.scalar(LOCK_WAIT) or 0.0)

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield lambda: max(waits)
    finally:
        stop.set()
        watcher.join()


@pytest.mark.extended
@only_sync
def test_contended_debounce_key_does_not_deadlock_the_application(make_harness: MakeHarness) -> None:
    def debounced(key: str, payload: str) -> brooq.Job:
        return brooq.Job("next", payload, debounce_key=key)

    harness = make_harness(**SINGLE_ATTEMPT)
    register(harness, lambda claim: claim.chain(debounced("a", "ours"), debounced("b", "ours")), transactional=False)
    (job_id,) = harness.add(brooq.Job("t"))
    with harness.engine.begin() as connection:
        brooq.enqueue(connection, debounced("b", "theirs"))
        harness.start()
        eventually(lambda: harness.column(WAIT_STARTS))
        brooq.enqueue(connection, debounced("a", "theirs"))

    eventually(lambda: job_row(harness.engine, job_id)["state"] != "processing")
    assert [job.payload for job in harness.jobs("next")] == ["ours", "ours"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_harness", "transactional", "committed"),
    [("sync", False, True), ("sync", True, False), ("async", True, True)],
    indirect=["make_harness"],
)
def test_contended_key_is_retried_with_short_lock_waits(
    make_harness: MakeHarness, *, transactional: bool, committed: bool
) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)
    register(
        harness, lambda claim: claim.chain(brooq.Job("next", "ours", idempotency_key="k")), transactional=transactional
    )
    (job_id,) = harness.add(brooq.Job("t"))
    with longest_lock_wait(harness) as longest, Session(harness.engine) as session:
        session.add(brooq.Job("next", "theirs", idempotency_key="k"))
        session.flush()
        harness.start()
        # Wait for the third try.
        starts: set[Any] = set()
        eventually(lambda: starts.update(harness.column(WAIT_STARTS)) or len(starts) >= 3)  # type: ignore[func-returns-value]
        assert job_row(harness.engine, job_id)["state"] == "processing"
        session.commit() if committed else session.rollback()
        harness.wait_for_state(job_id, "done")

    assert [job.payload for job in harness.jobs("next")] == ["theirs" if committed else "ours"]
    assert 0.1 < longest() < 1.0
    assert harness.outcomes("t") == {"done": 1}
    assert harness.scalar("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()") == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_harness", "first", "transactional"),
    [("sync", (), False), ("async", (brooq.Job("u"),), False), ("sync", (), True)],
    indirect=["make_harness"],
)
def test_chain_after_handler_returned_is_rejected(
    make_harness: MakeHarness, first: tuple[brooq.Job, ...], *, transactional: bool
) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)
    claims: list[brooq.Claim] = []

    def body(claim: brooq.Claim) -> None:
        claims.append(claim)
        claim.chain(*(brooq.Job(job.topic) for job in first))

    run_one(harness, body, transactional=transactional)

    with pytest.raises(brooq.LifecycleError, match=r"chain\(\) was called after the handler of t .* had returned"):
        claims[0].chain(brooq.Job("u"))
    with pytest.raises(brooq.LifecycleError, match=r"on_success\(\) was called after"):
        claims[0].on_success(print)


@pytest.mark.extended
@only_sync
def test_chained_jobs_run_without_polling(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, poll_interval="10m")
    harness.ordinary("0", lambda claim: claim.chain(brooq.Job("1")))
    harness.ordinary("1", lambda claim: claim.chain(brooq.Job("2", idempotency_key="k")))
    harness.transactional("2", lambda _, session: write_effect(session, 1))
    harness.add(brooq.Job("0"))

    harness.start()

    eventually(lambda: harness.notes() == [1])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_harness", "transactional"), [("sync", False), ("async", True)], indirect=["make_harness"]
)
def test_result_rejected_by_server_is_dropped(
    make_harness: MakeHarness, caplog: pytest.LogCaptureFixture, *, transactional: bool
) -> None:
    harness = make_harness(engine_options={"json_serializer": lambda value: "1" + "0" * value}, max_attempts=1)

    def handle(claim: brooq.Claim) -> int:
        claim.chain(brooq.Job("next", 1))
        return 200_000

    if transactional:
        harness.transactional("t", lambda claim, _: handle(claim), keep_result=True)
    else:
        harness.ordinary("t", handle, keep_result=True)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    row = harness.wait_for_state(job_id, "done", "dead")
    assert (row["state"], row["result"], harness.outcomes("t")) == ("done", None, {"done": 1})
    assert len(harness.jobs("next")) == 1
    assert [record for record in caplog.records if record.levelno == logging.ERROR and "result" in record.message]


@pytest.mark.extended
@only_sync
def test_session_of_a_chain_is_created_in_the_context_of_its_handler(make_harness: MakeHarness) -> None:
    tenant: ContextVar[str] = ContextVar("tenant")

    def make_session() -> Session:
        return Session(harness.sync_engine, info={"tenant": tenant.get()})

    def handle(claim: brooq.Claim) -> None:
        tenant.set("acme")
        claim.chain(brooq.Job("next"))

    harness = make_harness(queue_options={"session_factory": make_session}, **SINGLE_ATTEMPT)

    assert run_one(harness, handle, transactional=False)["state"] == "done"
    assert len(harness.jobs("next")) == 1


@pytest.mark.extended
@only_sync
@pytest.mark.parametrize("source", ["after_begin", "begin", "checkout", "connect_args"])
def test_chain_is_inserted_with_the_settings_of_the_application(
    make_harness: MakeHarness, database_url: URL, source: str
) -> None:
    tenant, sessions, worker_engine = ContextVar("tenant", default=""), sessionmaker(), create_engine(database_url)

    def set_tenant(driver: Any) -> None:
        if tenant.get():
            driver.execute("SELECT set_config('app.tenant', %s, false)", [tenant.get()])

    def handle(claim: brooq.Claim) -> None:
        tenant.set("acme")
        claim.chain(brooq.Job("next"))

    if source == "connect_args":
        options = {"connect_args": {"options": "-c app.tenant=acme"}}
        harness = make_harness(engine_options=options, queue_options={"worker_engine": worker_engine})
    else:
        harness = make_harness(queue_options={"session_factory": sessions})
        target = sessions if source == "after_begin" else harness.sync_engine
        event.listen(target, source, lambda *args: set_tenant(args[0] if source == "checkout" else args[-1].connection))
    with harness.engine.begin() as connection:
        connection.execute(text("ALTER TABLE job ADD tenant text DEFAULT current_setting('app.tenant', true)"))

    run_one(harness, handle, transactional=False)
    worker_engine.dispose()

    assert [job.tenant for job in harness.jobs("next")] == ["acme"]


def strict_serializer(value: Any) -> str:
    def reject(value: object) -> Any:
        raise ValueError(f"cannot serialize {value!r}")

    return json.dumps(value, default=reject)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_harness", "level", "transactional"),
    [("sync", "AUTOCOMMIT", False), ("async", "AUTOCOMMIT", False), ("sync", None, True)],
    indirect=["make_harness"],
)
def test_invalid_chained_job_fails_attempt_and_rolls_back(
    make_harness: MakeHarness, level: str | None, *, transactional: bool
) -> None:
    harness = make_harness(level=level, engine_options={"json_serializer": strict_serializer}, **SINGLE_ATTEMPT)

    def handle(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("next", "valid"), job := brooq.Job("next", {}), brooq.Job("next", idempotency_key="k"))
        job.payload["value"] = {1}

    row = run_one(harness, handle, transactional=transactional)

    assert (row["state"], harness.jobs("next")) == ("dead", [])
    assert row["last_error"].startswith("PayloadError")


@pytest.mark.extended
@only_sync
def test_blocked_chain_does_not_hold_up_other_jobs(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=8)
    with harness.engine.connect() as other:
        brooq.enqueue(other, blocked := brooq.Job("blocked"))
        first, *others = start_parents(harness, blocked, brooq.Job("next"), None)
        for job_id in [*others, *harness.add(brooq.Job("t", 2))]:
            harness.wait_for_state(job_id, "done")
        assert job_row(harness.engine, first)["state"] == "processing"

    assert (harness.outcomes("t"), len(harness.jobs("blocked"))) == ({"done": 4}, 1)


@pytest.mark.extended
@only_sync
def test_rejected_chain_fails_only_its_own_attempt(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=8)
    with harness.engine.begin() as connection:
        connection.execute(text("ALTER TABLE job ADD CONSTRAINT not_bad CHECK (topic <> 'bad')"))

    ids = start_parents(harness, brooq.Job("bad"), brooq.Job("next"), None)

    assert "not_bad" in harness.wait_for_state(ids[0], "dead")["last_error"]
    assert (harness.outcomes("t"), len(harness.jobs("next"))) == ({"dead": 1, "done": 2}, 1)


def start_parents(harness: QueueHarness, *chained: brooq.Job | None) -> list[UUID]:
    """Start a parent for each of *chained*, and return their ids."""

    def handle(claim: brooq.Claim) -> None:
        if job := chained[claim.payload]:
            claim.chain(job)

    harness.ordinary("t", handle, max_attempts=1, as_handler=True)
    ids = harness.add(*(brooq.Job("t", n) for n in range(len(chained))))
    harness.start()
    return ids
