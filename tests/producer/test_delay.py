"""The limits of ``delay`` and ``available_at``: every accepted value can be stored and read back."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job
from tests.support.entry_points import SESSION_ENTRY_POINTS, EntryPoint
from tests.support.queues import MakeQueue
from tests.support.recording import capture_statements, committed_jobs
from tests.support.waiting import eventually, job_row

CENTURY = timedelta(days=36_500)
MICROSECOND = timedelta(microseconds=1)
WEST, EAST = timezone(-timedelta(hours=23, minutes=59)), timezone(timedelta(hours=23, minutes=59))
FIRST = datetime(2, 1, 1, tzinfo=EAST)  # the year 1 in UTC
LAST = datetime(9998, 12, 31, 23, 59, 59, 999_999, tzinfo=WEST)  # the year 9999 in UTC
OUT_OF_RANGE = r"^available_at must be in the years 2 to 9998, got "


@pytest.mark.parametrize("delay", ["36500d", "876000h", CENTURY])
@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_maximum_delay_is_stored(
    engine: Engine, session: Session, entry_point: EntryPoint, delay: str | timedelta
) -> None:
    job = Job("t", delay=delay)

    entry_point(session, job)
    session.commit()

    found = job_row(engine, job.id)
    assert found["available_at"] == found["updated_at"] + CENTURY


@pytest.mark.parametrize("delay", ["36501d", "999999999d", "876000h1ms", CENTURY + MICROSECOND, timedelta.max])
def test_excessive_delay_is_rejected(delay: str | timedelta) -> None:
    with pytest.raises(InvalidJob, match=r"^delay must be at most 36500 days, got ") as raised:
        Job("t", delay=delay)

    assert repr(delay) in str(raised.value)


@pytest.mark.parametrize(
    ("delay", "message"),
    [
        ("-1s", "'-1s' is negative"),
        (-MICROSECOND, "-0.001ms is negative"),
        ("30", "'30' has no unit"),
        (30, "30 has no unit"),
        (True, "True is not a duration"),
        ("soon", "'soon' is not a duration"),
        ("1000000000d", "'1000000000d' is too long"),
    ],
)
def test_invalid_duration_is_rejected(delay: Any, message: str) -> None:
    with pytest.raises(InvalidJob) as raised:
        Job("t", delay=delay)

    assert str(raised.value).startswith(f"invalid delay: {message}")


def test_invalid_delay_keeps_transaction_usable(engine: Engine, session: Session) -> None:
    brooq.enqueue(session, Job("before"))

    with capture_statements(engine) as statements, pytest.raises(InvalidJob):
        brooq.enqueue(session, Job("invalid", delay="999999999d"))
    brooq.enqueue(session, Job("after"))
    session.commit()

    assert statements == []
    assert [job.topic for job in committed_jobs(engine)] == ["before", "after"]


@pytest.mark.parametrize("timestamp", [FIRST, LAST])
@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_extreme_timestamps_are_stored(
    engine: Engine, session: Session, entry_point: EntryPoint, timestamp: datetime
) -> None:
    job = Job("t", available_at=timestamp)

    entry_point(session, job)
    session.commit()

    assert job_row(engine, job.id)["available_at"] == timestamp


@pytest.mark.parametrize("zone", ["Etc/GMT+12", "UTC", "Etc/GMT-14"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_extreme_timestamps_are_readable_in_any_time_zone(
    session: Session, database_url: URL, driver: str, zone: str
) -> None:
    brooq.enqueue_many(session, [Job("t", available_at=timestamp) for timestamp in (FIRST, LAST)])
    session.commit()
    reader_engine = create_engine(
        database_url.set(drivername=f"postgresql+{driver}"),
        poolclass=NullPool,
        connect_args={"options": f"-c TimeZone={zone}"},
    )

    with Session(reader_engine) as reader:
        found = list(reader.scalars(select(Job.available_at).order_by(Job.available_at)))

    assert found == [FIRST, LAST]


def test_job_with_earliest_timestamp_runs(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    seen: list[datetime] = []
    queue.register("t", lambda claim: seen.append(claim.available_at))
    job = Job("t", available_at=FIRST)
    brooq.enqueue(session, job)
    session.commit()

    queue.start()

    eventually(lambda: job_row(engine, job.id)["state"] == "done")
    assert seen == [FIRST]


@pytest.mark.parametrize(
    "timestamp",
    [
        datetime.min.replace(tzinfo=UTC),
        datetime(1, 12, 31, 23, tzinfo=WEST),
        datetime(9999, 1, 1, tzinfo=EAST),
        datetime.max.replace(tzinfo=UTC),
        datetime.max.replace(tzinfo=WEST),
    ],
)
def test_out_of_range_timestamp_is_rejected(timestamp: datetime) -> None:
    job = Job("t")

    with pytest.raises(InvalidJob, match=OUT_OF_RANGE):
        Job("t", available_at=timestamp)
    with pytest.raises(InvalidJob, match=OUT_OF_RANGE):
        job.available_at = timestamp
