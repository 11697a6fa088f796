"""Wake-ups across processes: an idle worker starts at once, and a burst of jobs is not a burst of notifications."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.producer.notify import SentNotifications
from sqlalchemy_brooq.worker.planner import FAST_POLL_WINDOW
from tests.support.entry_points import open_transaction
from tests.support.programs import await_line, program
from tests.support.queues import MakeQueue, all_settled
from tests.support.recording import Notifications, capture_notifications
from tests.support.waiting import eventually

Enqueue = Callable[[Job], Any]


@pytest.fixture
def heard(database_url: URL) -> Iterator[Notifications]:
    with capture_notifications(database_url) as heard:
        yield heard


@pytest.fixture
def long_quiet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hold wake-ups back for so long that no test depends on its speed."""
    monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 600.0)


@pytest.fixture(params=["add", "enqueue", "connection", "queue"])
def enqueue(request: pytest.FixtureRequest, engine: Engine, make_queue: MakeQueue) -> Enqueue:
    """What enqueues a job in a transaction of its own."""
    return doors(engine, make_queue(engine))[request.param]


def doors(engine: Engine, queue: brooq.Queue) -> dict[str, Enqueue]:
    def by_add(job: Job) -> None:
        with Session(engine) as session:
            session.add(job)
            session.commit()

    def by_enqueue(job: Job) -> None:
        with Session(engine) as session, session.begin():
            brooq.enqueue(session, job)

    def by_connection(job: Job) -> None:
        with engine.begin() as connection:
            brooq.enqueue(connection, job)

    return {"add": by_add, "enqueue": by_enqueue, "connection": by_connection, "queue": queue.enqueue}


# -- holding back


def test_a_topic_that_was_announced_a_moment_ago_is_not_announced_again(
    enqueue: Enqueue, heard: Notifications, long_quiet: None
) -> None:
    enqueue(Job("a"))
    assert heard() == ["a"]

    enqueue(Job("a"))
    enqueue(Job("b"))
    enqueue(Job("a", idempotency_key="K"))
    assert heard() == ["b"]


def test_after_the_quiet_time_it_is_announced_again(
    enqueue: Enqueue, heard: Notifications, long_quiet: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    enqueue(Job("a"))
    monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 0.0)
    enqueue(Job("a"))

    assert heard() == ["a", "a"]


def test_what_was_rolled_back_holds_nothing_back(
    engine: Engine, session: Session, heard: Notifications, long_quiet: None
) -> None:
    brooq.enqueue(session, Job("a"))
    session.rollback()
    with engine.connect() as connection:
        brooq.enqueue(connection, Job("a"))
        connection.rollback()
        savepoint = connection.begin_nested()
        brooq.enqueue(connection, Job("a"))
        savepoint.rollback()
        connection.commit()
        brooq.enqueue(connection, Job("a"))  # closed without a commit
    assert heard() == []

    brooq.enqueue(session, Job("a"))
    session.commit()
    assert heard() == ["a"]


@pytest.mark.parametrize("kind", ["session", "connection"])
def test_a_commit_that_failed_holds_nothing_back(
    engine: Engine, heard: Notifications, long_quiet: None, kind: str
) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE probe (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))

    with pytest.raises(IntegrityError), open_transaction(kind, engine) as place:
        brooq.enqueue(place, Job("a"))
        place.execute(text("INSERT INTO probe VALUES (1), (1)"))
    with pytest.raises(IntegrityError), open_transaction(kind, engine) as place:
        place.execute(text("INSERT INTO probe VALUES (1), (1)"))
        brooq.enqueue(place, Job("a"))
    assert heard() == []

    with open_transaction(kind, engine) as place:
        brooq.enqueue(place, Job("a"))
    assert heard() == ["a"]


def test_a_session_that_joined_a_transaction_holds_back_from_that_ones_commit(
    engine: Engine, heard: Notifications, long_quiet: None
) -> None:
    for outcome in ("rollback", "commit", "commit"):
        with engine.connect() as connection:
            transaction = connection.begin()
            with Session(connection, join_transaction_mode="create_savepoint") as session:
                session.add(Job("a"))
                session.commit()
            getattr(transaction, outcome)()

    assert heard() == ["a"]


def test_each_engine_is_one_database(engine: Engine, database_url: URL, heard: Notifications, long_quiet: None) -> None:
    others = [create_engine(database_url) for _ in range(2)]
    for one in [engine, *others, engine.execution_options(stream_results=False), *others]:
        with Session(one) as session, session.begin():
            brooq.enqueue(session, Job("a"))

    assert heard() == ["a"] * 3
    for one in others:
        one.dispose()


def test_a_cancel_is_never_held_back(session: Session, heard: Notifications, long_quiet: None) -> None:
    ids = [brooq.enqueue(session, Job("t")).id for _ in range(3)]
    session.execute(
        text("UPDATE job SET state = 'processing', locked_by = 'w', locked_until = now(), claimed_at = now()")
    )
    session.commit()
    heard()

    for job_id in ids:
        brooq.cancel(session, job_id)
        session.commit()

    assert heard() == ["cancel:w"] * 3


def test_a_transaction_that_takes_long_to_commit_is_announced(engine: Engine) -> None:
    recent, now = notify._Throttle(), time.monotonic()
    recent.record(SentNotifications(engine.dialect, frozenset({"quick"}), sent_at=now))
    recent.record(SentNotifications(engine.dialect, frozenset({"slow"}), sent_at=now - 1))

    assert recent.due(engine.dialect, {"quick", "slow", "other"}, now) == {"slow", "other"}


@pytest.mark.slow
def test_topics_are_remembered_for_a_moment_however_many_they_are(
    engine: Engine, long_quiet: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    recent, now = notify._Throttle(), time.monotonic()
    topics = {f"topic.{n}" for n in range(3_000)}
    for topic in topics:
        recent.record(SentNotifications(engine.dialect, frozenset({topic}), sent_at=now))
    assert recent.due(engine.dialect, topics, now) == set()

    monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 0.0)
    recent.record(SentNotifications(engine.dialect, frozenset({"another"}), sent_at=now))
    assert len(recent._sent[engine.dialect]) == 1


# -- bursts, and what a worker makes of them


@pytest.mark.slow
def test_a_burst_of_single_jobs_sends_at_most_sixty_notifications_a_second(
    enqueue: Enqueue, heard: Notifications
) -> None:
    began = time.monotonic()
    for n in range(500):
        enqueue(Job("t", n))
    took = time.monotonic() - began

    assert 1 <= len(heard()) <= 60 * took + 1


WORKER = """
    import sys
    import sqlalchemy_brooq as brooq
    from sqlalchemy import create_engine
    from sqlalchemy_brooq.worker import planner

    planner.FAST_POLL_WINDOW = float(sys.argv[3])
    queue = brooq.Queue(create_engine(sys.argv[1]), brooq.Config(poll_interval=sys.argv[2]))
    queue.register("t", lambda claim: None)
    queue.run(ready=lambda: print("ready", flush=True))
"""


@pytest.mark.slow
def test_what_is_held_back_is_found_by_a_worker_of_another_process_before_it_polls(
    engine: Engine, database_url: URL, enqueue: Enqueue, long_quiet: None
) -> None:
    # Both times are stretched, so that none of them runs out on a busy machine.
    with program(WORKER, database_url, "10m", "60") as worker:
        await_line(worker, "ready")
        for _ in range(2):  # only the first one is announced
            enqueue(Job("t"))
            eventually(all_settled(engine))


def test_a_woken_worker_looks_for_longer_than_a_producer_holds_back() -> None:
    assert notify.THROTTLE_INTERVAL < FAST_POLL_WINDOW


@pytest.mark.slow
def test_an_idle_worker_of_another_process_starts_a_job_long_before_it_polls(
    engine: Engine, database_url: URL, enqueue: Enqueue
) -> None:
    with program(WORKER, database_url, "10m", str(FAST_POLL_WINDOW)) as worker:
        await_line(worker, "ready")
        for n in range(3):
            time.sleep(notify.THROTTLE_INTERVAL)  # so that each is announced
            enqueue(Job("t", n))
            eventually(all_settled(engine))
