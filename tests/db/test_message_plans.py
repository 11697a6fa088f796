"""The work for a message does not depend on the number of other messages and waiting jobs."""

from __future__ import annotations

from typing import Any, Final

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.db.sql import messages as sql
from sqlalchemy_brooq.db.sql.common import configure_transaction
from sqlalchemy_brooq.db.sql.dependencies import probe
from sqlalchemy_brooq.db.sql.jobs import latest_messages
from tests.support.catalogs import run_sql
from tests.support.plans import PLAN_CACHE_MODES, explain
from tests.support.rows import insert_jobs

pytestmark = pytest.mark.extended

SIZE: Final = 20_000
BATCH: Final = 2
MAX_BUFFERS: Final = 80
"""The smallest of the tables has about twice as many pages."""


@pytest.mark.parametrize(("analyzed", "backlog"), [(False, False), (True, True)])
def test_statements_read_few_pages(engine: Engine, analyzed: bool, backlog: bool) -> None:
    tables = ("job", "brooq_message", "brooq_wait")
    run_sql(engine, ";".join(f"ALTER TABLE {table} SET (autovacuum_enabled = off)" for table in tables))
    suspended = {"available_at": "now() + interval '1 day'", "receiving": """'["m"]'::jsonb"""}
    ids = insert_jobs(engine, "pending", count=SIZE, **suspended)[:BATCH]
    run_sql(engine, "INSERT INTO brooq_wait SELECT id, 'm', available_at FROM job")
    run_sql(engine, f"INSERT INTO brooq_message (job_id, name, resolved) SELECT id, 'm', NOT {backlog} FROM job")
    if analyzed:
        run_sql(engine, f"ANALYZE {', '.join(tables)}")
    given = {"message_job_id": ids, "message_name": ["m"] * BATCH}
    outside_the_resolver: list[Any] = [
        (probe(), {}),
        (sql.send(), {"job_id": ids[0], "message": "new", "json": "1", "predecessors": ids[1:]}),
        (sql.inherited_messages(), {"predecessors": ids}),
        (sql.adopt_inherited(), {"job_id": ids[0], "predecessors": ids}),
        (sql.close_predecessors(), {"message": "late", "predecessors": ids}),
        (sql.forward(), {"job_id": ids[0], "copy_id": ids[1], "message": "m"}),
        (sql.load_messages(), {"job_id": ids[0]}),
        (latest_messages(ids[0], 20), {}),
    ]
    in_the_resolver: list[Any] = [
        (sql.lock_due(), {"after_id": ids[0], "after_name": "", "chunk_size": BATCH}),
        (sql.wake_receivers(), given),
        (sql.mark_resolved(), given),
    ]

    for mode in PLAN_CACHE_MODES:
        for statements in (outside_the_resolver, in_the_resolver):
            for statement, parameters in statements:
                with engine.begin() as connection:
                    if statements is in_the_resolver:
                        connection.execute(configure_transaction())
                    assert explain(connection, statement, parameters, mode).buffers < MAX_BUFFERS, str(statement)

    run_sql(engine, "UPDATE brooq_message SET resolved = true")  # the statistics still describe the backlog
    with engine.begin() as connection:
        for mode in PLAN_CACHE_MODES:
            indexes = {node.get("Index Name") for node in explain(connection, probe(), {}, mode).nodes}
            assert "brooq_message_unresolved" in indexes


def test_resolving_is_linear_in_the_chunk(engine: Engine) -> None:
    ids = insert_jobs(engine, "pending", count=SIZE)[:500]
    run_sql(engine, "INSERT INTO brooq_message (job_id, name) SELECT id, 'm' FROM job")
    given = {"message_job_id": ids, "message_name": ["m"] * len(ids)}

    for mode in PLAN_CACHE_MODES:
        with engine.begin() as connection:
            connection.execute(configure_transaction())
            assert explain(connection, sql.mark_resolved(), given, mode).processed_rows < 10 * len(ids)
