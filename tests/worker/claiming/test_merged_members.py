"""The members of a FIFO `Limit` are claimed together, and each still obeys what applies to it alone."""

from __future__ import annotations

import threading
import time
from typing import Any, Final

import pytest
from sqlalchemy import Engine, event
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.claiming import limits
from sqlalchemy_brooq.worker.services import loopmonitor
from tests.support.lease_log import LEASE_LOG_DDL, LeaseLog
from tests.support.limited_topics import after_statement, assert_stays_at, execute, wait_for_states
from tests.support.logs import logged_events
from tests.support.members import assert_members_run_in_order
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state, count_rows
from tests.support.recording import capture_statements
from tests.support.rows import insert_jobs
from tests.support.shard_app import create_tenant
from tests.support.waiting import WAIT_TIMEOUT, eventually
from tests.worker.claiming.blocking import OVERDUE, Handlers, add
from tests.worker.claiming.members import FIFO, StartPool, claimed, do_nothing, numbered

ONE_AT_A_TIME: Final = brooq.Limit("crm", fifo=True, global_concurrency=1)
SELECTION: Final = "key_group"
STOPS: Final = {
    "paused": "INSERT INTO brooq_pause (topic) VALUES ('{}')",
    "held": "INSERT INTO brooq_hold VALUES ('{}', now() + interval '1 h')",
}
extended: Final = pytest.mark.extended


@pytest.fixture(autouse=True)
def _lease_log(engine: Engine, no_reclaims: None, frequent_searches: None) -> None:
    execute(engine, LEASE_LOG_DDL)


def add_to_each_key(engine: Engine, topics: str, keys: int, **columns: str) -> None:
    """Give each of the *keys* one job for each of *topics*, in that order."""
    for n, topic in enumerate(topics):
        values = {"concurrency_key": "generate_series::text", "payload": f"jsonb_build_object('n', {n})"}
        insert_jobs(engine, "pending", topic=topic, count=keys, **values, **columns)


def assert_in_order(engine: Engine) -> None:
    log = LeaseLog(engine, *"abc")
    assert (log.reordered(), log.peak(per_key=True)) == (0, 1)


def test_one_claim_takes_the_first_job_of_each_key(engine: Engine, make_queue: MakeQueue, handlers: Handlers) -> None:
    add_jobs(engine, *numbered("ab", "1"), *numbered("bc", "2"), *numbered("ca", "3"), *numbered("ba", None))
    member = {"limit": FIFO}

    handlers.start(make_queue(engine, workers=8), a=member, b=member, c=member)

    handlers.wait_for(a=1, b=2, c=1)
    assert len({claim.claimed_at for claim in handlers.running}) == 1


@extended
@pytest.mark.parametrize("pools", [["abc"], ["ab", "c"], ["ab", "bc", "ac"]], ids=str)
def test_backlog_runs_in_order(engine: Engine, start_pool: StartPool, pools: list[str]) -> None:
    """There are more ready jobs than a selection reads, so it walks the indexes of the members."""
    add_to_each_key(engine, "cab", 300)

    for served in pools:
        start_pool(FIFO, served, do_nothing, workers=16)

    eventually(all_settled(engine), progress=lambda: len(claimed(engine)))
    assert count_by_state(engine) == {"done": 900}
    assert_in_order(engine)


@extended
@pytest.mark.parametrize("later_priority", [0, 1])
@pytest.mark.parametrize("own", [{}, {"global_concurrency": 50}], ids=["merged", "own limits"])
def test_backlog_of_many_members_stops_no_task(
    engine: Engine, make_queue: MakeQueue, own: dict[str, Any], later_priority: int
) -> None:
    add_to_each_key(engine, "a", 2_000)
    add_to_each_key(engine, "bcdef", 2_000, priority=str(later_priority))
    insert_jobs(engine, "pending", topic="mail", count=3_000)
    queue = make_queue(engine, workers=8)
    for topic in "abcdef":
        queue.register(topic, lambda _: time.sleep(0.02), limit=FIFO, **own)
    queue.register("mail", lambda _: time.sleep(0.02))

    def count_claims() -> tuple[int, int]:
        return len(LeaseLog(engine, *"abcdef").claims), len(LeaseLog(engine, "mail").claims)

    queue.start()

    # Each job of "a" frees five that may be more urgent than mail, so 100 of mail can take 600 of the members.
    # Far beyond that, the jobs of one side are no progress, or it could stop the other until its backlog is done.
    eventually(lambda: min(count_claims()) >= 100, progress=lambda: sum(min(each, 1_000) for each in count_claims()))


@extended
def test_members_with_own_limits_divide_the_time_for_searching_blocked_keys(
    engine: Engine, make_queue: MakeQueue
) -> None:
    """No other job is claimed during a selection. A busy machine can only lengthen the pauses between them."""
    selection_time, selected_at = 0.02, list[float]()

    @event.listens_for(engine, "after_cursor_execute")
    def slow_down(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if SELECTION in statement:
            time.sleep(selection_time)
            selected_at.append(time.monotonic())

    add_to_each_key(engine, "a", 6_000, available_at="now() + interval '1 h'")
    add_to_each_key(engine, "bcdef", 6_000)
    queue = make_queue(engine)
    for topic in "abcdef":
        queue.register(topic, do_nothing, limit=FIFO, global_concurrency=50)

    queue.start()

    eventually(lambda: len(selected_at) > 60, progress=lambda: len(selected_at))
    share = 40 * selection_time / (selected_at[60] - selected_at[20])  # the first selections have no pauses
    assert share < 0.4


@extended
def test_free_keys_are_found_among_thousands_that_a_sibling_blocks(engine: Engine, start_pool: StartPool) -> None:
    add_to_each_key(engine, "c", 20_000, available_at="now() + interval '1 h'")
    add_to_each_key(engine, "ab", 20_000)
    add_jobs(engine, *(job for key in "xyz" for job in numbered("abc", key)))

    start_pool(FIFO, handler=do_nothing)

    eventually(lambda: len(claimed(engine)) == 9, progress=lambda: len(claimed(engine)))
    assert_in_order(engine)


@extended
def test_shard_in_another_schema_has_its_own_order_and_locks(engine: Engine, make_queue: MakeQueue) -> None:
    shard = create_tenant(engine)
    add_to_each_key(engine, "a", 10)
    execute(engine, STOPS["paused"].format("b"))

    assert_members_run_in_order(shard, [make_queue(shard)])

    assert (count_by_state(engine), count_rows(engine, "brooq_limit")) == ({"pending": 10}, 0)


# Turns


@extended
@pytest.mark.parametrize("key", ["k", None])
def test_member_does_not_wait_for_the_keys_of_a_busy_sibling(
    engine: Engine, start_pool: StartPool, key: str | None
) -> None:
    add_to_each_key(engine, "a", 300)
    add(engine, "b", 3, concurrency_key=key)

    start_pool(ONE_AT_A_TIME, handler=lambda _: time.sleep(0.01))

    eventually(lambda: claimed(engine).count("b") == 3 or len(claimed(engine)) > 30)
    assert claimed(engine)[:30].count("b") == 3


@extended
def test_jobs_without_a_key_have_a_turn_among_busy_members(engine: Engine, start_pool: StartPool) -> None:
    for topic in "ab":
        insert_jobs(engine, "pending", topic=topic, count=300, concurrency_key=f"'{topic}' || generate_series")
    add(engine, "a", 3)

    start_pool(ONE_AT_A_TIME, "ab", do_nothing)

    eventually(lambda: len(LeaseLog(engine, "a").of_key(None).claims) == 3, progress=lambda: len(claimed(engine)))
    assert len(claimed(engine)) < 200


@extended
def test_urgent_member_goes_first_in_the_turn_of_a_sibling(engine: Engine, start_pool: StartPool) -> None:
    add_jobs(engine, *(brooq.Job(t, concurrency_key=f"{t}{n}", priority=int(t == "c")) for t in "abc" for n in "123"))

    start_pool(ONE_AT_A_TIME, handler=do_nothing)

    wait_for_states(engine, done=9)
    assert claimed(engine).startswith("ccc")


@extended
def test_blocked_member_does_not_keep_its_siblings_ahead_of_one_with_own_limits(
    engine: Engine, make_queue: MakeQueue
) -> None:
    add(engine, "a", concurrency_key="blocked", delay="1h")
    add(engine, "b", concurrency_key="blocked")
    add_to_each_key(engine, "a", 300)
    add(engine, "c", 3, concurrency_key="k")
    queue = make_queue(engine, workers=1)
    for topic in "abc":
        queue.register(topic, do_nothing, limit=ONE_AT_A_TIME, global_concurrency=5 if topic == "c" else None)

    queue.start()

    eventually(lambda: claimed(engine).count("c") == 3)
    assert claimed(engine)[:30].count("c") == 3


# What applies to one member


def test_member_keeps_its_own_local_concurrency(engine: Engine, make_queue: MakeQueue, handlers: Handlers) -> None:
    add_to_each_key(engine, "b", 8)
    add(engine, "a", concurrency_key="other")
    member: dict[str, Any] = {"limit": FIFO}

    handlers.start(make_queue(engine, workers=8), a=member, b=member | {"local_concurrency": 1}, c=member)

    handlers.assert_stay_at(engine, a=1, b=1)


@pytest.mark.parametrize(
    ("stop", "stopped", "key"),
    [
        ("paused", "b", "k"),
        pytest.param("paused", "a", None, marks=extended),
        pytest.param("held", "a", "k", marks=extended),
        pytest.param("held", "b", None, marks=extended),
    ],
)
def test_stopped_member_starts_no_job_and_blocks_its_key(
    engine: Engine, session: Session, start_pool: StartPool, stop: str, stopped: str, key: str | None
) -> None:
    execute(engine, STOPS[stop].format(stopped))
    add_jobs(engine, *numbered(f"{stopped}c", key), *numbered("c", "other"))

    with capture_statements(engine) as statements:
        start_pool(FIFO, handler=do_nothing, workers=1)
        assert_stays_at(engine, done=1, pending=2)

    assert sum("picked" in statement for statement in statements) == 1  # no claim was spent on the stopped member
    brooq.resume(session, stopped)
    session.commit()
    wait_for_states(engine, done=3)
    assert claimed(engine) == f"c{stopped}c"


@extended
@pytest.mark.parametrize("stop", STOPS)
def test_member_that_is_stopped_during_a_claim_starts_no_job(engine: Engine, start_pool: StartPool, stop: str) -> None:
    add_jobs(engine, *numbered("a", "1"), *numbered("b", "2"))
    # The first selection only finds the key at which to start.
    after_statement(engine, SELECTION, lambda: execute(engine, STOPS[stop].format("b")), skip=1)

    start_pool(FIFO, handler=do_nothing)

    assert_stays_at(engine, done=1, pending=1)
    assert claimed(engine) == "a"


@extended
@pytest.mark.parametrize("topic", "ab")
def test_member_gets_and_loses_an_override_while_its_jobs_run(
    engine: Engine, session: Session, make_queue: MakeQueue, handlers: Handlers, caplog: Any, topic: str
) -> None:
    caplog.set_level("INFO", "sqlalchemy_brooq")
    add_jobs(engine, *numbered(f"{topic}c", "running"))
    member = {"limit": FIFO}
    handlers.start(make_queue(engine, workers=8), a=member, b=member, c=member)
    handlers.wait_for(**{topic: 1})

    brooq.set_limits(session, topic, global_concurrency=2)
    session.commit()
    eventually(lambda: logged_events(caplog, "LimitsChanged"))
    add_to_each_key(engine, f"{topic}c", 4)
    add(engine, "c", concurrency_key="free")
    handlers.assert_stay_at(engine, **{topic: 2, "c": 1})

    brooq.set_limits(session, topic, global_concurrency=None)
    session.commit()
    handlers.assert_stay_at(engine, **{topic: 5, "c": 1})
    handlers.finish()
    wait_for_states(engine, done=11)
    assert LeaseLog(engine, *"abc").peak(per_key=True) == 1


@extended
def test_limit_may_have_the_name_of_a_merged_member(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    for topic in "abc":
        queue.register(topic, do_nothing, limit=brooq.Limit("b", fifo=True))
    add_jobs(engine, *numbered("cbab"))

    queue.start()

    wait_for_states(engine, done=4)
    assert claimed(engine) == "cbab"


@extended
def test_overdue_member_leaves_ordinary_slots_to_its_siblings_but_not_the_spare_one(
    engine: Engine, make_queue: MakeQueue, handlers: Handlers
) -> None:
    member = {"limit": FIFO}
    add_jobs(engine, *numbered("ab"))
    handlers.start(make_queue(engine, workers=2), a=member | OVERDUE, b=member, plain={})
    handlers.wait_until_interrupted()

    add_to_each_key(engine, "b", 2)
    add(engine, "b", concurrency_key="notified")
    handlers.assert_stay_at(engine, a=1, b=1)
    add(engine, "plain")
    handlers.assert_stay_at(engine, a=1, b=1, plain=1)
    assert not LeaseLog(engine, "b").of_key("k").claims


@extended
@pytest.mark.parametrize("members", ["ab", "ba"])
def test_async_member_starts_no_job_while_the_loop_is_blocked(
    engine: Engine,
    make_queue: MakeQueue,
    handlers: Handlers,
    release: threading.Event,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    members: str,
) -> None:
    async def block_loop(claim: brooq.Claim) -> None:
        monkeypatch.setattr(loopmonitor, "BLOCKED_AFTER", 0.05)
        release.wait(WAIT_TIMEOUT)

    async def do_nothing_async(claim: brooq.Claim) -> None: ...

    monkeypatch.setattr(loopmonitor.LoopMonitor, "period", 0.02)
    monkeypatch.setattr(limits, "CHECK_INTERVAL", 0.01)  # so that the worker has seen every change of the status
    queue = make_queue(engine)
    queue.register("block", block_loop)
    for topic in members:
        queue.register(topic, do_nothing_async if topic == "a" else handlers.block, limit=FIFO)
    add(engine, "block")
    queue.start()
    eventually(lambda: logged_events(caplog, "LoopBlocked"))

    add_jobs(engine, *numbered("ab"), *numbered("b", "other"))

    handlers.assert_stay_at(engine, b=1)
    assert claimed(engine) == "b"
    monkeypatch.setattr(loopmonitor, "BLOCKED_AFTER", WAIT_TIMEOUT)
    release.set()
    handlers.wait_for(b=2)


@extended
def test_other_fifo_topic_is_claimed_with_the_statements_for_one_topic(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("a", do_nothing, fifo=True)
    for topic in "bc":
        queue.register(topic, do_nothing, limit=FIFO)
    add_jobs(engine, *numbered("aa"), *numbered("aa", None))

    with capture_statements(engine) as statements, queue:
        wait_for_states(engine, done=4)

    claims = [statement for statement in statements if "(topic_name)s" in statement or "brooq_limit" in statement]
    assert claims
    assert not [statement for statement in claims if "(topics)s" in statement]
