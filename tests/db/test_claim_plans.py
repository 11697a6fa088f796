"""Finding and selecting the jobs to claim reads only a few pages, whatever else is in the table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple, cast

import pytest
from sqlalchemy import Connection, Engine, Executable, text

from sqlalchemy_brooq.db.sql import claim as claim_sql
from sqlalchemy_brooq.db.sql import leases as leases_sql
from sqlalchemy_brooq.db.sql import limits as limits_sql
from sqlalchemy_brooq.db.sql.common import configure_transaction
from sqlalchemy_brooq.worker.claiming.order import BacklogOrder
from sqlalchemy_brooq.worker.store import JobStore, claim_parameters, request_parameters
from tests.support.plans import PLAN_CACHE_MODES, Plan, array_lookup_pages, explain

MANY_TOPICS: Final = [f"served-{n}" for n in range(200)]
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


def explain_claim(connection: Connection, topics: list[str], mode: str, since: datetime | None = None) -> list[Plan]:
    """Return the plans of a search, and of the claim for one job that follows it."""
    store = JobStore(cast(Any, OpenTransaction(connection)), "w", timedelta(minutes=1), 60.0)
    order = BacklogOrder()
    order.update(store.search(topics, since).backlogs, complete=True)
    return [
        explain(connection, claim_sql.search(), {"topics": topics, "since": since}, mode),
        explain(connection, claim_sql.candidates(), {"want": 1, **request_parameters(order.request(1))}, mode),
    ]


def topic_lookup_pages(connection: Connection, topics: list[str]) -> int:
    """Return the pages that an older server needs to look up the holds and the overrides of *topics*."""
    return 2 * array_lookup_pages(connection, len(topics))


class OpenTransaction(NamedTuple):
    connection: Connection

    def fetch_all(self, statement: Executable, parameters: dict[str, Any], **_: object) -> Sequence[Any]:
        return self.connection.execute(statement, parameters).all()


@pytest.fixture
def history(history_engine: Engine) -> Iterator[Connection]:
    with history_engine.connect() as connection, connection.begin():
        yield connection


def assert_claim_is_cheap(connection: Connection, topics: list[str], *, rows: int = 1, limit: int = 100) -> None:
    """Check the pages that a search and a claim read, with each kind of plan, and stale and fresh statistics."""
    for analyzed in (False, True):
        if analyzed:
            connection.execute(text("ANALYZE job"))
        for mode in PLAN_CACHE_MODES:
            search, claim = explain_claim(connection, topics, mode)
            assert claim.rows == rows
            assert search.buffers < limit + topic_lookup_pages(connection, topics), (mode, analyzed)
            assert claim.buffers < 20, (mode, analyzed)
            assert search.scans | claim.scans <= {"job_ready", "job_ready_topic"}, (mode, analyzed)


def test_generic_plans_use_the_partial_indexes(engine: Engine) -> None:
    with engine.begin() as connection:
        add(connection, "served", 5_000)
        connection.execute(text("ANALYZE job"))
        mode = "force_generic_plan"
        limits = {"topic_name": "served-0", "want": 1, "global_limit": 1}
        request = {"worker": "w", "lease": timedelta(1), "want": 1}
        request |= request_parameters(BacklogOrder(["served-0"]).request(1))

        search = explain(connection, claim_sql.search(), {"topics": ["served-0"], "since": None}, mode)
        claim = explain(connection, claim_sql.claim(), request, mode)
        connection.execute(configure_transaction(idle_timeout="0"))
        selection = explain(connection, limits_sql.next_jobs(), limits, mode)

    assert search.scans == {"job_ready", "job_ready_topic"}
    assert claim.scans == {"job_ready_topic", "job_pkey", "ModifyTable"}
    assert selection.scans == {"job_ready_topic", "job_leased"}
    assert max(search.buffers, claim.buffers, selection.buffers) < 120


@pytest.mark.extended
@pytest.mark.parametrize("known", [0, 100, 3_000])
def test_search_reads_only_the_start_of_a_backlog(engine: Engine, known: int) -> None:
    with engine.begin() as connection:
        add(connection, "served", known, topics=3)
        connection.execute(text("UPDATE job SET state = 'done' WHERE topic <> 'served-0'; ANALYZE job"))
        add(connection, "served", 20_000)

        assert_claim_is_cheap(connection, ["served-0", "served-1"], limit=120)  # it reads about 100 pages


@pytest.mark.extended
def test_claim_skips_backlog_of_other_topics(history: Connection) -> None:
    add(history, "other", BACKLOG_SIZE, topics=20, at="-1 day")
    history.execute(text("INSERT INTO job (topic, priority) VALUES ('served-9', 0)"))

    assert_claim_is_cheap(history, ["served-9"])
    assert_claim_is_cheap(history, ["served-9", "nothing-0"])
    assert_claim_is_cheap(history, MANY_TOPICS, limit=1_000)


@pytest.mark.extended
def test_claim_skips_scheduled_jobs(history: Connection) -> None:
    add(history, "served", BACKLOG_SIZE, topics=20, at="1 day")
    add(history, "served", 10)

    assert_claim_is_cheap(history, ["served-0"])
    assert_claim_is_cheap(history, MANY_TOPICS)
    assert_claim_is_cheap(history, ["served-5"], rows=0)


@pytest.mark.extended
@pytest.mark.parametrize("analyzed", ["never", "empty", "before", "after"])
def test_worker_skips_dead_rows_under_snapshot(engine: Engine, analyzed: str) -> None:
    def analyze(when: str) -> None:
        if analyzed == when:
            connection.execute(text("ANALYZE job"))

    lease = "state = 'processing', locked_by = 'w', claimed_at = now(), locked_until = now() + interval '1 h'"
    with engine.connect() as old, engine.connect() as connection:
        old.execution_options(isolation_level="REPEATABLE READ").execute(text("SELECT 1"))
        connection.execute(text("ALTER TABLE job SET (autovacuum_enabled = off)"))
        analyze("empty")
        add(connection, "served", 50_000)
        analyze("before")
        for change in (lease, "state = 'done'"):
            connection.commit()
            connection.execute(text(f"UPDATE job SET {change}"))
        add(connection, "served", 10, at="0 s")
        held = connection.execute(
            text(f"UPDATE job SET {lease} WHERE state = 'pending' RETURNING id, claimed_at")
        ).all()
        add(connection, "served", 5, at="0 s")
        analyze("after")
        connection.commit()

        since = connection.scalar(text("SELECT now() - interval '30 s'"))
        renewal = claim_parameters("w", cast(Any, held))
        for mode in PLAN_CACHE_MODES:
            search, claim = explain_claim(connection, MANY_TOPICS, mode, since)
            assert search.buffers < 100 + topic_lookup_pages(connection, MANY_TOPICS)
            assert claim.buffers < 100
            full_search, claim = explain_claim(connection, MANY_TOPICS, mode)
            assert (full_search.buffers > 500, claim.rows, claim.buffers < 20) == (True, 1, True)
            assert explain(connection, leases_sql.still_owned(), renewal, mode).buffers < 200
            plan = explain(connection, leases_sql.renew(), renewal | {"lease": timedelta(hours=1)}, mode)
            assert (plan.rows, plan.scans - {"ModifyTable"}) == (10, {"job_pkey"})
        connection.execute(configure_transaction(idle_timeout="0"))
        for mode in PLAN_CACHE_MODES:
            assert explain(connection, leases_sql.expired_jobs(), {"chunk_size": 1_000}, mode).scans == {"job_expiring"}
