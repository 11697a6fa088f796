"""Selecting the jobs to claim reads only a few pages, whatever else is in the table."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import pytest
from sqlalchemy import Connection, Engine, text

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.db.sql import claim as claim_sql
from sqlalchemy_brooq.worker.roundrobin import RoundRobin
from sqlalchemy_brooq.worker.store import request_parameters
from tests.support.plans import PLAN_CACHE_MODES, Plan, explain

FIFTY_TOPICS: Final = [f"served-{n}" for n in range(50)]
BACKLOG_SIZE: Final = 200_000
"""Enough jobs to fill about ten times the pages that a claim may read."""

INSERT_JOBS: Final = (
    "INSERT INTO job (id, topic, priority, available_at)"
    # Ascending IDs, like those of new_id().
    " SELECT (lpad(to_hex(CAST(:jobs AS bigint)), 16, '0') || lpad(to_hex(n), 16, '0'))::uuid,"
    " :topic || n % :topics, :priority, now() + CAST(:at AS interval) FROM generate_series(1, :jobs) AS n"
)


def add(
    connection: Connection, topic: str, jobs: int, *, topics: int = 1, priority: int = 0, at: str = "-1 minute"
) -> None:
    parameters = {"topic": f"{topic}-", "jobs": jobs, "topics": topics, "priority": priority, "at": at}
    connection.execute(text(INSERT_JOBS), parameters)


def explain_claim(connection: Connection, topics: list[str], want: int, mode: str) -> Plan:
    parameters: dict[str, Any] = {"want": want, **request_parameters(RoundRobin(topics).request(want))}
    return explain(connection, claim_sql.candidates(), parameters, mode)


@pytest.fixture
def history(history_engine: Engine) -> Iterator[Connection]:
    with history_engine.connect() as connection, connection.begin():
        yield connection


def assert_claim_is_cheap(connection: Connection, topics: list[str], *, rows: int = 1, limit: int = 300) -> None:
    """Check the pages read for one job, with custom and generic plans, and with stale and fresh statistics."""
    for analyzed in (False, True):
        if analyzed:
            connection.execute(text("ANALYZE job"))
        for mode in PLAN_CACHE_MODES:
            plan = explain_claim(connection, topics, 1, mode)
            assert plan.rows == rows
            assert plan.buffers < limit, (mode, analyzed)
            assert plan.scans <= {"job_ready", "job_ready_topic"}, (mode, analyzed)


def test_claim_uses_indexes(engine: Engine) -> None:
    with engine.begin() as connection:
        add(connection, "other", 20_000, topics=20, at="-1 day")
        add(connection, "served", 10)

        assert_claim_is_cheap(connection, ["served-0"], limit=100)
        assert_claim_is_cheap(connection, ["nothing-0"], rows=0, limit=100)


@pytest.mark.slow
def test_claim_skips_finished_jobs(history: Connection) -> None:
    add(history, "served", 10)

    assert_claim_is_cheap(history, ["served-0"])
    assert_claim_is_cheap(history, ["nothing-0"], rows=0)


@pytest.mark.slow
def test_claim_skips_backlog_of_other_topics(history: Connection) -> None:
    add(history, "other", BACKLOG_SIZE, topics=20, at="-1 day")
    history.execute(text("INSERT INTO job (topic, priority) VALUES ('served-9', 0)"))

    assert_claim_is_cheap(history, ["served-9"])
    assert_claim_is_cheap(history, ["served-9", "nothing-0"])
    assert_claim_is_cheap(history, FIFTY_TOPICS, limit=1000)


@pytest.mark.slow
def test_claim_skips_scheduled_jobs(history: Connection) -> None:
    add(history, "served", BACKLOG_SIZE, topics=20, at="1 day")
    add(history, "served", 10)

    assert_claim_is_cheap(history, ["served-0"])
    assert_claim_is_cheap(history, FIFTY_TOPICS)
    assert_claim_is_cheap(history, ["served-5"], rows=0)


@pytest.mark.slow
def test_claim_with_many_busy_topics(history: Connection) -> None:
    add(history, "served", 10_000, topics=50)
    assert_claim_is_cheap(history, FIFTY_TOPICS)


@pytest.mark.slow
def test_claim_with_many_idle_topics(history: Connection) -> None:
    # Priorities without ready jobs are not searched topic by topic.
    history.execute(text("INSERT INTO job (topic, priority) VALUES ('served-9', -2)"))
    assert_claim_is_cheap(history, FIFTY_TOPICS)
    assert_claim_is_cheap(history, [topic for topic in FIFTY_TOPICS if topic != "served-9"], rows=0)


@pytest.mark.slow
def test_cursor_skips_dead_index_entries(history: Connection) -> None:
    add(history, "served", 100_000)
    history.execute(text("ANALYZE job"))
    timestamp = history.scalar(text("SELECT available_at FROM job WHERE topic = 'served-0' LIMIT 1"))
    ids = history.scalars(text("SELECT id FROM job WHERE topic = 'served-0' ORDER BY id")).all()
    round_robin = RoundRobin(["served-0"])
    request = round_robin.request(1)
    round_robin.record(
        request, [Claim(ids[90_000], "served-0", None, 1, 0, 0, timestamp, timestamp, timestamp, "w", timestamp)]
    )
    parameters: dict[str, Any] = {"want": 1, **request_parameters(round_robin.request(1, from_start=False))}
    history.execute(text("UPDATE job SET state = 'done' WHERE topic = 'served-0' AND id < :id"), {"id": ids[90_000]})
    for mode in PLAN_CACHE_MODES:
        plan = explain(history, claim_sql.candidates(), parameters, mode)
        assert plan.rows == 1
        assert plan.buffers < 300, mode
