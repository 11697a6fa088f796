"""Which job goes next: priorities beside limits, the first job of a new worker, and keys beside blocked keys."""

from __future__ import annotations

import threading
from typing import Any, Final

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from sqlalchemy_brooq.worker.claiming import keyrotation, limits
from tests.support.limited_topics import Start, execute, set_limits, wait_for_states
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import await_statements, capture_statements
from tests.support.rows import hold_keys, insert_jobs
from tests.support.waiting import eventually, job_row

RATE: Final = {"rate_limit": "100000/s"}
FIFO: Final = {"fifo": True}
OTHER_LIMITS: Final = [{"local_concurrency": 5}, {"global_concurrency": 5}, {"key_concurrency": 5}, {}]
LIMITS: Final = [
    pytest.param(RATE, {}),
    *(pytest.param(each, {}, marks=pytest.mark.extended) for each in (FIFO, *OTHER_LIMITS)),
    *(pytest.param(each, FIFO, marks=pytest.mark.extended) for each in (RATE, *OTHER_LIMITS)),
]


def serve(queue: brooq.Queue, **topics: dict[str, Any]) -> list[brooq.Claim]:
    """Register *topics* with their options, and return the list of the claims that they run."""
    ran: list[brooq.Claim] = []
    for topic, options in topics.items():
        queue.register(topic, lambda claim: ran.append(claim), **options)  # noqa: PLW0108
    return ran


def mixed_priorities() -> list[brooq.Job]:
    order = [("t", -2), ("u", -1), ("t", 0), ("u", 1), ("t", 2)]
    return [brooq.Job(topic, priority=n, concurrency_key=f"{n}-{key}") for topic, n in order for key in range(3)]


@pytest.mark.parametrize(("options", "other_options"), LIMITS, ids=str)
def test_limit_does_not_change_a_priority(
    engine: Engine, make_queue: MakeQueue, options: dict[str, Any], other_options: dict[str, Any]
) -> None:
    queue = make_queue(engine, workers=1)
    ran = serve(queue, t=options, u=other_options)
    if not options:
        set_limits(engine, global_concurrency=5)
    jobs = mixed_priorities()
    priorities = sorted((job.priority for job in jobs), reverse=True)
    add_jobs(engine, *jobs)

    queue.start()

    eventually(all_settled(engine))
    assert [claim.priority for claim in ran] == priorities


@pytest.mark.extended
def test_limit_does_not_change_a_priority_in_drain(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    ran = serve(queue, t=FIFO, u={})
    with Session(engine) as session:
        session.add_all(mixed_priorities())
        testing.drain(session, queue)

    assert [claim.priority for claim in ran] == [n for n in (2, 1, 0, -1, -2) for _ in range(3)]


@pytest.mark.extended
@pytest.mark.parametrize("options", [FIFO, pytest.param({"local_concurrency": 1}, marks=pytest.mark.extended)], ids=str)
def test_urgent_limited_topic_keeps_its_slot_and_leaves_the_others(
    engine: Engine, start: Start, options: dict[str, Any]
) -> None:
    add_jobs(engine, *(brooq.Job("plain", "block") for _ in range(5)))
    add_jobs(engine, *(brooq.Job("t", priority=1, concurrency_key="a") for _ in range(20)))

    start(options, workers=3, prefetch=0)

    wait_for_states(engine, done=20, processing=3, pending=2)
    topics = [row.topic for row in execute(engine, "SELECT topic FROM job WHERE attempts > 0 ORDER BY claimed_at")]
    assert (topics[0], topics[:10].count("plain")) == ("t", 2)


@pytest.mark.extended
def test_urgent_topic_keeps_the_slots_while_another_worker_claims(
    engine: Engine, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_LOCK_RETRIES", 10**6, raising=False)
    add_jobs(engine, brooq.Job("plain"), brooq.Job("t", priority=1))
    execute(engine, "INSERT INTO brooq_limit (topic) VALUES ('t')")
    with engine.begin() as rival:
        rival.execute(text("SELECT FROM brooq_limit FOR UPDATE"))
        start({"global_concurrency": 5}, workers=1)
        await_statements(engine, "brooq_limit")
        assert count_by_state(engine) == {"pending": 2}

    wait_for_states(engine, done=2)


@pytest.mark.parametrize(
    ("topic", "key"),
    [("b", "oldest"), *(pytest.param(*each, marks=pytest.mark.extended) for each in (("c", None), "ax", ("b", None)))],
)
def test_new_worker_starts_with_the_oldest_job(
    engine: Engine, make_queue: MakeQueue, topic: str, key: str | None
) -> None:
    (oldest,) = add_jobs(engine, brooq.Job(topic, concurrency_key=key))
    add_jobs(engine, *(brooq.Job(each, concurrency_key=str(n)) for each in "abc" for n in range(30)))
    queue = make_queue(engine, workers=1)
    ran = serve(queue, a={}, b=FIFO, c={})

    queue.start()

    assert eventually(lambda: ran)[0].id == oldest


def block_keys(engine: Engine, count: int, cause: str) -> None:
    """Give each of *count* keys a ready job that cannot start."""
    key = "generate_series::text"
    if cause == "hold":
        hold_keys(engine, "n::text", count=count)
    else:
        insert_jobs(engine, "failed", count=count, concurrency_key=key, available_at="now() + interval '1 h'")
    insert_jobs(engine, "pending", count=count, concurrency_key=key, created_at="now()")


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["hold", pytest.param("retry", marks=pytest.mark.extended)])
def test_busy_key_does_not_wait_for_walks_over_blocked_keys(
    engine: Engine, start: Start, release: threading.Event, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr(keyrotation, "LONG_WALK_SHARE", 1e-6, raising=False)
    monkeypatch.setattr(keyrotation, "MAX_WALK_DELAY", 3_600, raising=False)
    add_jobs(engine, *(brooq.Job("t", "block", concurrency_key="busy") for _ in range(11)))
    start(FIFO, workers=1)
    wait_for_states(engine, processing=1, pending=10)
    block_keys(engine, 4_000, cause)

    with capture_statements(engine) as statements:
        release.set()
        eventually(lambda: count_by_state(engine).get("done") == 11)

    assert sum("range_after" in each for each in statements) <= 20


@pytest.mark.parametrize("cause", [pytest.param(each, marks=pytest.mark.extended) for each in ("hold", "retry")])
def test_busy_key_does_not_starve_a_new_key_among_blocked_keys(engine: Engine, start: Start, cause: str) -> None:
    block_keys(engine, 3_000, cause)
    add_jobs(engine, brooq.Job("t", concurrency_key="busy"))
    start(FIFO, lambda claim: claim.chain(brooq.Job("t", concurrency_key="busy")), workers=1)
    eventually(lambda: count_by_state(engine).get("done"))

    ids = add_jobs(engine, *(brooq.Job("t", concurrency_key=f"new-{n}") for n in range(3)))

    eventually(lambda: all(job_row(engine, each)["state"] == "done" for each in ids))
