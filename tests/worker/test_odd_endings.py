"""Odd rows, odd surroundings and odd moments: each is settled somehow, and nothing else suffers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, event, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker import planner
from tests.support.handlers import register, sync_and_async
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

ODD = {
    "long ago": "available_at = '-infinity'",
    "before Christ": "available_at = '0044-03-15 BC'",
    "created never": "created_at = 'infinity'",
    "created far ahead": "created_at = '20000-01-01'",
    "too often tried": "attempts = 2147483647",
}


@pytest.mark.parametrize("odd", ODD.values(), ids=ODD)
def test_a_row_that_plain_sql_made_odd_stops_nobody(engine: Engine, make_queue: MakeQueue, odd: str) -> None:
    add_jobs(engine, brooq.Job("odd"))
    with engine.begin() as connection:
        connection.execute(text(f"UPDATE job SET {odd}"))
    add_jobs(engine, *(brooq.Job("t") for _ in range(5)))
    queue = make_queue(engine)
    for topic in ("odd", "t"):
        queue.register(topic, lambda claim: None)

    queue.start()

    eventually(all_settled(engine))
    assert count_by_state(engine) == {"done": 6}


@sync_and_async
def test_surroundings_that_swallow_are_a_failure_that_says_so(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=1, options={"around": lambda: contextlib.suppress(ValueError)})

    def handle(claim: brooq.Claim) -> None:
        raise ValueError("swallowed")

    register(queue, "t", kind, handle)
    queue.start()

    eventually(all_settled(engine))
    assert "must not suppress" in job_row(engine, job_id)["last_error"]


class Raising(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        if "attempt 1 raised" in record.getMessage():
            raise RuntimeError("a filter of the consumer's")
        return True


@pytest.fixture
def raising_filter() -> Iterator[None]:
    logger, hostile = logging.getLogger("sqlalchemy_brooq.worker"), Raising()
    logger.addFilter(hostile)
    yield
    logger.removeFilter(hostile)


@pytest.mark.usefixtures("raising_filter")
def test_a_log_filter_that_raises_loses_no_outcome(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=1)

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        raise ValueError("no")

    queue.start()

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["last_error"] == "ValueError: no"


def test_a_task_of_a_handlers_own_that_exits_does_not_end_the_loop(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, brooq.Job("t", 1), brooq.Job("t", 2))
    queue = make_queue(engine, workers=1)

    async def leaving() -> None:
        raise SystemExit(3)

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None:
        if claim.payload == 1:
            task = asyncio.ensure_future(leaving())
            task.add_done_callback(lambda task: task.exception())
            await asyncio.wait([task])

    queue.start()

    eventually(all_settled(engine))
    assert count_by_state(engine) == {"done": 2}
    health = queue.health()
    assert health is not None
    assert health.healthy


def test_a_handler_that_stops_its_loop_stops_no_other(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t", number) for number in range(6)))
    queue = make_queue(engine, workers=2)

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None:
        if claim.payload % 2:
            asyncio.get_running_loop().stop()
        await asyncio.sleep(0.01)

    queue.start()
    eventually(all_settled(engine))
    report = queue.stop()

    assert count_by_state(engine) == {"done": 6}
    assert report is not None
    assert report.clean


@pytest.mark.parametrize("patience", [planner.STOP_TIMEOUT, 0.0], ids=["soon", "late"])
@pytest.mark.parametrize("prefetch", [0, 5])
def test_a_claim_that_is_under_way_when_the_worker_stops_is_given_back(
    engine: Engine,
    make_queue: MakeQueue,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    prefetch: int,
    patience: float,
) -> None:
    monkeypatch.setattr(planner, "STOP_TIMEOUT", patience)
    caplog.set_level("INFO")
    queue = make_queue(engine, workers=4, prefetch=prefetch, poll_interval="10m", wakeup="poll")
    ran: list[object] = []
    queue.register("t", lambda claim: ran.append(claim.id))
    under_way, go_on = threading.Event(), threading.Event()

    def late(connection: object, cursor: object, statement: str, *_: object) -> None:
        if "picked AS" in statement and getattr(cursor, "rowcount", 0) > 0:
            under_way.set()
            go_on.wait(WAIT_TIMEOUT)

    event.listen(engine, "after_cursor_execute", late)
    queue.start()
    add_jobs(engine, *(brooq.Job("t") for _ in range(20)))  # a commit in this process: the pump looks at once
    assert under_way.wait(WAIT_TIMEOUT)
    stopping = threading.Thread(target=queue.stop)
    stopping.start()
    eventually(lambda: "is stopping" in caplog.text)
    go_on.set()
    stopping.join()
    event.remove(engine, "after_cursor_execute", late)

    with engine.connect() as connection:
        rows = connection.execute(text("SELECT DISTINCT state, attempts FROM job")).all()
    assert {tuple(found) for found in rows} <= {("pending", 0), ("done", 1)}
    assert count_by_state(engine).get("done", 0) == len(ran)


def test_a_worker_that_another_thread_stops_ends_its_run(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    report = queue.run(ready=lambda: threading.Thread(target=queue.stop).start())

    assert report.clean
    assert queue.health() is None


@pytest.mark.slow
def test_an_outcome_that_the_database_refuses_for_good_is_given_up(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    (refused, fine) = add_jobs(engine, brooq.Job("refused"), brooq.Job("fine"))
    with engine.begin() as connection:
        connection.execute(
            text(
                "ALTER TABLE job ADD CONSTRAINT no_end CHECK (topic <> 'refused' OR state IN ('pending', 'processing'))"
            )
        )
    queue = make_queue(engine)
    for topic in ("refused", "fine"):
        queue.register(topic, lambda claim: None)
    queue.start()

    eventually(lambda: job_row(engine, fine)["state"] == "done")
    eventually(lambda: (h := queue.health()) is not None and h.leases == 0)
    eventually(lambda: "giving up and letting the lease expire" in caplog.text)
    assert job_row(engine, refused)["state"] == "processing"


def test_a_log_handler_that_raises_stops_no_job(
    engine: Engine, make_queue: MakeQueue, capsys: pytest.CaptureFixture[str]
) -> None:
    class Broken(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:  # noqa: ARG002
            raise OSError("the log is full")

    def handle(claim: brooq.Claim) -> None:
        if claim.payload == "odd" and claim.attempt == 1:
            raise ValueError("a failure")

    log, broken = logging.getLogger("sqlalchemy_brooq"), Broken(logging.DEBUG)
    log.addHandler(broken)
    level = log.level
    log.setLevel(logging.DEBUG)
    try:
        add_jobs(engine, *(brooq.Job("t", kind) for kind in ["even", "odd"] * 20))
        queue = make_queue(engine)
        queue.register("t", handle)
        queue.start()
        eventually(all_settled(engine))
        report = queue.stop()
    finally:
        log.removeHandler(broken)
        log.setLevel(level)

    assert count_by_state(engine) == {"done": 40}
    assert report is not None
    assert report.clean
    assert "the log is full" in capsys.readouterr().err
