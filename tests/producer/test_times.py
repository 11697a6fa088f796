"""Times have limits, and durations count from the statement that enqueues, not from the start of the transaction."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, testing
from tests.support.entry_points import EntryPoint, create_job_in_state, via_add, via_enqueue_many
from tests.support.queues import MakeQueue
from tests.support.recording import committed_jobs
from tests.support.waiting import job_row

pytestmark = pytest.mark.extended


HOUR = timedelta(hours=1)
CENTURY = timedelta(days=36_500)
MICROSECOND = timedelta(microseconds=1)
OUT_OF_RANGE = r"^available_at must be in the years 2 to 9998, got "
WEST, EAST = timezone(-timedelta(hours=23, minutes=59)), timezone(timedelta(hours=23, minutes=59))


def clock(session: Session) -> Any:
    """Return a time that is later than the start of the transaction."""
    session.execute(text("SELECT pg_sleep(0.01)"))
    return session.scalar(text("SELECT clock_timestamp()"))


@pytest.mark.parametrize(
    ("enqueue", "options"),
    [
        (via_add, {}),
        (via_enqueue_many, {"concurrency_key": "k"}),
        (brooq.enqueue, {"debounce_key": "k", "max_delay": "1h"}),
    ],
)
def test_durations_count_from_enqueue(engine: Engine, session: Session, enqueue: EntryPoint, options: Any) -> None:
    before = clock(session)
    for _ in range(2):
        enqueue(session, Job("t", delay="1h", expires="2h", **options))
    after = clock(session)
    session.commit()

    for job in committed_jobs(engine):
        assert before <= job.available_at - HOUR <= after
        assert before <= job.expires_at - 2 * HOUR <= after


def test_cancel_is_dated_when_it_happens(engine: Engine, session: Session) -> None:
    job_id = create_job_in_state(engine, "pending")
    before = clock(session)
    brooq.cancel(session, job_id)
    session.commit()

    assert job_row(engine, job_id)["updated_at"] >= before


@pytest.mark.parametrize("options", [{"keep_result": False}, {}, {"keep_payload": False}])
def test_transactional_task_ends_and_chains_after_its_work(engine: Engine, make_queue: MakeQueue, options: Any) -> None:
    queue, times = make_queue(engine), []

    @queue.task(transactional=True, **options)
    def work(session: Session) -> int:
        times.append(clock(session))
        brooq.current_claim().chain(Job("next", expires="1h"))
        return 1

    job_id, _ = queue.enqueue(work.job())
    with queue:
        queue.result(job_id, timeout="2m")

    parent, child = committed_jobs(engine)
    assert parent.updated_at >= times[0]
    assert child.expires_at >= times[0] + HOUR


def test_only_advance_makes_time_pass_in_a_test(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    task = queue.task("t")(lambda name: None)
    with testing.rolled_back(queue) as session:
        clock(session)
        now, delayed = task.using(delay="0s").job("now"), task.using(delay="1h").job("delayed")
        expiring = task.using(delay="2h", expires="1h").job("expiring")
        session.add_all([now, delayed, expiring])

        assert [record.job_id for record in testing.drain(session, queue)] == [now.id]
        testing.advance(session, HOUR - timedelta(milliseconds=1))
        assert testing.drain(session, queue) == []
        testing.advance(session, "1ms")
        assert [record.job_id for record in testing.drain(session, queue)] == [delayed.id]
        assert expiring.state == "canceled"


@pytest.mark.parametrize("delay", ["36501d", CENTURY + MICROSECOND, timedelta.max])
def test_excessive_delay_is_rejected(delay: str | timedelta) -> None:
    with pytest.raises(InvalidJob, match=r"^delay must be at most 36500 days, got ") as raised:
        Job("t", delay=delay)

    assert repr(delay) in str(raised.value)


@pytest.mark.parametrize(
    "timestamp",
    [datetime(1, 12, 31, 23, tzinfo=WEST), datetime(9999, 1, 1, tzinfo=EAST), datetime.max.replace(tzinfo=WEST)],
)
def test_out_of_range_timestamp_is_rejected(timestamp: datetime) -> None:
    job = Job("t")

    with pytest.raises(InvalidJob, match=OUT_OF_RANGE):
        Job("t", available_at=timestamp)
    with pytest.raises(InvalidJob, match=OUT_OF_RANGE):
        job.available_at = timestamp
