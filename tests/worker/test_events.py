"""Event callbacks receive every event, and can neither block nor break the worker."""

from __future__ import annotations

import logging
import threading
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.states import Event
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.util.uuid7 import new_id
from sqlalchemy_brooq.worker import events
from sqlalchemy_brooq.worker.events import EventReporter, Hooks
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

EVENTS = [event.value for event in Event]


def event(n: int = 1, name: Event = Event.DONE) -> brooq.JobEvent:
    return brooq.JobEvent(name, new_id(), "t", n)


def dropped(metrics: Metrics) -> float:
    return metrics.registry.get_sample_value("brooq_events_dropped_total", {"event": "JobDone"}) or 0


def record_events(queue: brooq.Queue) -> list[brooq.JobEvent]:
    """Return a list to which every event of *queue* is added."""
    received: list[brooq.JobEvent] = []
    for name in EVENTS:
        queue.on(name, received.append)
    return received


def test_events_are_delivered_in_order(engine: Engine, make_queue: MakeQueue, engine_kind: str) -> None:
    queue = make_queue(engine, max_attempts=2)
    received = record_events(queue)

    @queue.handler("ok")
    def succeed(claim: brooq.Claim) -> None: ...

    @queue.handler("bad")
    async def fail(claim: brooq.Claim) -> None:
        raise ValueError("no")

    @queue.handler("off")
    def cancel(claim: brooq.Claim) -> None:
        raise brooq.CancelJob

    jobs = {topic: brooq.Job(topic, {"card": "4111"}) for topic in ("ok", "bad", "off")}
    add_jobs(engine, *jobs.values())
    with queue:
        eventually(all_settled(engine))
        eventually(lambda: len(received) == 8)

    def events_of(topic: str) -> list[tuple[str, int, str | None]]:
        assert all(item.job_id == jobs[topic].id for item in received if item.topic == topic)
        return [(item.event, item.attempt, item.error) for item in received if item.topic == topic]

    assert events_of("ok") == [("JobClaimed", 1, None), ("JobDone", 1, None)]
    assert events_of("off") == [("JobClaimed", 1, None), ("JobCanceled", 1, "CancelJob")]
    assert events_of("bad") == [
        ("JobClaimed", 1, None),
        ("JobFailed", 1, "ValueError: no"),
        ("JobClaimed", 2, None),
        ("JobDead", 2, "ValueError: no"),
    ]


def test_shutdown_and_reaper_emit_requeued(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "sqlalchemy_brooq.worker")
    job, expired = brooq.Job("t"), brooq.Job("elsewhere")
    add_jobs(engine, job, expired)
    with engine.begin() as connection:
        connection.execute(
            text(
                "UPDATE job SET state = 'processing', locked_by = 'gone', claimed_at = now(), attempts = 3,"
                " locked_until = now() - interval '1s' WHERE topic = 'elsewhere'"
            )
        )
    queue = make_queue(engine, shutdown_grace="0", workers=1)
    received = record_events(queue)
    started = threading.Event()

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        started.set()
        claim.wait(60)

    queue.start()
    assert started.wait(WAIT_TIMEOUT)
    eventually(lambda: job_row(engine, expired.id)["state"] == "pending")
    queue.stop()

    requeued = {(item.topic, item.job_id, item.attempt) for item in received if item.event == "JobRequeued"}
    assert requeued == {("t", job.id, 1), ("elsewhere", expired.id, 3)}
    assert "reaper: requeued 1 with an expired lease: elsewhere 1; held by gone" in caplog.messages


def test_max_requeues_emits_dead(engine: Engine, make_queue: MakeQueue) -> None:
    job = brooq.Job("t")
    add_jobs(engine, job)
    with engine.begin() as connection:
        connection.execute(
            text(
                "UPDATE job SET state = 'processing', locked_by = 'gone', claimed_at = now(), attempts = 2,"
                " requeues = 1, locked_until = now() - interval '1s'"
            )
        )
    queue = make_queue(engine, max_requeues=1)
    received = record_events(queue)
    queue.register("t", lambda claim: None)
    with queue:
        eventually(lambda: job_row(engine, job.id)["state"] == "dead")
        eventually(lambda: received)

    assert [(item.event, item.job_id, item.attempt) for item in received] == [("JobDead", job.id, 2)]


def test_blocked_callback_delays_neither_jobs_nor_shutdown(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.worker.JOIN_TIMEOUT", 0.2)
    never = threading.Event()
    queue = make_queue(engine)
    queue.on("JobDone", lambda _: never.wait(60))
    queue.register("t", lambda claim: None)
    add_jobs(engine, *(brooq.Job("t") for _ in range(20)))
    queue.start()
    eventually(all_settled(engine))

    report = queue.stop()

    never.set()
    assert report is not None
    assert report.clean


def test_callback_error_is_logged_and_next_callback_runs(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(_: brooq.JobEvent) -> None:
        raise SystemExit("callback exited")

    queue = make_queue(engine)
    received: list[brooq.JobEvent] = []
    queue.on("JobDone", fail)
    queue.on("JobDone", received.append)
    queue.register("t", lambda claim: None)
    add_jobs(engine, brooq.Job("t"), brooq.Job("t"))
    with queue:
        eventually(lambda: len(received) == 2)

    records = [record for record in caplog.records if getattr(record, "event", "") == "CallbackRaised"]
    assert [vars(record)["topic"] for record in records] == ["t", "t"]
    assert "SystemExit: callback exited" in records[0].getMessage()


def test_callback_can_stop_queue(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    stopped = threading.Event()

    def stop_queue(_: brooq.JobEvent) -> None:
        queue.stop()
        stopped.set()

    queue.on("JobDone", stop_queue)
    queue.register("t", lambda claim: None)
    add_jobs(engine, brooq.Job("t"))
    queue.start()

    assert stopped.wait(WAIT_TIMEOUT)
    assert queue.health() is None


def test_events_are_delivered_after_restart(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    received: list[brooq.JobEvent] = []
    queue.on("JobDone", received.append)
    queue.register("t", lambda claim: None)
    for n in (1, 2):
        add_jobs(engine, brooq.Job("t"))
        queue.start()
        eventually(all_settled(engine))
        queue.stop()
        assert len(received) == n


def test_overflowing_events_are_dropped_counted_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    metrics = Metrics(CollectorRegistry())
    started, resume = threading.Event(), threading.Event()

    def wait(_: brooq.JobEvent) -> None:
        started.set()
        resume.wait(WAIT_TIMEOUT)

    hooks = Hooks({Event.DONE: [wait]}, metrics, capacity=4)
    hooks.start()
    hooks.put(event())
    assert started.wait(WAIT_TIMEOUT)
    for n in range(10):
        hooks.put(event(n))
    assert dropped(metrics) == 6
    resume.set()
    hooks.stop(10)

    assert [record.getMessage() for record in caplog.records] == [
        "4 events are waiting for slow callbacks; dropping new events",
        "dropped 6 events due to slow callbacks",
    ]


def test_stop_delivers_waiting_events_until_timeout() -> None:
    received: list[int] = []
    metrics = Metrics(CollectorRegistry())
    hooks = Hooks({Event.DONE: [lambda item: received.append(item.attempt)]}, metrics)
    for n in range(3):
        hooks.put(event(n))
    hooks.start()
    hooks.stop(10)
    assert (received, dropped(metrics)) == ([0, 1, 2], 0)

    never = threading.Event()
    stuck = Hooks({Event.DONE: [lambda _: never.wait(10)]}, metrics)
    stuck.start()
    stuck.put(event())
    eventually(lambda: not stuck._waiting)
    stuck.put(event())
    stuck.stop(0.01)
    never.set()
    assert dropped(metrics) == 1


def test_no_thread_is_started_without_callbacks(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)
    with queue:
        assert "brooq-hooks" not in {thread.name for thread in threading.enumerate()}


def test_unobserved_events_are_not_created(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    def fail(*_: object) -> None:
        raise AssertionError("an event was created")

    monkeypatch.setattr(events, "JobEvent", fail)
    claim: Any = type("Claim", (), {"topic": "t", "id": new_id(), "attempt": 1})()
    metrics = Metrics(CollectorRegistry())
    hooks = Hooks({Event.DEAD: [print]}, metrics)
    with caplog.at_level(logging.ERROR, "sqlalchemy_brooq.worker"):
        EventReporter(metrics, hooks).claimed([claim] * 3)

    with caplog.at_level(logging.DEBUG, "sqlalchemy_brooq.worker"), pytest.raises(AssertionError):
        EventReporter(metrics, hooks).claimed([claim])


@pytest.mark.parametrize(
    ("name", "callback", "message"),
    [
        ("JobDaed", print, "unknown event 'JobDaed', did you mean JobDead? (events: JobClaimed, "),
        ("done", print, "unknown event 'done'"),
        (None, print, "unknown event None"),
        ("JobDead", "mail me", "'mail me' is not a function"),
    ],
)
def test_invalid_event_or_callback_is_rejected(
    engine: Engine, make_queue: MakeQueue, name: Any, callback: Any, message: str
) -> None:
    with pytest.raises(brooq.RegistrationError) as excinfo:
        make_queue(engine).on(name, callback)

    assert message in str(excinfo.value)


def test_async_callback_is_rejected(engine: Engine, make_queue: MakeQueue) -> None:
    async def callback(_: brooq.JobEvent) -> None: ...

    with pytest.raises(brooq.RegistrationError, match="run_coroutine_threadsafe"):
        make_queue(engine).on("JobDead", callback)


def test_callback_after_start_is_rejected(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, registry=CollectorRegistry())
    with queue, pytest.raises(brooq.RegistrationError, match=r"before start\(\)"):
        queue.on("JobDead", print)
