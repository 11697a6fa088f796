"""Validation of the arguments of `Job`."""

from __future__ import annotations

from datetime import UTC, date, datetime
from enum import IntEnum, StrEnum
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from sqlalchemy import Engine, inspect
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import BrooqError, InvalidJob, Job
from tests.support.recording import committed_jobs


class Topic(StrEnum):
    SEND = "email.send"


class Level(IntEnum):
    HIGH = 2


def test_constructor_sets_attributes() -> None:
    timestamp = datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))

    job = Job("email.send", {"to": "ada"}, idempotency_key="42", available_at=timestamp, priority=-2)

    assert (job.topic, job.payload, job.idempotency_key, job.priority) == ("email.send", {"to": "ada"}, "42", -2)
    assert job.available_at == timestamp
    assert job.available_at.tzinfo is UTC
    assert job.created is None
    assert inspect(job).transient


def test_enums_are_converted_to_values() -> None:
    job = Job(Topic.SEND, idempotency_key=Topic.SEND, priority=Level.HIGH)

    assert [type(value) for value in (job.topic, job.idempotency_key, job.priority)] == [str, str, int]
    assert (job.topic, job.idempotency_key, job.priority) == ("email.send", "email.send", 2)


BAD_TOPICS: list[Any] = ["", "a'b", "ünï", "UPPER", "a\n", ".a", "x" * 256, "x" * 10_000, None, 10**5_000]


@pytest.mark.parametrize("topic", BAD_TOPICS, ids=range(len(BAD_TOPICS)))
def test_invalid_topic_is_rejected(topic: Any) -> None:
    with pytest.raises(InvalidJob, match=r"topic must be 1 to 255 characters of a-z 0-9 \. - _ ") as caught:
        Job(topic)

    assert isinstance(caught.value, ValueError)
    assert isinstance(caught.value, BrooqError)
    assert len(str(caught.value)) < 300


@pytest.mark.parametrize("key", ["k\x00", "\ud800", "k" * 256, 10**5_000], ids=range(4))
def test_invalid_key_is_rejected(key: Any) -> None:
    with pytest.raises(InvalidJob, match=r"idempotency_key must .*, got "):
        Job("t", idempotency_key=key)


@pytest.mark.parametrize("priority", [3, -3, True, 1.0, 10**5_000], ids=range(5))
def test_invalid_priority_is_rejected(priority: Any) -> None:
    with pytest.raises(InvalidJob, match=r"priority must be (an integer|between -2 and 2), got "):
        Job("t", priority=priority)


@pytest.mark.parametrize(
    ("timestamp", "message"),
    [
        (datetime(2030, 1, 1), "must have a time zone"),  # noqa: DTZ001
        (date(2030, 1, 1), "a datetime with a time zone"),
    ],
)
def test_invalid_available_at_is_rejected(timestamp: Any, message: str) -> None:
    with pytest.raises(InvalidJob, match=f"available_at .*{message}"):
        Job("t", available_at=timestamp)


def test_available_at_and_delay_are_exclusive() -> None:
    with pytest.raises(InvalidJob, match="mutually exclusive"):
        Job("t", available_at=datetime.now(UTC), delay="1s")


def test_maximum_length_names_are_stored(engine: Engine, session: Session) -> None:
    topic, key = "a" * 255, "\U0001f600" * 255
    brooq.enqueue(session, Job(topic, idempotency_key=key))
    session.commit()

    assert [(row.topic, row.idempotency_key) for row in committed_jobs(engine)] == [(topic, key)]


@pytest.mark.parametrize(
    ("delay", "message"),
    [
        ("-1s", "'-1s' is negative"),
        (30, "30 has no unit"),
        ("soon", "'soon' is not a duration"),
        ("1000000000d", "'1000000000d' is too long"),
    ],
)
def test_invalid_duration_is_rejected(delay: Any, message: str) -> None:
    with pytest.raises(InvalidJob) as raised:
        Job("t", delay=delay)

    assert str(raised.value).startswith(f"invalid delay: {message}")
