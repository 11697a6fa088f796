"""The work for dependencies is linear in the size of a graph, whatever the planner's statistics say."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from uuid import uuid4

import pytest
from sqlalchemy import Engine, NullPool, create_engine, event, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.db.sql import dependencies as sql
from sqlalchemy_brooq.db.sql.common import configure_transaction
from sqlalchemy_brooq.worker.services.maintenance import Retention
from tests.support.graphs import open_resolver
from tests.support.plans import PLAN_CACHE_MODES, explain
from tests.support.queues import add_jobs, count_rows, fast_config, transactions_on
from tests.support.rows import insert_jobs

pytestmark = pytest.mark.extended

SIZE: Final = 2_000
MAX_READS_PER_EDGE: Final = 30
"""The worst case is 26, when an old transaction of another test keeps dead index entries visible."""
WORK_LISTS: Final = {"job_waiting", "job_awaited", "job_hook_due"}
READS: Final = """
SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relnamespace = 'public'::regnamespace
"""


@contextmanager
def assert_linear(engine: Engine) -> Iterator[None]:
    """Limit the rows and index entries that the transactions on *engine* read in the block."""
    reads: dict[str, int] = {}

    def add(sign: int, cursor: Any, statement: str) -> None:
        if not cursor.connection.autocommit:
            reads[statement] = reads.get(statement, 0) + sign * cursor.connection.execute(READS).fetchone()[0]

    listeners = {
        "before_cursor_execute": lambda _, cursor, statement, *__: add(-1, cursor, statement),
        "after_cursor_execute": lambda _, cursor, statement, *__: add(1, cursor, statement),
    }
    for name, listener in listeners.items():
        event.listen(engine, name, listener)
    yield
    for name, listener in listeners.items():
        event.remove(engine, name, listener)
    assert 0 < sum(reads.values()) < SIZE * MAX_READS_PER_EDGE, max(reads, key=reads.__getitem__)


@pytest.mark.parametrize(("statistics", "shape"), [("empty", "fan-in"), ("stale", "pairs"), ("fresh", "fan-out")])
def test_work_is_linear(engine: Engine, statistics: str, shape: str) -> None:
    def execute(statement: str) -> None:
        with create_engine(engine.url, poolclass=NullPool).begin() as connection:
            connection.execute(text(statement + ("; ANALYZE job, brooq_dependency" if statistics == "fresh" else "")))

    execute(
        "ALTER TABLE job SET (autovacuum_enabled = off); ALTER TABLE brooq_dependency SET (autovacuum_enabled = off)"
    )
    event.listen(engine, "before_cursor_execute", lambda *_: None)  # so that open connections see later listeners
    if statistics == "stale":
        insert_jobs(engine, "done", count=SIZE // 3)
        execute("ANALYZE job, brooq_dependency")
    parents = [Job("parent") for _ in range(1 if shape == "fan-out" else SIZE)]
    groups = [parents] if shape == "fan-in" else [[parents[n % len(parents)]] for n in range(SIZE)]

    with open_resolver(engine) as resolver:
        for _ in range(12):  # the server may now keep plans that it made for a tiny table
            add_jobs(engine, Job("child", after=[Job("parent")]), Job("child", after=insert_jobs(engine, "done")))
            resolver.run_once()
        with engine.begin() as connection:
            brooq.enqueue_many(connection, [Job("child", depends_on=group) for group in groups])
        for statement in ("SELECT", "UPDATE job SET state = 'done' WHERE topic = 'parent'"):
            execute(statement)
            with engine.begin() as connection:
                for mode in PLAN_CACHE_MODES:
                    scans = explain(connection, sql.probe(), {}, mode).scans
                    assert scans - {"job_pkey"} == WORK_LISTS
            with assert_linear(engine):
                resolver.run_once()
    assert count_rows(engine, "job WHERE waits_for IS NOT NULL OR awaited") == 0

    execute("UPDATE job SET state = 'done', updated_at = clock_timestamp() - interval '1 year'")
    with assert_linear(engine):
        Retention(transactions_on(engine), fast_config(), lambda *_: None).run_once()
    assert count_rows(engine, "job") == count_rows(engine, "brooq_dependency") == 0


def test_deleting_edges_is_linear_in_the_chunk(engine: Engine) -> None:
    edges = [(uuid4(), uuid4(), True, 0) for _ in range(5 * SIZE)]
    chunk = edges[:500]
    with engine.begin() as connection:
        connection.execute(sql.merge_edges(), sql.edge_parameters(edges))

    for mode in PLAN_CACHE_MODES:
        with engine.begin() as connection:
            connection.execute(configure_transaction())
            plan = explain(connection, sql.delete_edges(), sql.edge_parameters(chunk), mode)
            assert plan.processed_rows < 10 * len(chunk)
