"""In `rolled_back`, the helpers ignore the jobs that existed before the test."""

from __future__ import annotations

from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, testing
from sqlalchemy_brooq.testing import advance, drain, enqueued, rolled_back
from tests.support.queues import MakeQueue

pytestmark = pytest.mark.extended


RUNNING = "state = 'processing', attempts = 1, locked_by = 'dev', claimed_at = now(), locked_until = now() + '1h'"


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine)


def commit(engine: Engine, job: Job, change: str | None = None) -> UUID:
    with engine.begin() as connection:
        job_id = brooq.enqueue(connection, job).id
        if change:
            connection.execute(text(f"UPDATE job SET {change} WHERE id = :id"), {"id": job_id})
    return job_id


@pytest.mark.parametrize("options", [{}, {"global_concurrency": 5}, {"key_concurrency": 5}], ids=str)
def test_older_jobs_are_ignored(
    engine: Engine, queue: brooq.Queue, caplog: pytest.LogCaptureFixture, options: dict[str, Any]
) -> None:
    queue.register("t", lambda claim: None, **options)
    queue.register("hook", lambda claim: None)
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic) SELECT 't' FROM generate_series(1, 300)"))
    commit(engine, Job("t", delay="1h", concurrency_key="k"))
    commit(engine, Job("t", on_failure="hook"), "state = 'dead'")
    commit(engine, Job("t", on_failure="hook", expires="1h"))
    commit(engine, Job("t"), RUNNING)
    commit(engine, Job("unknown"))

    with rolled_back(queue) as session:
        testing.assert_not_enqueued(session, "t")
        session.add_all(jobs := [Job("t"), Job("t", delay="90m", concurrency_key="k")])
        advance(session, "2h")

        assert {record.job_id for record in drain(session, queue)} == {job.id for job in jobs}
        assert set(enqueued(session)) == set(jobs)
        assert session.scalar(text("SELECT count(*) FROM job WHERE state IN ('processing', 'canceled')")) == 1
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


def test_drain_warns_of_older_jobs_that_block(
    engine: Engine, queue: brooq.Queue, caplog: pytest.LogCaptureFixture
) -> None:
    options: dict[str, Any] = {
        "fifo": {"fifo": True},
        "key": {"key_concurrency": 1},
        "global": {"global_concurrency": 1},
    }
    older = {
        "fifo": commit(engine, Job("fifo", concurrency_key="k")),
        "key": commit(engine, Job("key", concurrency_key="k"), RUNNING),
        "global": commit(engine, Job("global"), RUNNING),
        "unique": commit(engine, Job("unique", unique_key="k")),
        "once": commit(engine, Job("once", idempotency_key="k"), "state = 'done'"),
        "child": commit(engine, Job("parent")),
    }
    for topic in older:
        queue.register(topic, lambda claim: None, **options.get(topic, {}))

    with rolled_back(queue) as session:
        session.add_all(Job(topic, concurrency_key="k") for topic in options)
        session.add_all([Job("unique", unique_key="k"), Job("child", depends_on=[older["child"]])])
        queue.enqueue(Job("once", idempotency_key="k"))
        assert drain(session, queue) == []

    for topic, job_id in older.items():
        assert f"a job of {topic} is blocked by job {job_id}" in caplog.text


def test_drain_warns_of_an_older_job_of_a_sibling(
    engine: Engine, queue: brooq.Queue, caplog: pytest.LogCaptureFixture
) -> None:
    limit = brooq.Limit("crm", fifo=True)
    older = commit(engine, Job("create", concurrency_key="k"))
    for topic in ("create", "delete"):
        queue.register(topic, lambda claim: None, limit=limit)

    with rolled_back(queue) as session:
        session.add(Job("delete", concurrency_key="k"))
        assert drain(session, queue) == []

    assert f"a job of delete is blocked by job {older}" in caplog.text


def test_tables_may_be_missing(empty_engine: Engine) -> None:
    with rolled_back(brooq.Queue(empty_engine)) as session:
        assert session.scalar(text("SELECT 1")) == 1
