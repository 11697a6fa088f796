"""The limits of ``delay`` and ``available_at``: every accepted value can be stored and read back."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job
from tests.support.queues import MakeQueue
from tests.support.waiting import eventually, job_row

pytestmark = pytest.mark.extended


CENTURY = timedelta(days=36_500)
MICROSECOND = timedelta(microseconds=1)
WEST, EAST = timezone(-timedelta(hours=23, minutes=59)), timezone(timedelta(hours=23, minutes=59))
FIRST = datetime(2, 1, 1, tzinfo=EAST)  # the year 1 in UTC
LAST = datetime(9998, 12, 31, 23, 59, 59, 999_999, tzinfo=WEST)  # the year 9999 in UTC
OUT_OF_RANGE = r"^available_at must be in the years 2 to 9998, got "


def test_maximum_delay_is_stored(engine: Engine, session: Session) -> None:
    job = Job("t", delay=CENTURY)

    brooq.enqueue(session, job)
    session.commit()

    found = job_row(engine, job.id)
    assert found["available_at"] == found["updated_at"] + CENTURY


@pytest.mark.parametrize("delay", ["36501d", CENTURY + MICROSECOND, timedelta.max])
def test_excessive_delay_is_rejected(delay: str | timedelta) -> None:
    with pytest.raises(InvalidJob, match=r"^delay must be at most 36500 days, got ") as raised:
        Job("t", delay=delay)

    assert repr(delay) in str(raised.value)


@pytest.mark.parametrize(
    ("driver", "zone"), [("psycopg", "Etc/GMT+12"), ("psycopg", "Etc/GMT-14"), ("psycopg2", "Etc/GMT-14")]
)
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
    [datetime(1, 12, 31, 23, tzinfo=WEST), datetime(9999, 1, 1, tzinfo=EAST), datetime.max.replace(tzinfo=WEST)],
)
def test_out_of_range_timestamp_is_rejected(timestamp: datetime) -> None:
    job = Job("t")

    with pytest.raises(InvalidJob, match=OUT_OF_RANGE):
        Job("t", available_at=timestamp)
    with pytest.raises(InvalidJob, match=OUT_OF_RANGE):
        job.available_at = timestamp
