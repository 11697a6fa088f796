"""Prints the plans shown in ``query-plans.md``, one for each index of ``job``.

Run ``python docs/plans.py`` in a checkout with the ``demo`` extra. The plans are generic ones, the worst that the plan
cache can choose. Each statement is executed and rolled back.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple
from uuid import uuid4

import psycopg
from sqlalchemy import Connection, Executable, create_engine, text
from sqlalchemy.dialects.postgresql import psycopg as dialects

from sqlalchemy_brooq.db.embedded import EmbeddedPostgres
from sqlalchemy_brooq.db.sql import claim as claim_sql
from sqlalchemy_brooq.db.sql import dependencies as dependencies_sql
from sqlalchemy_brooq.db.sql import enqueue as enqueue_sql
from sqlalchemy_brooq.db.sql import hooks as hooks_sql
from sqlalchemy_brooq.db.sql import leases as leases_sql
from sqlalchemy_brooq.db.sql import limits as limits_sql
from sqlalchemy_brooq.db.sql import retention
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.states import TERMINAL
from sqlalchemy_brooq.worker.claiming.keyrotation import KeyRotation
from sqlalchemy_brooq.worker.claiming.order import BacklogOrder
from sqlalchemy_brooq.worker.store import Backlog, request_parameters

WORKER: Final = "host:1:00000000"
LEASE: Final = timedelta(minutes=2)
TOPICS: Final = ("email.send", "invoice.write", "report.day")

# Nine in ten jobs are finished, and one in ten has an idempotency key.
INSERT_JOBS: Final = """
    INSERT INTO job (topic, priority, payload, state, attempts, available_at, claimed_at, locked_by, locked_until,
                     idempotency_key, created_at, updated_at)
    SELECT (ARRAY['email.send', 'invoice.write', 'report.day'])[1 + n % 3], n % 5 - 2, jsonb_build_object('n', n),
           state, (state <> 'pending')::int, at, CASE WHEN state <> 'pending' THEN at END,
           CASE WHEN state NOT IN ('pending', 'failed') THEN 'host:1:00000000' END,
           CASE WHEN state NOT IN ('pending', 'failed') THEN at + interval '2 min' END,
           CASE WHEN n % 10 = 0 THEN 'key-' || n END, at, at
    FROM (SELECT n, CASE WHEN n % 100 < 88 THEN 'done' WHEN n % 100 < 89 THEN 'dead' WHEN n % 100 < 90 THEN 'canceled'
                         WHEN n % 100 < 98 THEN 'pending' WHEN n % 1000 < 999 THEN 'failed' ELSE 'processing' END state,
                 now() + (n - :rows * 0.95) * interval '1 s' AS at
          FROM generate_series(1, :rows) n) AS generated_jobs
"""

# EXPLAIN lines that say nothing about the shape of the plan.
NOISE: Final = (
    "Storage:",
    "Sort Method:",
    "Buckets:",
    "Batches:",
    "Full-sort Groups:",
    "Heap Blocks:",
    "Index Searches:",
)


class Plan(NamedTuple):
    """An index, its purpose and the plan that uses it."""

    index: str
    purpose: str
    text: str


def fill(connection: Connection, rows: int) -> None:
    """Insert *rows* jobs and analyze the table."""
    connection.execute(text(INSERT_JOBS), {"rows": rows})
    connection.execute(text("ANALYZE job"))


def plans(connection: Connection) -> Iterator[Plan]:
    """Yield one plan for each index."""
    held = connection.execute(text("SELECT id, claimed_at FROM job WHERE state = 'processing' ORDER BY id LIMIT 20"))
    ids, timestamps = zip(*held, strict=True)
    keys = connection.execute(
        text("SELECT topic, idempotency_key FROM job WHERE idempotency_key IS NOT NULL ORDER BY id LIMIT 2")
    ).all()
    for index, purpose, statement, parameters in (
        (
            "job_pkey",
            "settle a batch of outcomes",
            claim_sql.settle(only_done=True),
            settle_parameters(ids, timestamps),
        ),
        ("job_ready_topic", "claim", claim_sql.claim(), claim_parameters(8)),
        ("job_ready", "search for ready jobs", claim_sql.search(), {"topics": TOPICS, "since": None}),
        ("job_idempotency", "find jobs by their idempotency keys", *key_lookup("idempotency_key", keys)),
        ("job_unique", "find jobs by their unique keys", *key_lookup("unique_key", keys)),
        (
            "job_leased",
            "requeue jobs with an expired lease",
            leases_sql.reap(),
            {"chunk_size": 1000, "requeue_topic": [], "requeue_limit": []},
        ),
        ("job_expiring", "cancel expired jobs", leases_sql.cancel_expired(), {"chunk_size": 1000}),
        ("job_key_ready", "visit concurrency keys", limits_sql.keyed_groups(fifo=False), limit_parameters()),
        ("job_key_order", "find the first job of each key", limits_sql.keyed_groups(fifo=True), limit_parameters()),
        ("job_debounce", "debounce a job", enqueue_sql.debounce_job(*debounce_parameters()), debounce_parameters()),
        (
            "job_awaited",
            "find ended parents",
            dependencies_sql.ended_parents(),
            {"after_parent": ids[0], "chunk_size": 200},
        ),
        (
            "job_waiting",
            "find their children",
            dependencies_sql.lock_children(),
            {"parent_id": ids[:1], "parent_after_id": ids[:1], "chunk_size": 200},
        ),
        (
            "job_hook_due",
            "find failed jobs with a hook",
            hooks_sql.failed_jobs(),
            {"after_id": ids[0], "chunk_size": 200},
        ),
        (
            "job_terminal",
            "delete old jobs",
            retention.candidates(TERMINAL),
            {"ttl": timedelta(days=1), "chunk_size": 1000, **retention.START_CURSOR},
        ),
    ):
        yield Plan(index, purpose, generic_plan(connection, statement, parameters))


def settle_parameters(ids: tuple[Any, ...], timestamps: tuple[datetime, ...]) -> dict[str, Any]:
    return {
        "worker": WORKER,
        "outcome_id": list(ids),
        "outcome_claimed_at": list(timestamps),
        "outcome_result": (),
    }


def claim_parameters(want: int) -> dict[str, Any]:
    request = BacklogOrder(TOPICS).request(want, [Backlog(2, topic) for topic in TOPICS])
    return {"worker": WORKER, "lease": LEASE, "want": want, **request_parameters(request)}


def limit_parameters() -> dict[str, Any]:
    search = KeyRotation(TOPICS[0], fifo=False).search_parameters(8)
    return {"topic_name": TOPICS[0], "want": 8, "global_limit": None, "key_limit": 1, "skip": [], **search}


def debounce_parameters() -> dict[str, Any]:
    return {
        "id": uuid4(),
        "topic": TOPICS[0],
        "payload": "{}",
        "debounce_key": "key",
        "max_delay": None,
        "is_new": True,
    }


def key_lookup(column: str, keys: list[Any]) -> tuple[Executable, dict[str, Any]]:
    topics, names = zip(*keys, strict=True)
    return enqueue_sql.find_jobs(column), {"id": [uuid4() for _ in keys], "topic": list(topics), column: list(names)}


def generic_plan(connection: Connection, statement: Executable, parameters: dict[str, Any]) -> str:
    """Return the generic plan of *statement*, executed and rolled back."""
    options = "ANALYZE, COSTS OFF, TIMING OFF, SUMMARY OFF, BUFFERS OFF"
    lines = run_explain(connection, statement, parameters, options, mode="force_generic_plan")
    return "\n".join(line for line in lines if not line.lstrip().startswith(NOISE))


def run_explain(
    connection: Connection, statement: Executable, parameters: dict[str, Any], options: str, mode: str
) -> list[Any]:
    """Return the lines of ``EXPLAIN`` with *options*, or its document, for *statement* by plan cache *mode*.

    The statement is prepared, executed once and rolled back. Tests use this too.
    """
    dialect = dialects.dialect(paramstyle="numeric_dollar")
    compiled = statement.compile(dialect=dialect)
    expanded = compiled.construct_expanded_state(parameters)
    names, bound = expanded.positiontup, expanded.parameters
    types = [compiled.binds[name].type.compile(dialect) for name in names]
    values = [_bind_value(compiled.binds[name].type, bound[name], dialect) for name in names]
    with connection.begin_nested() as savepoint:
        cursor = psycopg.ClientCursor(connection.connection.driver_connection)
        cursor.execute(f"SET LOCAL plan_cache_mode = {mode}")
        cursor.execute(f"PREPARE explained {_parenthesize(types)} AS {expanded.statement}")
        cursor.execute(f"EXPLAIN ({options}) EXECUTE explained {_parenthesize(['%s' for _ in names])}", values)
        output = [line for (line,) in cursor.fetchall()]
        cursor.execute("DEALLOCATE explained")  # after the rollback, psycopg may already have deallocated it
        savepoint.rollback()
    return output


def _bind_value(type_: Any, value: Any, dialect: Any) -> Any:
    process = type_.dialect_impl(dialect).bind_processor(dialect)
    return process(value) if process is not None else value


def _parenthesize(items: list[str]) -> str:
    return f"({', '.join(items)})" if items else ""


def main() -> None:
    with EmbeddedPostgres() as server:
        migrate(server.url())
        engine = create_engine(server.url())
        with engine.begin() as connection:
            version = connection.scalar(text("SHOW server_version"))
            fill(connection, 300_000)
            print(f"PostgreSQL {version}; 300,000 jobs, of which 270,000 are finished")
            for plan in plans(connection):
                print(f"\n{plan.index}: {plan.purpose}\n\n{plan.text}")
        engine.dispose()


if __name__ == "__main__":
    main()
