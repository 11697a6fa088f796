"""Prints the plan behind each index of ``job``, on a table with a history: what ``architecture.md`` shows.

Run it from a checkout, ``python docs/plans.py``, with the extra ``demo`` installed. The plans are generic ones, the
worst that the plan cache can choose; each statement is executed, and rolled back.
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
from sqlalchemy_brooq.db.sql import enqueue as enqueue_sql
from sqlalchemy_brooq.db.sql import leases as leases_sql
from sqlalchemy_brooq.db.sql import retention
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.states import TERMINAL
from sqlalchemy_brooq.worker.planner import RoundRobin
from sqlalchemy_brooq.worker.store import request_parameters

WORKER: Final = "host:1:00000000"
LEASE: Final = timedelta(minutes=2)
TOPICS: Final = ("email.send", "invoice.write", "report.day")

#: What is put into the table: nine of ten rows are history, and one in ten has a key.
HISTORY: Final = """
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
          FROM generate_series(1, :rows) n) AS made
"""

#: Lines that tell of memory and of how often an index was entered: not how the plan works.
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
    """An index, what needs it, and how PostgreSQL goes about that."""

    index: str
    purpose: str
    text: str


def fill(connection: Connection, rows: int) -> None:
    """Give the table a history, and the planner its statistics."""
    connection.execute(text(HISTORY), {"rows": rows})
    connection.execute(text("ANALYZE job"))


def plans(connection: Connection) -> Iterator[Plan]:
    """Yield one plan for each index."""
    held = connection.execute(text("SELECT id, claimed_at FROM job WHERE state = 'processing' ORDER BY id LIMIT 20"))
    ids, moments = zip(*held, strict=True)
    keys = connection.execute(
        text("SELECT topic, idempotency_key FROM job WHERE idempotency_key IS NOT NULL ORDER BY id LIMIT 2")
    ).all()
    for index, purpose, statement, parameters in (
        ("job_pkey", "settle a batch of outcomes", claim_sql.settle(), outcomes(ids, moments)),
        ("job_ready_topic", "claim", claim_sql.claim(), claiming(8)),
        ("job_ready", "find priorities with ready jobs", claim_sql.ready_priorities(), levels()),
        ("job_idempotency", "find jobs by their idempotency keys", enqueue_sql.find_jobs(), taken(keys)),
        (
            "job_leased",
            "requeue jobs with an expired lease",
            leases_sql.reap(),
            {"batch": 1000, "guard_topic": [], "guard_limit": []},
        ),
        (
            "job_terminal",
            "delete old jobs",
            retention.purge(TERMINAL),
            {"ttl": timedelta(days=1), "batch": 1000, **retention.START_CURSOR},
        ),
    ):
        yield Plan(index, purpose, explained(connection, statement, parameters))


def outcomes(ids: tuple[Any, ...], moments: tuple[datetime, ...]) -> dict[str, Any]:
    return {
        "worker": WORKER,
        "outcome_id": list(ids),
        "outcome_claimed_at": list(moments),
        # Nothing more is said of a job that is done.
        **{f"outcome_{name}": () for name in ("state", "delay", "refund", "error", "result")},
    }


def claiming(want: int) -> dict[str, Any]:
    return {"worker": WORKER, "lease": LEASE, "want": want, **request_parameters(RoundRobin(TOPICS).request(want))}


def levels() -> dict[str, Any]:
    return {name: value for name, value in claiming(1).items() if name.startswith("level_")} | {
        "level_sure": [False] * 5
    }


def taken(keys: list[Any]) -> dict[str, Any]:
    topics, names = zip(*keys, strict=True)
    return {"id": [uuid4() for _ in keys], "topic": list(topics), "idempotency_key": list(names)}


def explained(connection: Connection, statement: Executable, parameters: dict[str, Any]) -> str:
    """Return the generic plan of *statement*, executed and rolled back."""
    options = "ANALYZE, COSTS OFF, TIMING OFF, SUMMARY OFF, BUFFERS OFF"
    lines = executed(connection, statement, parameters, options, mode="force_generic_plan")
    return "\n".join(line for line in lines if not line.lstrip().startswith(NOISE))


def executed(
    connection: Connection, statement: Executable, parameters: dict[str, Any], options: str, mode: str
) -> list[Any]:
    """Return the lines of ``EXPLAIN`` with *options*, or its document, for *statement* by plan cache *mode*.

    The statement is prepared, executed once and rolled back. Tests use this too.
    """
    dialect = dialects.dialect(paramstyle="numeric_dollar")
    compiled = statement.compile(dialect=dialect)
    names, bound = compiled.positiontup, compiled.construct_params(parameters)
    types = [compiled.binds[name].type.compile(dialect) for name in names]
    values = [sent(compiled.binds[name].type, bound[name], dialect) for name in names]
    with connection.begin_nested() as savepoint:
        cursor = psycopg.ClientCursor(connection.connection.driver_connection)
        cursor.execute(f"SET LOCAL plan_cache_mode = {mode}")
        cursor.execute(f"PREPARE explained {_listed(types)} AS {compiled}")
        cursor.execute(f"EXPLAIN ({options}) EXECUTE explained {_listed(['%s' for _ in names])}", values)
        printed = [line for (line,) in cursor.fetchall()]
        savepoint.rollback()
    # Not by name: once psycopg has prepared statements of its own, it deallocates all of them after a rollback.
    connection.exec_driver_sql("DEALLOCATE ALL")
    return printed


def sent(kind: Any, value: Any, dialect: Any) -> Any:
    """Return *value* as the type hands it to the driver."""
    process = kind.dialect_impl(dialect).bind_processor(dialect)
    return process(value) if process is not None else value


def _listed(words: list[str]) -> str:
    return f"({', '.join(words)})" if words else ""


def main() -> None:
    with EmbeddedPostgres() as server:
        migrate(server.url())
        engine = create_engine(server.url())
        with engine.begin() as connection:
            version = connection.scalar(text("SHOW server_version"))
            fill(connection, 300_000)
            print(f"PostgreSQL {version}; 300,000 jobs, of which 270,000 are over")
            for plan in plans(connection):
                print(f"\n{plan.index}: {plan.purpose}\n\n{plan.text}")
        engine.dispose()


if __name__ == "__main__":
    main()
