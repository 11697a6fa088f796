"""Inspection of enqueued jobs, and assertions about them."""

from __future__ import annotations

import reprlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final
from unittest.mock import ANY

from sqlalchemy import Connection, select
from sqlalchemy.orm import Session

from sqlalchemy_brooq.db.sql.testing import NOT_OLDER
from sqlalchemy_brooq.errors import PayloadError, PayloadMismatch
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.models.topics import TopicLike, topic_of
from sqlalchemy_brooq.payload import copy_payload
from sqlalchemy_brooq.producer import api
from sqlalchemy_brooq.producer.api import AsyncSessionLike, SessionLike
from sqlalchemy_brooq.tasks import JobFactory, parameters_of
from sqlalchemy_brooq.testing.connection import find_older_jobs
from sqlalchemy_brooq.util import pluralize

_MAX_LISTED: Final = 20
_MAX_VALUE_LENGTH: Final = 200


def enqueued(session: SessionLike, topic: TopicLike | None = None) -> list[Job]:
    """Return the jobs that the transaction of *session* sees, in any state, oldest first.

    In `rolled_back`, the jobs that existed before the test began are left out.

    Args:
        session: The test's ``Session``, ``scoped_session`` or ``Connection``. A session is flushed first.
        topic: Return only the jobs of this topic or task.
    """
    target = api.resolve_session("enqueued", session)
    if isinstance(target, Connection):
        with Session(target, join_transaction_mode="rollback_only") as temporary:
            return enqueued(temporary, topic)
    target.flush()
    query = select(Job).where(NOT_OLDER).order_by(Job.created_at, Job.id)
    if topic is not None:
        query = query.where(Job.topic == topic_of(topic))
    older = {"older_id": find_older_jobs(target).ids}
    return list(target.scalars(query, older, execution_options={"populate_existing": True}))


async def aenqueued(session: AsyncSessionLike, topic: TopicLike | None = None) -> list[Job]:
    """Like `enqueued`, for an async session."""
    return await api.run_sync("aenqueued", session, lambda target: enqueued(target, topic))


def assert_enqueued(
    session: SessionLike, topic: TopicLike, payload: Any = ANY, key: str | None = ANY, *, count: int | None = None
) -> Job:
    """Check that a job was enqueued, and return the first one that matches.

    If there is none, the error message shows what was enqueued instead.

    Args:
        session: As for `enqueued`.
        topic: The job's topic, or its task.
        payload: The job's payload; for a task, the given arguments by name.
            ``unittest.mock.ANY`` matches any value, also inside the payload.
        key: The job's idempotency or unique key; ``None`` if it must have neither.
        count: The exact number of such jobs. By default, at least one.

    Raises:
        AssertionError: No job matches, or their number is wrong.
        ValueError: *count* is less than 1. To check that there is none, use `assert_not_enqueued`.
    """
    __tracebackhide__ = True
    return _assert_present(enqueued(session), topic, payload, key, count)


async def aassert_enqueued(
    session: AsyncSessionLike, topic: TopicLike, payload: Any = ANY, key: str | None = ANY, *, count: int | None = None
) -> Job:
    """Like `assert_enqueued`, for an async session."""
    __tracebackhide__ = True
    return _assert_present(await aenqueued(session), topic, payload, key, count)


def assert_not_enqueued(session: SessionLike, topic: TopicLike, payload: Any = ANY, key: str | None = ANY) -> None:
    """Check that no such job was enqueued. The arguments are as for `assert_enqueued`."""
    __tracebackhide__ = True
    _assert_absent(enqueued(session), topic, payload, key)


async def aassert_not_enqueued(
    session: AsyncSessionLike, topic: TopicLike, payload: Any = ANY, key: str | None = ANY
) -> None:
    """Like `assert_not_enqueued`, for an async session."""
    __tracebackhide__ = True
    _assert_absent(await aenqueued(session), topic, payload, key)


def _assert_present(jobs: list[Job], topic: TopicLike, payload: Any, key: str | None, count: int | None) -> Job:
    __tracebackhide__ = True
    if count is not None and count < 1:
        raise ValueError(f"count must be at least 1, got {count}: use assert_not_enqueued() to check for none")
    matches = _find_matches(jobs, topic, payload, key)
    if matches and count in {None, len(matches)}:
        return matches[0]
    expected = pluralize(count, "job") if count else "a job"
    lines = [f"expected {expected} with {_describe(topic, payload, key)}, found {len(matches)}"]
    lines.append("enqueued jobs:" if jobs else "no jobs were enqueued")
    lines += _format_jobs(sorted(jobs, key=lambda job: job.topic != topic_of(topic)))
    raise AssertionError("\n".join(lines))


def _assert_absent(jobs: list[Job], topic: TopicLike, payload: Any, key: str | None) -> None:
    __tracebackhide__ = True
    if matches := _find_matches(jobs, topic, payload, key):
        heading = f"expected no job with {_describe(topic, payload, key)}, found {len(matches)}"
        raise AssertionError("\n".join([heading, *_format_jobs(matches)]))


def _find_matches(jobs: list[Job], topic: TopicLike, payload: Any, key: str | None) -> list[Job]:
    if isinstance(topic, JobFactory) and isinstance(payload, dict):
        payload = dict(payload)
        for name, value in payload.items():
            with suppress(PayloadError, PayloadMismatch):  # it contains ANY, or job() would reject it
                payload |= parameters_of(topic).convert({name: value})[0]
    payload = copy_payload(payload)  # compare it in its stored form
    return [job for job in jobs if (topic_of(topic), payload, key) == (job.topic, job.payload, _key_of(job))]


def _key_of(job: Job) -> str | None:
    return job.unique_key or job.idempotency_key


def _describe(topic: TopicLike, payload: Any, key: str | None) -> str:
    criteria = {"topic": topic_of(topic), "payload": payload, "key": key}
    return ", ".join(f"{name} {value!r}" for name, value in criteria.items() if value is not ANY)


def _format_jobs(jobs: Sequence[Job]) -> Iterator[str]:
    short = reprlib.Repr()
    short.maxstring = short.maxother = _MAX_VALUE_LENGTH
    short.maxdict = short.maxlist = _MAX_LISTED
    for job in jobs[:_MAX_LISTED]:
        key = f"  key {_key_of(job)!r}" if _key_of(job) is not None else ""
        yield f"  {job.topic}  {short.repr(job.payload)}{key}  {job.state}"
    if len(jobs) > _MAX_LISTED:
        yield f"  and {len(jobs) - _MAX_LISTED} more"
