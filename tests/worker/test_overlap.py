"""What two pumps and a claim that goes on where the last one ended must not cost."""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, cast
from uuid import UUID

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import URL, Connection, Engine, create_engine, event, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.worker.attempt import AttemptTracker
from sqlalchemy_brooq.worker.dispatcher import Dispatcher, DispatcherGroup
from sqlalchemy_brooq.worker.events import EventReporter
from sqlalchemy_brooq.worker.planner import RESCAN_INTERVAL, ClaimPlanner, ClaimRequest, RoundRobin
from sqlalchemy_brooq.worker.store import ClaimStatus, DispatchResult, JobStore, ReapedJob
from tests.support.queues import MakeQueue, all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually

NOW = datetime(2026, 1, 1, tzinfo=UTC)
FILL = "INSERT INTO job (topic, payload) SELECT 't', to_jsonb(n) FROM generate_series(1, :jobs) AS n"


def fill(engine: Engine, jobs: int) -> None:
    with engine.begin() as connection:
        connection.execute(text(FILL), {"jobs": jobs})


# -- two pumps


@pytest.mark.slow
def test_two_pumps_run_each_job_once_and_never_more_at_a_time_than_there_are_slots(
    engine: Engine, make_queue: MakeQueue
) -> None:
    fill(engine, 6000)
    runs: Counter[UUID] = Counter()
    running: list[int] = [0, 0]
    queue = make_queue(engine, workers=300)

    async def handle(claim: brooq.Claim) -> None:
        runs[claim.id] += 1
        running[0] += 1
        running[1] = max(running)
        await asyncio.sleep(0.001)
        running[0] -= 1

    queue.register("t", handle)
    queue.start()
    health = queue.health()
    assert health is not None
    assert {"dispatcher", "dispatcher-2"} <= {loop.name for loop in health.loops}

    eventually(all_settled(engine))
    assert count_by_state(engine) == {"done": 6000}
    assert set(runs.values()) == {1}
    assert len(runs) == 6000
    assert running[1] <= 300


def test_few_slots_have_one_pump(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, workers=99)
    queue.register("t", print)
    queue.start()

    health = queue.health()
    assert health is not None
    assert [loop.name for loop in health.loops if loop.name.startswith("dispatcher")] == ["dispatcher"]


def test_a_plain_handler_s_thread_runs_on_with_the_next_job(engine: Engine, make_queue: MakeQueue) -> None:
    fill(engine, 400)
    threads: set[str] = set()
    contexts: list[object] = []
    queue = make_queue(engine, workers=2, prefetch=200)

    def handle(_: brooq.Claim) -> None:
        threads.add(threading.current_thread().name)
        contexts.append(mark.get(None))
        mark.set(object())

    mark: contextvars.ContextVar[object] = contextvars.ContextVar("mark")
    queue.register("t", handle)
    queue.start()

    eventually(all_settled(engine))
    assert len(threads) <= 3
    assert set(contexts) == {None}  # each job begins with a fresh one


# -- the search for claims whose answers were lost


class FakeStore:
    """A dispatcher's port without a database: each claim gets what it asks for."""

    def __init__(self) -> None:
        self.claims = 0
        self.searches = 0

    def settle_and_claim(self, _: object, request: ClaimRequest | None) -> DispatchResult:
        self.claims += request is not None
        return DispatchResult((), [], {})

    def claim_statuses(self, _: object) -> list[ClaimStatus]:
        return []

    def release(self, _: object) -> list[ReapedJob]:
        self.searches += 1
        return []


def pending_orphan_search() -> tuple[DispatcherGroup, FakeStore, Dispatcher, ClaimRequest]:
    """Return a dispatcher whose orphan search is due while the other dispatcher has a claim in progress."""
    planner = ClaimPlanner(RoundRobin(["t"]), 1000, lambda: 1000, 1.0)
    tracker = AttemptTracker("w", EventReporter(Metrics(CollectorRegistry())))
    group = DispatcherGroup({}, planner, tracker, lambda _: None, 30.0)
    store = FakeStore()
    dispatcher = Dispatcher(0, cast(JobStore, store), group)
    other_request = take(planner, time.monotonic())
    group.orphans.start(time.monotonic())
    return group, store, dispatcher, other_request


def test_no_claim_begins_while_a_search_waits_for_the_other_pump_s_and_afterwards_claims_go_on() -> None:
    group, store, dispatcher, other_request = pending_orphan_search()
    planner = group.planner

    planner.hint()
    assert dispatcher.run_once() > 0  # it does not spin
    assert (store.claims, store.searches) == (0, 0)

    planner.done(other_request, [], time.monotonic(), time.monotonic())
    planner.claim_now()
    dispatcher.run_once()
    assert (store.claims, store.searches) == (1, 1)


def test_a_search_that_is_given_up_before_its_turn_comes_stops_no_claim() -> None:
    group, store, dispatcher, other_request = pending_orphan_search()
    planner = group.planner
    dispatcher.run_once()
    group.orphans.start(time.monotonic() - group.lease)  # as after a while

    planner.done(other_request, [], time.monotonic(), time.monotonic())
    planner.claim_now()
    dispatcher.run_once()
    assert (store.claims, store.searches) == (1, 0)


def test_a_worker_that_stops_searches_once_more_before_it_ends() -> None:
    """The server may have committed the claim since the last search, and the next one is due in seconds."""
    group, store, dispatcher, other_request = pending_orphan_search()
    group.planner.done(other_request, [], time.monotonic(), time.monotonic())
    dispatcher.run_once()
    assert store.searches == 1

    group.stop_claiming()

    assert not group.is_finished()
    dispatcher.run_once()
    assert store.searches == 2
    assert group.is_finished()


# -- plans


@pytest.mark.parametrize("isolation_level", ["READ COMMITTED", "REPEATABLE READ"])
def test_the_pump_lets_the_server_plan_once_as_soon_as_its_session_is_known_to_be_its_own(
    database_url: URL, make_queue: MakeQueue, isolation_level: str
) -> None:
    options = f"-c default_transaction_isolation={isolation_level.lower().replace(' ', chr(92) + ' ')}"
    engine = create_engine(database_url, connect_args={"options": options})
    modes: list[object] = []

    def look(connection: Connection, _cursor: object, statement: str, *_: object) -> None:
        if "branch_topic" in statement:
            driver: Any = connection.connection.driver_connection
            modes.append(driver.execute("SHOW plan_cache_mode").fetchone()[0])

    event.listen(engine, "after_cursor_execute", look)
    queue = make_queue(engine)
    queue.register("t", print)
    queue.start()

    eventually(lambda: "force_generic_plan" in modes)
    queue.close()
    engine.dispose()


# -- where a claim begins


@contextmanager
def claims_counted(engine: Engine) -> Iterator[list[bool]]:
    """Keep, for each claim that is sent, whether it began at the left."""
    begins: list[bool] = []

    def look(_connection: object, _cursor: object, statement: str, parameters: object, *_: object) -> None:
        if "branch_after_at" in statement and isinstance(parameters, dict):
            begins.append(parameters["branch_after_at"] == "{}")

    event.listen(engine, "before_cursor_execute", look)
    try:
        yield begins
    finally:
        event.remove(engine, "before_cursor_execute", look)


def test_what_is_committed_behind_the_mark_waits_a_second_at_most(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.planner.SLOW_SCAN_TIME", -1.0)
    fill(engine, 60_000)
    late = threading.Event()
    queue = make_queue(engine, workers=8, poll_interval="30s")

    def handle(claim: brooq.Claim) -> None:
        time.sleep(0.002)
        if claim.payload == "late":
            late.set()

    queue.register("t", handle)
    with claims_counted(engine) as begins:
        queue.start()
        eventually(lambda: begins.count(False) > 20)
        with engine.begin() as connection:
            # Nobody is told of it, and it lies before all that have been claimed.
            connection.execute(
                text("INSERT INTO job (topic, payload, available_at) VALUES ('t', '\"late\"', now() - interval '1 h')")
            )
        before = time.monotonic()
        assert late.wait(WAIT_TIMEOUT)
        took = time.monotonic() - before
        queue.stop()

    assert count_by_state(engine)["pending"] > 1000  # the backlog was not what was waited for
    assert took < RESCAN_INTERVAL + 2
    assert begins.count(True) * 5 < len(begins)


def test_a_wake_up_lets_the_next_claim_begin_at_the_left() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    began = time.monotonic()
    claim_full_batch(planner, began)
    later = take(planner, began + 0.1)
    assert not later.from_start
    planner.done(later, [claim(n) for n in range(later.want)], began + 0.1, began + 0.1)

    planner.hint()
    assert take(planner, began + 0.3).from_start


def test_a_short_answer_lets_the_next_claim_begin_at_the_left() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    began = time.monotonic()
    claim_full_batch(planner, began)
    request = take(planner, began + 0.1)
    assert not request.from_start
    planner.done(request, [claim(0)], began + 0.1, began + 0.1)

    assert take(planner, began + 2).from_start


def test_a_claim_begins_at_the_left_once_a_second() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    began = time.monotonic()
    claim_full_batch(planner, began)
    lefts = []
    for tenth in range(1, 31):
        request = take(planner, began + tenth / 10)
        planner.done(request, [claim(n) for n in range(request.want)], began + tenth / 10, began + tenth / 10 + 0.01)
        lefts.append(request.from_start)

    assert lefts.count(True) == 3


def test_slots_that_are_spoken_for_are_not_asked_for_again() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 8, lambda: 8, 1.0)
    first = take(planner, 1.0)

    assert first.want == 8
    assert planner.take(3.0) is None
    planner.done(first, None, 1.0, 1.0)
    assert take(planner, 3.0).want == 8


def take(planner: ClaimPlanner, now: float) -> ClaimRequest:
    request = planner.take(now)
    assert request is not None
    return request


def claim_full_batch(planner: ClaimPlanner, now: float, took: float = 0.01) -> None:
    request = take(planner, now)
    planner.done(request, [claim(n) for n in range(request.want)], now, now + took)


def test_where_the_left_is_quick_each_claim_begins_there() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    began = time.monotonic()
    claim_full_batch(planner, began, took=0.001)

    assert take(planner, began + 0.1).from_start


def claim(number: int) -> Claim:
    return Claim(UUID(int=number), "t", None, 1, 0, 0, NOW, NOW, NOW, "w", NOW)


def test_nothing_is_asked_for_after_the_end_and_a_claim_under_way_is_waited_for() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    request = take(planner, 1.0)
    stopped = threading.Event()

    def stop() -> None:
        planner.stop()
        stopped.set()

    thread = threading.Thread(target=stop)
    thread.start()
    eventually(lambda: not planner._claiming)
    assert not stopped.wait(0.05)
    planner.done(request, [], 1.0, 1.0)
    assert stopped.wait(WAIT_TIMEOUT)
    thread.join()
    assert planner.take(9.0) is None


@pytest.mark.parametrize("held_first", [True, False])
def test_a_search_and_a_claim_exclude_each_other(held_first: bool) -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    if held_first:
        assert planner.suspend()
        assert planner.take(1.0) is None
        planner.resume()
        assert planner.take(1.0) is not None
    else:
        request = take(planner, 1.0)
        assert not planner.suspend()
        planner.done(request, None, 1.0, 1.0)
        planner.claim_now()
        # One that could not begin keeps nobody waiting: the search may be given up before its turn comes.
        assert planner.take(9.0) is not None
