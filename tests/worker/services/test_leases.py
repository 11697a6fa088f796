"""Renewing, losing and releasing leases, and fencing off stale attempts."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, event, func, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.config.options import HandlerOptions
from sqlalchemy_brooq.queue import queue_state
from sqlalchemy_brooq.states import CANCEL_PREFIX, CHANNEL
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.testing import fake_claim
from sqlalchemy_brooq.worker.claiming.limits import LimitedTopics
from sqlalchemy_brooq.worker.claiming.planner import ClaimPlanner
from sqlalchemy_brooq.worker.execution.attempt import Attempt, Handler
from sqlalchemy_brooq.worker.execution.eventloop import HandlerLoop
from sqlalchemy_brooq.worker.execution.events import EventReporter
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.execution.retirement import Retirement
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from sqlalchemy_brooq.worker.services.dispatcher import Dispatcher
from sqlalchemy_brooq.worker.services.leases import REAP_DELAY_AFTER_OUTAGE, Heartbeat
from sqlalchemy_brooq.worker.services.watchdog import Watchdog
from sqlalchemy_brooq.worker.store import START, Backlog, DispatchResult, JobStore, ReapedJob, SearchResult
from tests.support.catalogs import run_sql
from tests.support.handlers import BlockingHandler
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import await_statements
from tests.support.rows import insert_jobs
from tests.support.run_options import start_with
from tests.support.stores import claim as claim_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

CANCEL = (
    "UPDATE job SET state = 'canceled', updated_at = now()"
    " WHERE id = :id AND state IN ('pending', 'failed', 'processing') RETURNING locked_by"
)


@pytest.mark.parametrize("kind", ["sync", pytest.param("async", marks=pytest.mark.extended)])
def test_long_handler_keeps_lease(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    # With frequent renewals, this lease leaves a busy machine as much time as SHORT_LEASE does.
    monkeypatch.setattr("sqlalchemy_brooq.worker.services.leases.RENEWALS_PER_LEASE", 20)
    recorder = BlockingHandler()
    queue = make_queue(engine, lease="2.1s")
    job_id = recorder.run(engine, queue, kind)

    first = recorder.started[0].lease
    eventually(lambda: recorder.started[0].lease.until > first.until)
    eventually(
        lambda: (
            job_row(engine, job_id)["locked_until"]
            > first.until + (first.until - job_row(engine, job_id)["claimed_at"])
        )
    )
    recorder.release.set()
    eventually(all_settled(engine))

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"]) == ("done", 1, 0)
    assert recorder.causes == []


def test_local_deadline_counts_from_before_the_renewal(engine: Engine, store: JobStore) -> None:
    """The database starts a lease when the statement arrives, however long its response then takes."""
    add_jobs(engine, brooq.Job("t"))
    (claimed,) = claim_jobs(store)
    handler = Handler("t", print, HandlerOptions().resolve(brooq.Config()), is_async=False)
    attempt = Attempt(claimed, handler, lease_end=0.0)
    tracker = AttemptTracker(
        "w1", EventReporter(Metrics(CollectorRegistry())), threading.Event(), threading.Event(), LimitedTopics()
    )
    tracker.add([attempt])
    sent_at: list[float] = []
    event.listen(engine, "before_cursor_execute", lambda *_: sent_at.append(time.monotonic()))
    started_at = time.monotonic()

    Heartbeat(store, tracker, store.lease).run_once()

    lease = store.lease.total_seconds()
    assert started_at + lease <= attempt.lease_end <= sent_at[-1] + lease


@pytest.mark.parametrize("remaining", [-1, 600])
def test_attempt_starts_only_within_its_lease(remaining: float) -> None:
    handler = Handler("t", print, HandlerOptions().resolve(brooq.Config()), is_async=False)

    with fake_claim() as claim:
        assert Attempt(claim, handler, lease_end=time.monotonic() + remaining).start() == (remaining > 0)


@pytest.mark.extended
def test_prefetched_job_does_not_start_after_its_lease_has_expired(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When a frozen process resumes, a handler's thread can take the next job before the watchdog has run."""
    for service in (Heartbeat, Watchdog):
        monkeypatch.setattr(service, "run_once", lambda _: 1.0)
    first, prefetched = add_jobs(engine, brooq.Job("t"), brooq.Job("t"))
    recorder = BlockingHandler()
    queue = make_queue(engine, workers=1, prefetch=1, lease=SHORT_LEASE, reaper_period="1h")
    queue.register("t", recorder.run_sync)
    queue.start()
    eventually(lambda: recorder.started and count_by_state(engine) == {"processing": 2})
    expired = job_row(engine, prefetched)
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        eventually(lambda: connection.scalar(select(func.now() > expired["locked_until"])))

    recorder.release.set()

    eventually(all_settled(engine))
    assert [claim.id for claim in recorder.started] == [first, prefetched]
    assert recorder.started[1].claimed_at > expired["locked_until"]
    assert job_row(engine, prefetched)["attempts"] == 1


@pytest.mark.parametrize("kind", ["sync", pytest.param("async", marks=pytest.mark.extended)])
@pytest.mark.usefixtures("engine_kind")
def test_cancel_interrupts_handler(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease=SHORT_LEASE, workers=1)
    job_id = recorder.run(engine, queue, kind)

    with Session(engine) as session, session.begin():
        assert brooq.cancel(session, job_id)
    canceled = dict(job_row(engine, job_id))

    assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)
    assert [type(cause) for cause in recorder.causes] == [brooq.LeaseLost]
    (other,) = add_jobs(engine, brooq.Job("t"))
    recorder.release.set()
    eventually(lambda: job_row(engine, other)["state"] == "done")  # the slot is free
    assert dict(job_row(engine, job_id)) == canceled


def test_remote_cancel_is_detected_before_next_renewal(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease="10m")
    job_id = recorder.run(engine, queue)

    with engine.begin() as connection:  # raw SQL bypasses the in-process wake-up
        worker = connection.scalar(text(CANCEL), {"id": job_id})

    def notified() -> list[BaseException]:
        with engine.begin() as connection:
            connection.execute(select(func.pg_notify(CHANNEL, f"{CANCEL_PREFIX}{worker}")))
        return recorder.causes

    (cause,) = eventually(notified)  # repeated, because the worker may not be listening yet
    assert isinstance(cause, brooq.LeaseLost)


@pytest.mark.extended
def test_heartbeat_detects_raw_sql_cancel(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease=SHORT_LEASE, wakeup="poll")
    job_id = recorder.run(engine, queue)

    with engine.begin() as connection:
        connection.execute(text(CANCEL), {"id": job_id})

    assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)
    row = job_row(engine, job_id)
    assert row["state"] == "canceled"
    with engine.connect() as connection:  # the lease has not expired, so it was not the watchdog
        assert connection.scalar(text("SELECT now() + interval '500 ms'")) < row["locked_until"]


@pytest.mark.extended
@pytest.mark.usefixtures("engine_kind")
def test_lease_is_lost_when_renewals_fail(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease=SHORT_LEASE, reaper_period="1h")
    job_id = recorder.run(engine, queue)

    with engine.begin() as connection:
        # Blocks all of the worker's statements, like a frozen server.
        connection.execute(text("LOCK TABLE job IN ACCESS EXCLUSIVE MODE"))
        assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)

    assert isinstance(recorder.causes[0], brooq.LeaseLost)
    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["last_error"]) == ("processing", 1, None)


def test_stale_attempt_cannot_settle_next_attempt(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    runs: list[brooq.Claim] = []
    finish_first, finish_second = threading.Event(), threading.Event()
    registry = CollectorRegistry()

    def handle(claim: brooq.Claim) -> None:
        runs.append(claim)
        if len(runs) == 1:
            finish_first.wait(WAIT_TIMEOUT)
            return
        finish_second.wait(WAIT_TIMEOUT)
        raise ValueError("B")

    queue = make_queue(engine, registry=registry, workers=2, lease="30s", backoff_base="1h", backoff_max="1h")
    queue.register("t", handle)
    queue.start()
    eventually(lambda: len(runs) == 1)
    with engine.begin() as connection:  # expire the lease without the worker noticing
        connection.execute(text("UPDATE job SET locked_until = now() - interval '1 s'"))

    eventually(lambda: len(runs) == 2)
    finish_first.set()
    eventually(lambda: registry.get_sample_value("brooq_settle_total", {"topic": "t", "outcome": "lost"}) == 1)
    assert job_row(engine, job_id)["state"] == "processing"
    assert job_row(engine, job_id)["attempts"] == 2
    finish_second.set()

    row = eventually(lambda: (r := job_row(engine, job_id))["state"] == "failed" and r)
    assert "B" in row["last_error"]
    assert registry.get_sample_value("brooq_settle_total", {"topic": "t", "outcome": "done"}) in (None, 0)


def test_job_that_finishes_during_an_outage_is_not_repeated(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The reaper reconnects before the dispatcher does, and finds an expired lease whose outcome is not written yet."""
    monkeypatch.setattr(
        "sqlalchemy_brooq.worker.services.leases.REAP_DELAY_AFTER_OUTAGE", 100 * REAP_DELAY_AFTER_OUTAGE
    )
    monkeypatch.setattr("sqlalchemy_brooq.db.connecting.MAX_RECONNECT_DELAY", 0.05)
    caplog.set_level(logging.INFO)
    disconnected: set[str] = set()
    failures: Counter[str] = Counter()

    @event.listens_for(engine, "before_cursor_execute")
    def fail(*_: object) -> None:
        if (service := threading.current_thread().name.removeprefix("brooq-")) in disconnected:
            failures[service] += 1
            raise ConnectionError

    recorder = BlockingHandler()
    job_id = recorder.run(engine, make_queue(engine, lease="10m"))
    disconnected.update(["reaper", "dispatcher"])
    eventually(lambda: failures["reaper"] and failures["dispatcher"])
    recorder.release.set()
    run_sql(engine, "UPDATE job SET locked_until = now()")

    disconnected.remove("reaper")
    eventually(lambda: "reaper recovered" in caplog.text)
    failures.clear()
    eventually(lambda: failures["dispatcher"] >= 3)
    disconnected.remove("dispatcher")

    eventually(all_settled(engine))
    assert (len(recorder.started), job_row(engine, job_id)["requeues"]) == (1, 0)


def test_outage_is_not_a_cancellation(engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    """The process of a handler that ignores a cancellation is replaced. An outage must not replace every process."""
    monkeypatch.setattr(Heartbeat, "run_once", lambda _: 1.0)
    recorder, retirement = BlockingHandler(interruptible=False), Retirement(request_replacement=lambda _: None)
    add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, watchdog_grace="10ms")
    queue.register("t", recorder.run_sync)
    start_with(queue, retirement=retirement)
    eventually(lambda: recorder.started)
    worker = queue_state(queue).worker
    assert worker is not None

    (attempt,) = worker._tracker.all()
    attempt.lease_end = time.monotonic()
    eventually(lambda: worker.health().hung)
    recorder.release.set()
    queue.stop()

    assert not retirement.has_begun


def test_worker_applies_max_requeues(engine: Engine, make_queue: MakeQueue) -> None:
    insert_jobs(engine, "processing", requeues="1")
    run_sql(engine, "UPDATE job SET locked_until = now()")
    queue = make_queue(engine)
    queue.register("t", lambda claim: None, max_requeues=1)

    queue.start()

    eventually(lambda: "processing" not in count_by_state(engine))
    assert count_by_state(engine) == {"dead": 1}


def test_jobs_of_an_exited_worker_are_requeued_at_once(engine: Engine, make_queue: MakeQueue) -> None:
    insert_jobs(engine, "processing")
    run_sql(engine, "UPDATE job SET locked_by = 'exited', locked_until = now() + interval '1 h'")

    start_with(make_queue(engine), exited_workers=lambda: ["exited"])

    eventually(lambda: count_by_state(engine) == {"pending": 1})


def test_repeated_requeues_are_delayed(engine: Engine, make_queue: MakeQueue) -> None:
    longest = {0: 0, 1: 100, 2: 200, 3: 400, 7: 3_600, 2**31 - 2: 3_600}
    insert = """INSERT INTO job (topic, state, attempts, requeues, claimed_at, locked_by, locked_until)
    SELECT 'other', 'processing', n + 1, n, now(), 'gone', now() FROM unnest(:counts) AS n, generate_series(1, 60)"""
    with engine.begin() as connection:
        connection.execute(text(insert.replace(":counts", f"ARRAY{list(longest)}")))

    with make_queue(engine, lease="100s"):
        eventually(lambda: count_by_state(engine).keys() == {"pending"})

    delay = "extract(epoch FROM available_at - updated_at)"
    with engine.connect() as connection:
        rows = connection.execute(text(f"SELECT requeues - 1, min({delay}), max({delay}) FROM job GROUP BY 1")).all()
    assert len(rows) == len(longest)
    for requeues, least, most in rows:
        assert 0 <= least <= longest[requeues] / 2 <= most <= longest[requeues]


class FakeStore:
    """Loses the response to each claim, and counts orphan searches."""

    lease = timedelta(seconds=30)
    searches = 0

    def search(self, *_: object) -> SearchResult:
        return SearchResult({Backlog(0, "t"): START}, (), datetime.now(UTC), 0.0, {})

    def topic_statuses(self, _: object) -> list[Any]:
        return []

    def settle_and_claim(self, *_: object) -> DispatchResult:
        raise ConnectionError

    def release_orphans(self, _: object) -> list[ReapedJob]:
        self.searches += 1
        return []


def test_shutdown_runs_final_orphan_search() -> None:
    """The server may have committed the claim since the last search, and the next one is due in seconds."""
    wakeup, store = threading.Event(), FakeStore()
    tracker = AttemptTracker(
        "w", EventReporter(Metrics(CollectorRegistry())), wakeup, threading.Event(), LimitedTopics()
    )
    executor = Executor(tracker, cast(Any, None), HandlerLoop(), slots=10)
    planner = ClaimPlanner(["t"], LimitedTopics(), executor.prefetch, 1.0)
    dispatcher = Dispatcher(cast(JobStore, store), {}, planner, tracker, executor, wakeup)
    with pytest.raises(ConnectionError):
        dispatcher.run_once()
    executor.stop_admitting()
    dispatcher.run_once()
    assert store.searches == 1
    assert dispatcher.is_finished()

    dispatcher.stop_claiming()

    assert not dispatcher.is_finished()
    dispatcher.run_once()
    assert store.searches == 2
    assert dispatcher.is_finished()


@pytest.mark.extended
def test_locked_row_does_not_delay_other_jobs(engine: Engine, make_queue: MakeQueue) -> None:
    ids = add_jobs(engine, *(brooq.Job("t", n) for n in range(4)))
    finish = threading.Event()
    started = threading.Barrier(5)

    def handle(claim: brooq.Claim) -> None:
        started.wait(WAIT_TIMEOUT)
        while not finish.is_set():
            claim.wait(0.01)

    queue = make_queue(engine, lease=SHORT_LEASE, reaper_period="50ms")
    queue.register("t", handle)
    queue.start()
    started.wait(WAIT_TIMEOUT)

    with Session(engine) as session, session.begin():
        brooq.cancel(session, ids[0])  # keeps the row locked for longer than the lease
        first = {job_id: job_row(engine, job_id)["locked_until"] for job_id in ids[1:]}
        eventually(
            lambda: all(job_row(engine, job_id)["locked_until"] - first[job_id] > SHORT_LEASE for job_id in ids[1:])
        )
        finish.set()
        eventually(lambda: count_by_state(engine) == {"done": 3, "processing": 1})

    eventually(lambda: count_by_state(engine) == {"done": 3, "canceled": 1})
    assert {job_row(engine, job_id)["attempts"] for job_id in ids} == {1}


def test_outcome_is_written_after_row_is_unlocked(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine)
    job_id = recorder.run(engine, queue)

    with engine.begin() as connection:
        connection.execute(text("SELECT 1 FROM job WHERE id = :id FOR UPDATE"), {"id": job_id})
        recorder.release.set()
        assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)
        await_statements(queue_state(queue).worker_engine(), "outcome_id")  # the dispatcher's retries
        assert job_row(engine, job_id)["state"] == "processing"

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["attempts"] == 1


@pytest.mark.extended
def test_leases_are_renewed_during_shutdown(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler(interruptible=False)
    queue = make_queue(engine, lease=SHORT_LEASE)
    other = make_queue(engine)  # its reaper would requeue the job if the lease expired
    other.register("other", lambda claim: None)
    other.start()
    job_id = recorder.run(engine, queue)
    stopping = threading.Thread(target=queue.stop)
    stopping.start()
    first = job_row(engine, job_id)["locked_until"]

    eventually(lambda: job_row(engine, job_id)["locked_until"] - first > SHORT_LEASE)
    recorder.release.set()
    stopping.join(WAIT_TIMEOUT)

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"]) == ("done", 1, 0)


@pytest.mark.extended
def test_leases_are_reaped_although_expired_jobs_cannot_be_canceled(engine: Engine, make_queue: MakeQueue) -> None:
    run_sql(
        engine,
        "CREATE SEQUENCE failures;"
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN PERFORM nextval('failures'); RAISE query_canceled; END $$;"
        "CREATE TRIGGER fail BEFORE UPDATE ON job FOR EACH ROW WHEN (NEW.state = 'canceled') EXECUTE FUNCTION fail();"
        "INSERT INTO job (topic, expires_at) VALUES ('other', now())",
    )
    queue = make_queue(engine, reaper_period="100ms")
    queue.register("t", lambda _claim: None)
    queue.start()
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        eventually(lambda: connection.scalar(text("SELECT is_called FROM failures")))
        job_id = connection.scalar(
            text(
                "INSERT INTO job (topic, state, attempts, locked_by, locked_until, claimed_at)"
                " VALUES ('t', 'processing', 1, 'gone', now(), now()) RETURNING id"
            )
        )

    eventually(lambda: job_row(engine, job_id)["state"] == "done")
