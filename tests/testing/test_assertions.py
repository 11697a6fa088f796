"""`enqueued` and the assertions, including their failure messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from typing import Any
from unittest.mock import ANY

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from sqlalchemy_brooq import Job, cancel
from sqlalchemy_brooq.testing import (
    aassert_enqueued,
    aassert_not_enqueued,
    aenqueued,
    assert_enqueued,
    assert_not_enqueued,
    enqueued,
)


def failure_lines(assertion: Callable[[], object]) -> list[str]:
    """Return the lines of the failure of *assertion*."""
    with pytest.raises(AssertionError) as excinfo:
        assertion()
    return str(excinfo.value).splitlines()


def test_enqueued_lists_jobs_in_order(session: Session) -> None:
    first, second, third = Job("b"), Job("a"), Job("b", {"n": 3})
    session.add_all([first, second])
    session.flush()
    session.add(third)

    assert enqueued(session) == [first, second, third]
    assert enqueued(session, "b") == [first, third]
    cancel(session, first.id)
    assert [job.state for job in enqueued(session)] == ["canceled", "pending", "pending"]


@pytest.mark.extended
def test_enqueued_keeps_connection_transaction_open(engine: Engine) -> None:
    with engine.connect() as connection, connection.begin():
        with Session(connection, join_transaction_mode="create_savepoint") as session, session.begin():
            session.add(Job("t", {"n": 1}))
        (job,) = enqueued(connection)
        assert (job.topic, job.payload, job.state) == ("t", {"n": 1}, "pending")
        assert assert_enqueued(connection, "t").id == job.id
        assert connection.in_transaction()
        assert len(enqueued(connection)) == 1


@pytest.mark.parametrize(
    ("payload", "key"),
    [
        ({"to": ANY, "items": [1, ANY]}, "k"),
        ({"to": "ada", "items": (1, 2)}, "k"),
    ],
)
def test_match_by_payload_and_key(session: Session, payload: Any, key: Any) -> None:
    session.add(Job("email", {"to": "bob"}, idempotency_key="other"))
    job = Job("email", {"to": "ada", "items": [1, 2]}, idempotency_key="k")
    session.add(job)

    found = assert_enqueued(session, "email", payload, key)

    assert found is job
    with pytest.raises(AssertionError):
        assert_not_enqueued(session, "email", payload=payload, key=key)


def test_key_none_matches_only_jobs_without_key(session: Session) -> None:
    session.add(Job("email", idempotency_key="k"))

    assert_not_enqueued(session, "email", key=None)
    with pytest.raises(AssertionError, match="expected a job with topic 'email', key None, found 0"):
        assert_enqueued(session, "email", key=None)


@pytest.mark.extended
def test_failure_lists_same_topic_first(session: Session) -> None:
    session.add_all([Job("order", [1]), Job("email", {"to": "bob"}, idempotency_key="k"), Job("email", "x" * 500)])

    lines = failure_lines(lambda: assert_enqueued(session, "email", {"to": "ada"}, key="k"))

    assert lines[0] == "expected a job with topic 'email', payload {'to': 'ada'}, key 'k', found 0"
    assert lines[1:3] == ["enqueued jobs:", "  email  {'to': 'bob'}  key 'k'  pending"]
    assert lines[3].startswith("  email  'xxx")
    assert len(lines[3]) < 250
    assert lines[4:] == ["  order  [1]  pending"]


@pytest.mark.extended
def test_failure_listing_is_truncated(session: Session) -> None:
    session.add_all([Job("t", n) for n in range(100)])

    lines = failure_lines(lambda: assert_enqueued(session, "email"))

    assert len(lines) == 23
    assert lines[-1] == "  and 80 more"


def test_count(session: Session) -> None:
    session.add_all([Job("email", 1), Job("email", 2)])

    assert assert_enqueued(session, "email", count=2).payload == 1
    assert assert_enqueued(session, "email", 2, count=1).payload == 2
    assert failure_lines(lambda: assert_enqueued(session, "email", count=1))[0] == (
        "expected 1 job with topic 'email', found 2"
    )
    with pytest.raises(ValueError, match="count must be at least 1, got 0: use assert_not_enqueued"):
        assert_enqueued(session, "email", count=0)


@pytest.mark.extended
def test_async_assertions(async_engine_url: URL) -> None:
    engine = create_async_engine(async_engine_url)

    async def main() -> None:
        async with AsyncSession(engine) as session:
            session.add(Job("email", {"to": "ada"}, idempotency_key="k"))
            (job,) = await aenqueued(session)
            assert await aassert_enqueued(session, "email", {"to": "ada"}, key="k", count=1) is job
            await aassert_not_enqueued(session, "order")
            assert await aenqueued(session, "order") == []
            with pytest.raises(AssertionError, match="enqueued jobs:\n  email"):
                await aassert_enqueued(session, "order")
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.extended
def test_any_matches_dataclass_field(session: Session) -> None:
    @dataclass
    class Reminder:
        to: str
        due: date

    session.add(Job("email", Reminder("ada", date(2026, 1, 2))))

    assert_enqueued(session, "email", {"to": ANY, "due": "2026-01-02"})
    assert_enqueued(session, "email", Reminder("ada", date(2026, 1, 2)))
    assert_enqueued(session, "email", Reminder(ANY, date(2026, 1, 2)))
