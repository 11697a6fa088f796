"""A `Limit` counts the jobs of all its members, in one worker and across pools."""

from __future__ import annotations

import time
from itertools import pairwise
from typing import Any, Final

import pytest
from sqlalchemy import Column, Engine, Integer, MetaData, NullPool, Table, select, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.queue import queue_state
from sqlalchemy_brooq.runtime.group import QueueGroup
from sqlalchemy_brooq.runtime.signals import StopSignals
from sqlalchemy_brooq.worker.claiming import limits
from sqlalchemy_brooq.worker.options import RunOptions
from tests.support.engines import make_async_engine
from tests.support.lease_log import LEASE_LOG_DDL, LeaseLog
from tests.support.limited_topics import SEARCH, assert_stays_at, execute, wait_for_states
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import await_statements, capture_statements
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually
from tests.worker.claiming.blocking import OVERDUE, Handlers, add
from tests.worker.claiming.members import FIFO, StartPool, claimed, do_nothing, numbered

ONE_AT_A_TIME: Final = brooq.Limit("crm", global_concurrency=1)
NUMBERS: Final = select(Table("number", MetaData(), Column("n", Integer, primary_key=True)))
extended: Final = pytest.mark.extended


@pytest.fixture(autouse=True)
def _lease_log(engine: Engine, no_reclaims: None, frequent_searches: None) -> None:
    execute(engine, LEASE_LOG_DDL)


@extended
@pytest.mark.parametrize("option", ["global_concurrency", "local_concurrency", "key_concurrency"])
def test_concurrency_counts_all_members(engine: Engine, make_queue: MakeQueue, handlers: Handlers, option: str) -> None:
    member = {"limit": brooq.Limit("crm", **dict[str, Any]({option: 2}))}
    add(engine, "a", 4, concurrency_key="k")
    add(engine, "b", 4, concurrency_key="k")

    handlers.start(make_queue(engine, workers=8), a=member, b=member)

    assert_stays_at(engine, processing=2, pending=6)
    if option != "key_concurrency":
        handlers.wait_for(a=1, b=1)
    handlers.finish()
    wait_for_states(engine, done=8)


def test_concurrency_counts_members_that_the_worker_does_not_serve(engine: Engine, start_pool: StartPool) -> None:
    insert_jobs(engine, "processing", topic="b")
    add(engine, "a")

    start_pool(ONE_AT_A_TIME, "a")

    assert_stays_at(engine, processing=1, pending=1)
    execute(engine, "DELETE FROM job WHERE topic = 'b'")
    wait_for_states(engine, done=1)


def test_member_uses_the_token_of_a_key_for_its_siblings(engine: Engine, start_pool: StartPool) -> None:
    add_jobs(engine, *numbered("ab"))

    start_pool(brooq.Limit("crm", key_rate_limit="1/h"), handler=do_nothing)

    assert_stays_at(engine, done=1, pending=1)


@pytest.mark.parametrize("option", ["rate_limit", pytest.param("key_rate_limit", marks=extended)])
def test_rate_counts_all_members(engine: Engine, start_pool: StartPool, option: str) -> None:
    limit = brooq.Limit("crm", **dict[str, Any]({option: "15/s"}))
    add_jobs(engine, *numbered("ab" * 4))

    for served in "ab":
        start_pool(limit, served, do_nothing)

    wait_for_states(engine, done=8)
    assert LeaseLog(engine, "a", "b").burst(15) < 2


@extended
@pytest.mark.parametrize("pools", [["abc"], ["ab", "c"]], ids=str)
@pytest.mark.parametrize("key", ["k", None])
def test_jobs_of_a_key_run_in_order_across_members(
    engine: Engine, start_pool: StartPool, pools: list[str], key: str | None
) -> None:
    add_jobs(engine, *numbered("cabbac", key))

    for served in pools:
        start_pool(FIFO, served, do_nothing, poll_interval="1h")

    wait_for_states(engine, done=6)
    assert (claimed(engine), LeaseLog(engine, *"abc").peak()) == ("cabbac", 1)


@pytest.mark.parametrize("key", ["k", None])
@pytest.mark.parametrize(
    "cause",
    ["no worker", *(pytest.param(each, marks=extended) for each in ("delayed", "retrying", "blocked", "paused"))],
)
def test_earlier_job_of_a_sibling_blocks_its_key(
    engine: Engine, session: Session, start_pool: StartPool, cause: str, key: str | None
) -> None:
    keywords: dict[str, Any] = {"delayed": {"delay": "1h"}, "blocked": {"depends_on": add(engine, "parent")}}
    (first,) = add(engine, "a", concurrency_key=key, **keywords.get(cause, {}))
    if cause == "retrying":
        execute(engine, "UPDATE job SET state = 'failed', available_at = now() + interval '1 h' WHERE topic = 'a'")
    if cause == "paused":
        brooq.pause(session, "a")
        session.commit()
    add(engine, "b", concurrency_key=key)
    add(engine, "b", concurrency_key="other")

    start_pool(FIFO, "b" if cause == "no worker" else "ab")

    eventually(lambda: count_by_state(engine).get("done"))
    assert_stays_at(engine, **count_by_state(engine))
    assert claimed(engine) == "b"
    brooq.cancel(session, first)
    session.commit()
    eventually(lambda: claimed(engine) == "bb")


@extended
@pytest.mark.parametrize(
    "limit", [ONE_AT_A_TIME, pytest.param(brooq.Limit("crm", rate_limit="10/s"), marks=extended)], ids=str
)
def test_members_take_turns_by_priority(engine: Engine, start_pool: StartPool, limit: brooq.Limit) -> None:
    for topic in "abc":
        add(engine, topic, 3, priority=int(topic == "c"))

    start_pool(limit)

    wait_for_states(engine, done=9)
    assert claimed(engine) == "cccababab"


@pytest.mark.parametrize(
    "limit", [ONE_AT_A_TIME, pytest.param(brooq.Limit("crm", key_concurrency=1), marks=extended)], ids=str
)
def test_busy_member_gives_way_to_another_pool(
    engine: Engine, start_pool: StartPool, monkeypatch: pytest.MonkeyPatch, limit: brooq.Limit
) -> None:
    def work(claim: brooq.Claim) -> None:
        if claim.topic == "a":
            time.sleep(0.05)
            claim.chain(brooq.Job("a", concurrency_key="k"))

    monkeypatch.setattr(limits, "TURN_TIME", 0.2)
    monkeypatch.setattr(limits, "CHECK_INTERVAL", 3_600)  # so the other worker has to be notified
    start_pool(limit, "b", work, poll_interval="1h")
    add(engine, "a", 5, concurrency_key="k")
    start_pool(limit, "a", work)
    eventually(lambda: claimed(engine))

    add(engine, "b", 3, concurrency_key="k")

    eventually(lambda: claimed(engine).count("b") == 3)


@extended
def test_worker_that_polls_gives_way_until_the_other_has_checked(
    engine: Engine, start_pool: StartPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TURN_TIME", 0.2)
    monkeypatch.setattr(limits, "HANDOVER_TIME", 0.0)
    monkeypatch.setattr(limits, "CHECK_INTERVAL", 1.0)
    add(engine, "a", 500)
    add(engine, "b")

    start_pool(ONE_AT_A_TIME, "a", lambda _: time.sleep(0.01), wakeup="poll")

    def longest_pause() -> float:
        return max((b.at - a.at for a, b in pairwise(LeaseLog(engine, "a").claims)), default=0.0)

    eventually(lambda: longest_pause() >= 1.0)


@extended
def test_blocked_member_leaves_its_slot_to_a_sibling_first(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, workers=1)
    for topic in "abc":
        queue.register(topic, do_nothing, limit=None if topic == "c" else FIFO)
    add_jobs(engine, *(brooq.Job(topic, concurrency_key="k", priority=1) for topic in "bbba"))
    add(engine, "c", 2)

    queue.start()

    wait_for_states(engine, done=6)
    assert claimed(engine) == "bbbacc"


def await_idle(engine: Engine) -> bool:
    """Return whether no job is claimed while a worker searches a few times."""
    before = claimed(engine)
    await_statements(engine, SEARCH)
    return claimed(engine) == before


@extended
def test_own_limits_and_override_of_a_member_apply_in_addition(
    engine: Engine, session: Session, make_queue: MakeQueue, handlers: Handlers
) -> None:
    limit = brooq.Limit("crm", global_concurrency=5)
    brooq.set_limits(session, "b", global_concurrency=1)
    session.commit()
    for topic in "abc":
        add(engine, topic, 9)
    member: dict[str, Any] = {"limit": limit}

    handlers.start(make_queue(engine, workers=12), a=member | {"global_concurrency": 1}, b=member, c=member)

    handlers.assert_stay_at(engine, a=1, b=1, c=3)
    brooq.set_limits(session, "crm", global_concurrency=7)
    session.commit()
    handlers.assert_stay_at(engine, a=1, b=1, c=5)


@pytest.mark.parametrize(
    ("limit", "locked"),
    [(ONE_AT_A_TIME, "b"), (FIFO, "a"), (FIFO, "b"), (FIFO, "crm")],
    ids=["alone", "first of merged", "second of merged", "limit of merged"],
)
def test_member_waits_for_each_of_its_locks(
    engine: Engine, start_pool: StartPool, limit: brooq.Limit, locked: str
) -> None:
    """A worker whose code has no Limit yet locks only the row of a member."""
    add(engine, "b" if locked == "crm" else locked)
    execute(engine, "INSERT INTO brooq_limit (topic) VALUES ('a'), ('b'), ('c'), ('crm')")

    with engine.begin() as other_worker:
        other_worker.execute(text("SELECT FROM brooq_limit WHERE topic = :name FOR UPDATE"), {"name": locked})
        with capture_statements(engine) as statements:
            start_pool(limit)
            eventually(lambda: sum("INTO brooq_limit" in each for each in statements) > 4 or claimed(engine))
        assert count_by_state(engine) == {"pending": 1}

    wait_for_states(engine, done=1)


@extended
def test_limit_may_have_the_name_of_a_member(
    engine: Engine, session: Session, make_queue: MakeQueue, handlers: Handlers
) -> None:
    add(engine, "crm", 5)
    add(engine, "b", 5)
    handlers.start(make_queue(engine, workers=8), crm={"limit": ONE_AT_A_TIME}, b={"limit": ONE_AT_A_TIME})
    handlers.assert_stay_at(engine, crm=1)

    brooq.set_limits(session, "crm", global_concurrency=4)
    session.commit()

    eventually(lambda: handlers.held().total() == 4)
    assert_stays_at(engine, processing=4, pending=6)


@pytest.mark.parametrize(
    ("limit", "hold", "runs"),
    [
        pytest.param(FIFO, "key", ["other"], marks=extended),
        (ONE_AT_A_TIME, "topic", []),
        pytest.param(ONE_AT_A_TIME, "key", ["k", "other"], marks=extended),
    ],
    ids=["key", "topic", "key without a limit"],
)
def test_hold_applies_to_every_member(
    engine: Engine, session: Session, start_pool: StartPool, limit: brooq.Limit, hold: str, runs: list[str]
) -> None:
    (held,) = add_jobs(engine, brooq.Job("a", {"delay": "1h", "hold": hold}, concurrency_key="k"))
    start_pool(limit, "a")
    eventually(lambda: execute(engine, "SELECT id FROM job WHERE available_at > now() + interval '1 min'"))
    brooq.cancel(session, held)
    session.commit()
    add_jobs(engine, *(brooq.Job("b", concurrency_key=key) for key in ("k", "other")))

    start_pool(limit, "b")

    eventually(lambda: count_by_state(engine).get("done", 0) == len(runs) and await_idle(engine))
    assert sorted(row.key for row in LeaseLog(engine, "b").claims) == runs
    brooq.resume(session, "b")
    session.commit()
    wait_for_states(engine, done=2, canceled=1)


@extended
def test_members_count_as_one_task_for_slots(engine: Engine, make_queue: MakeQueue, handlers: Handlers) -> None:
    member = {"limit": brooq.Limit("crm", global_concurrency=50)}
    for topic in ("a", "b", "plain"):
        add(engine, topic, 5)

    handlers.start(make_queue(engine, workers=4), a=member, b=member, plain={})

    handlers.assert_stay_at(engine, a=1, b=1, plain=2)


@extended
def test_sibling_of_an_overdue_task_gets_no_spare_slot(
    engine: Engine, make_queue: MakeQueue, handlers: Handlers
) -> None:
    member = {"limit": brooq.Limit("crm", global_concurrency=50)}
    add(engine, "a", 2)
    handlers.start(make_queue(engine, workers=2), a=member | OVERDUE, b=member, plain={})
    handlers.wait_for(a=2)
    handlers.wait_until_interrupted()

    add(engine, "b", priority=1)
    handlers.assert_stay_at(engine, a=2)
    add(engine, "plain")
    handlers.wait_for(a=2, plain=1)


@extended
def test_burst_does_not_wait_behind_a_sibling_that_it_does_not_serve(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    for topic in "abc":
        queue.register(topic, do_nothing, limit=FIFO, pool="other" if topic == "c" else "default")
    add_jobs(engine, *numbered("abacb"))

    QueueGroup({queue_state(queue): ""}).run(RunOptions(pools=frozenset({"default"}), burst=True), None, StopSignals())

    assert claimed(engine) == "aba"


@extended
def test_member_takes_one_more_statement_than_a_task_with_its_own_limit(engine: Engine, make_queue: MakeQueue) -> None:
    def count_locks(topic: str, **options: Any) -> float:
        queue = make_queue(engine, workers=1)
        queue.register(topic, do_nothing, **options)
        add(engine, topic, 10)
        with capture_statements(engine) as statements, queue:
            eventually(all_settled(engine))
        selections = sum("shared_limit" in statement for statement in statements)
        return round(sum("INTO brooq_limit" in statement for statement in statements) / selections)

    assert (count_locks("own", global_concurrency=1), count_locks("a", limit=ONE_AT_A_TIME)) == (1, 2)


@extended
def test_every_kind_of_member_keeps_the_order(engine: Engine, make_queue: MakeQueue) -> None:
    """A sleeping workflow and a backfill keep their key, and the job of a failure hook has none."""
    queue = make_queue(engine)
    events: list[str] = []

    @queue.task(limit=FIFO)
    def hook() -> None:
        events.append("hook")

    @queue.task(limit=FIFO, concurrency_key="k")
    def workflow() -> None:
        claim = brooq.current_claim()
        claim.step("first", events.append, "first step")
        claim.sleep("nap", "200ms")
        claim.step("second", events.append, "second step")

    @queue.task(transactional=True, limit=FIFO, concurrency_key="k")
    def backfill(session: Session) -> None:
        events.extend(f"row {row.n}" for row in brooq.current_claim().next_batch(session, NUMBERS, size=2))

    @queue.task(on_failure=hook, limit=FIFO, concurrency_key="k")
    async def failing() -> None:
        events.append("async")
        raise brooq.FailJob("no")

    execute(engine, "CREATE TABLE number AS SELECT generate_series(1, 3) AS n")
    add_jobs(engine, workflow.job(), backfill.job(), failing.job())
    queue.start()

    wait_for_states(engine, done=3, dead=1)
    assert events == ["first step", "second step", "row 1", "row 2", "row 3", "async", "hook"]


@extended
def test_async_transactional_member_holds_its_siblings(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(make_async_engine(engine.url, poolclass=NullPool))

    @queue.task("a", limit=ONE_AT_A_TIME, transactional=True)
    async def throttled(session: AsyncSession) -> None:
        await session.execute(text("SELECT 1"))
        raise brooq.Snooze("1h", hold="topic")

    queue.register("b", do_nothing, limit=ONE_AT_A_TIME)
    add_jobs(engine, throttled.job(), brooq.Job("b"))
    queue.start()

    eventually(lambda: sorted(execute(engine, "SELECT topic FROM brooq_hold")) == [("a",), ("b",)])
    assert count_by_state(engine) == {"pending": 2}
