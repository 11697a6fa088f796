"""The revision brooq0004 converts the steps that earlier versions have stored."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final
from uuid import UUID

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.testing import rolled_back, run_job
from tests.support.catalogs import run_sql
from tests.support.migration_steps import PATHS, MigrationPath, called, merged, offline, standalone
from tests.support.queues import MakeQueue, count_rows
from tests.support.waiting import WAIT_TIMEOUT, eventually

PREVIOUS: Final = "brooq0003"
JOB_ID: Final = UUID(int=1)
ERROR: Final = "error:".ljust(255)
RECEIVED: Final = "received:".ljust(255)
ROWS: Final[list[tuple[str, str, str, Any]]] = [
    ("approval", "result", "approval", 1),
    (RECEIVED + "approval", "message", "approval", {"sleep": 1.0}),
    (ERROR + "ship", "failure", "ship", {"error": '"OSError"', "handled": False}),
    (ERROR, "result", ERROR, None),
    ("nap", "sleep", "nap", {"sleep": 0.0}),
    ("survey", "sleep", "survey", {"sleep": 7.5}),
    ("batches", "result", "batches", {"sleep": "long"}),
    ("", "cursor", "batches", {"batches": 1, "rows": 5}),
]
"""The name in version 0.4.0, the kind and the name after the upgrade, and the value."""


def insert_old_steps(engine: Engine, steps: dict[str, Any] | None = None) -> None:
    steps = steps or {name: value for name, _, _, value in ROWS}
    rows = [{"id": JOB_ID, "name": name, "value": json.dumps(value)} for name, value in steps.items()]
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (id, topic) VALUES (:id, 't')"), {"id": JOB_ID})
        connection.execute(text("INSERT INTO brooq_step VALUES (:id, :name, CAST(:value AS jsonb))"), rows)


def read(engine: Engine, columns: str = "*", table: str = "brooq_step") -> list[tuple[Any, ...]]:
    with engine.connect() as connection:
        return sorted(map(tuple, connection.execute(text(f"SELECT {columns} FROM {table}"))), key=str)


def assert_converted(engine: Engine) -> None:
    assert read(engine, "kind, name, data") == sorted(row[1:] for row in ROWS)


@pytest.mark.parametrize(
    "path", [standalone, *(pytest.param(path, marks=pytest.mark.extended) for path in (merged, called, offline))]
)
def test_rows_are_converted_in_both_directions(empty_engine: Engine, tmp_path: Path, path: MigrationPath) -> None:
    upgrade, downgrade = path(empty_engine, tmp_path, PREVIOUS)
    insert_old_steps(empty_engine)
    run_sql(empty_engine, "CREATE PUBLICATION replicated FOR TABLE brooq_step")
    old = read(empty_engine)

    upgrade()
    assert_converted(empty_engine)
    new = read(empty_engine)
    downgrade()
    assert read(empty_engine) == old
    upgrade()
    assert read(empty_engine) == new


@pytest.mark.extended
def test_job_continues_after_the_upgrade(empty_engine: Engine, make_queue: MakeQueue) -> None:
    migrate(empty_engine, to=PREVIOUS)
    insert_old_steps(empty_engine)
    queue = make_queue(empty_engine)
    seen: list[object] = []

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        claim.sleep("nap", "1h")
        seen.extend([claim.step("approval", int), claim.receive("approval", timeout=0), claim.step("survey", dict)])
        claim.step("ship", int)

    with pytest.raises(brooq.SchemaMismatch, match="brooq-worker migrate"):
        queue.start()
    migrate(empty_engine)

    with rolled_back(queue) as session:
        assert run_job(session, queue, JOB_ID).error == "StepFailed: step 'ship' failed: OSError"
        assert run_job(session, queue, brooq.replay(session, JOB_ID).id).outcome == "done"
    assert seen == [1, {"sleep": 1.0}, {"sleep": 7.5}] * 2


@pytest.mark.extended
def test_rows_from_before_the_previous_version_are_completed(empty_engine: Engine) -> None:
    migrate(empty_engine, to=PREVIOUS)
    failure = {"error": '"OSError"'}
    insert_old_steps(empty_engine, {ERROR + "ship": failure, ERROR + "charge": failure, "charge": 1})
    for number in (3, 2):
        run_sql(empty_engine, f"INSERT INTO brooq_dependency VALUES ('{JOB_ID}', '{UUID(int=number)}')")
    for name, timed_out in ("late", True), ("sent", False):
        run_sql(empty_engine, f"INSERT INTO brooq_message VALUES ('{JOB_ID}', '{name}', 'null', {timed_out})")

    migrate(empty_engine)

    assert read(empty_engine, "name, data") == [("charge", 1), ("ship", {**failure, "handled": True})]
    assert read(empty_engine, "name, value", "brooq_message") == [("late", {"handled": True}), ("sent", None)]
    assert read(empty_engine, "position, parent_id", "brooq_dependency") == [(0, UUID(int=2)), (1, UUID(int=3))]


@pytest.mark.extended
@pytest.mark.parametrize("path", PATHS)
def test_conversion_blocks_no_producer_and_can_be_interrupted(
    empty_engine: Engine, tmp_path: Path, path: MigrationPath
) -> None:
    upgrade, _ = path(empty_engine, tmp_path, PREVIOUS)
    insert_old_steps(empty_engine)
    slow = "CHECK (pg_sleep(CASE WHEN name = 'nap' THEN 600 ELSE 0 END) IS NOT NULL) NOT VALID"
    run_sql(empty_engine, f"ALTER TABLE brooq_step ADD CONSTRAINT slow {slow}")
    converting = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"

    with ThreadPoolExecutor(1) as pool:
        migration = pool.submit(upgrade)
        try:
            eventually(lambda: count_rows(empty_engine, converting))
            with empty_engine.begin() as connection:
                connection.execute(text("SET LOCAL lock_timeout = '1s'"))
                brooq.enqueue(connection, brooq.Job("t", depends_on=[JOB_ID]))
                assert brooq.send(connection, JOB_ID, "other")
                assert brooq.cancel(connection, JOB_ID)
        finally:
            run_sql(empty_engine, f"SELECT pg_terminate_backend(pid) FROM {converting}")
        assert migration.exception(timeout=WAIT_TIMEOUT)
    run_sql(empty_engine, "ALTER TABLE brooq_step DROP CONSTRAINT slow")

    upgrade()

    assert_converted(empty_engine)
