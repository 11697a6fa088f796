"""Automatic prefetch: a worker claims ahead only the jobs that it can start soon."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest
from sqlalchemy import Engine, event, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.prefetch import AutoPrefetch
from sqlalchemy_brooq.worker.roundrobin import START, Backlog, RoundRobin
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import await_statements, capture_statements
from tests.support.waiting import WAIT_TIMEOUT, eventually

SLOTS: Final = 2
QUICK_JOBS: Final = 50


@pytest.fixture
def release(make_queue: MakeQueue) -> Iterator[threading.Event]:
    """Ends the jobs that were enqueued with ``block=True``."""
    released = threading.Event()
    yield released
    released.set()


@pytest.fixture
def always_quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the jobs of `run_jobs` count as quick, however long a busy machine takes for them."""
    record = AutoPrefetch.record
    monkeypatch.setattr(AutoPrefetch, "record", lambda self, attempt, _seconds: record(self, attempt, 0.001))


def create_worker(
    engine: Engine, make_queue: MakeQueue, release: threading.Event, workers: int = SLOTS, **options: Any
) -> brooq.Queue:
    """Return a queue for the topics ``t`` and ``other``. It polls too rarely for that to help a test."""
    queue = make_queue(engine, workers=workers, poll_interval="1h", prefetch=options.pop("prefetch", "auto"))

    def work(block: bool = False, seconds: float = 0.0) -> None:
        time.sleep(seconds)
        if block:
            release.wait(WAIT_TIMEOUT)

    queue.task("t", **options)(work)
    queue.task("other")(work)
    return queue


def run_jobs(engine: Engine, count: int = QUICK_JOBS, **arguments: Any) -> None:
    """Let the worker learn the run time of ``t``."""
    add_jobs(engine, *(brooq.Job("t", arguments) for _ in range(count)))
    eventually(all_settled(engine))
    with engine.begin() as connection:
        connection.execute(text("DELETE FROM job"))


def add_blocking_jobs(engine: Engine, count: int, topic: str = "t") -> None:
    add_jobs(engine, *(brooq.Job(topic, {"block": True}) for _ in range(count)))


def waiting_jobs(engine: Engine) -> list[Any]:
    """Return (attempts, requeues, has its first available_at, was ever claimed) of each pending job."""
    columns = "attempts, requeues, available_at = created_at, claimed_at IS NOT NULL"
    with engine.connect() as connection:
        return [tuple(row) for row in connection.execute(text(f"SELECT {columns} FROM job WHERE state = 'pending'"))]


def test_auto_is_the_default() -> None:
    assert brooq.Config().prefetch == brooq.Config.from_env({"QUEUE_PREFETCH": "auto"}).prefetch == "auto"
    assert brooq.Config.from_env({"QUEUE_PREFETCH": "0"}).prefetch == 0


@pytest.mark.parametrize("value", ["Auto", "5", -1, True, None, 1.5])
def test_invalid_setting(value: Any) -> None:
    with pytest.raises(brooq.ConfigError, match=f"prefetch.*'auto'.*{value}"):
        brooq.Config(prefetch=value)


@pytest.mark.parametrize("topics", [["t"], ["t", "other"]], ids=len)
def test_quick_jobs_are_claimed_in_batches(
    engine: Engine, make_queue: MakeQueue, release: threading.Event, topics: list[str]
) -> None:
    add_jobs(engine, *(brooq.Job(topic) for topic in topics for _ in range(500 // len(topics))))

    with capture_statements(engine) as statements, create_worker(engine, make_queue, release):
        eventually(all_settled(engine))

    assert sum("(want)s" in statement for statement in statements) < 500 / SLOTS / 2


def test_one_slower_topic_does_not_end_prefetching() -> None:
    prefetch = AutoPrefetch(SLOTS)
    run_times = {"slower": 0.03, **{f"t{number}": 0.0002 for number in range(199)}}
    for topic, seconds in run_times.items():
        handler = SimpleNamespace(topic=topic, options=SimpleNamespace(max_requeues=None))
        prefetch.record(cast(Any, SimpleNamespace(handler=handler)), seconds)
    round_robin = RoundRobin()
    round_robin.update({Backlog(0, topic): START for topic in run_times}, complete=True)

    backlogs, count = prefetch.plan(round_robin.backlogs(), [], 0.0)

    request = round_robin.request(count, backlogs, equal_shares=prefetch.equal_shares)
    assert count > 100
    assert sum(run_times[branch.backlog.topic] * branch.limit for branch in request.branches) / SLOTS < 0.1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "topic", "history"),
    [
        pytest.param({}, "other", {}, id="unknown"),
        pytest.param({}, "t", {"count": 2, "seconds": 0.1}, id="slow"),
        pytest.param({"max_requeues": 3}, "t", {}, id="max_requeues"),
        pytest.param({"global_concurrency": 100}, "t", {"count": 10}, id="global_concurrency"),
        pytest.param({"local_concurrency": 100}, "t", {}, id="local_concurrency"),
        pytest.param({"prefetch": 0}, "t", {}, id="off"),
    ],
)
def test_nothing_is_claimed_ahead(
    engine: Engine, make_queue: MakeQueue, release: threading.Event, options: Any, topic: str, history: Any
) -> None:
    create_worker(engine, make_queue, release, **options).start()
    run_jobs(engine, **history)

    add_blocking_jobs(engine, 10, topic)

    eventually(lambda: count_by_state(engine).get("processing", 0) >= SLOTS)
    await_statements(engine, "requeue_limit", 2)
    assert waiting_jobs(engine) == [(0, 0, True, False)] * (10 - SLOTS)


@pytest.mark.usefixtures("always_quick")
def test_jobs_that_do_not_start_are_returned_unchanged(
    engine: Engine, make_queue: MakeQueue, release: threading.Event
) -> None:
    queue = create_worker(engine, make_queue, release)
    queue.start()
    run_jobs(engine)

    add_blocking_jobs(engine, 5)

    eventually(lambda: waiting_jobs(engine) == [(0, 0, True, True)] * (5 - SLOTS))
    await_statements(engine, "requeue_limit", 2)
    assert count_by_state(engine) == {"processing": SLOTS, "pending": 5 - SLOTS}
    assert queue.metrics.requeued.labels("t", "prefetched")._value.get() == 5 - SLOTS


@pytest.mark.slow
@pytest.mark.usefixtures("always_quick")
def test_idle_worker_takes_over_when_topic_turns_slow(
    engine: Engine, make_queue: MakeQueue, release: threading.Event
) -> None:
    create_worker(engine, make_queue, release).start()
    run_jobs(engine)
    add_blocking_jobs(engine, 5)
    eventually(lambda: count_by_state(engine).get("processing", 0) > SLOTS)

    idle = create_worker(engine, make_queue, release, workers=10)
    idle.start()

    eventually(lambda: getattr(idle.health(), "busy", 0) == 5 - SLOTS)


@pytest.mark.usefixtures("always_quick")
def test_stop_requeues_what_has_not_started(
    engine: Engine, make_queue: MakeQueue, release: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.prefetch.AutoPrefetch.max_wait", 3_600)
    queue = create_worker(engine, make_queue, release)
    queue.start()
    run_jobs(engine)
    add_blocking_jobs(engine, 5)
    eventually(lambda: count_by_state(engine) == {"processing": 5})
    eventually(lambda: (health := queue.health()) and health.busy == SLOTS)

    stopping = threading.Thread(target=queue.stop)
    stopping.start()

    eventually(lambda: waiting_jobs(engine) == [(0, 0, True, True)] * (5 - SLOTS))
    release.set()
    stopping.join()


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"max_requeues": 1}, {"global_concurrency": 1}], ids=str)
def test_prefetched_backlog_starves_no_other_topic(engine: Engine, make_queue: MakeQueue, options: Any) -> None:
    queue = make_queue(engine, workers=1)

    @queue.task
    def endless() -> None:
        brooq.current_claim().chain(endless.job())

    others: list[None] = []
    queue.task("other", **options)(lambda: others.append(None))
    add_jobs(engine, *(endless.job() for _ in range(200)), *(brooq.Job("other") for _ in range(5)))

    queue.start()

    eventually(lambda: len(others) == 5)


@pytest.mark.slow
def test_locked_urgent_job_starves_no_lower_priority(
    engine: Engine, make_queue: MakeQueue, release: threading.Event
) -> None:
    # With such slow claims, each one is followed by a search.
    event.listen(engine, "after_cursor_execute", lambda *_: time.sleep(0.03))
    create_worker(engine, make_queue, release).start()
    run_jobs(engine, count=3)
    with engine.begin() as connection:
        brooq.pause(connection, "t")
    add_jobs(engine, brooq.Job("t", priority=1))

    with engine.begin() as holder:
        holder.execute(text("SELECT FROM job FOR UPDATE"))
        with engine.begin() as connection:
            brooq.resume(connection, "t")
        add_jobs(engine, *(brooq.Job("other") for _ in range(5)))

        eventually(lambda: count_by_state(engine).get("done") == 5)
