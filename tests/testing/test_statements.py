"""The SQL statements of the test helpers."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, text

from sqlalchemy_brooq.db.sql import testing as statements
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row

pytestmark = pytest.mark.extended


HOUR = timedelta(hours=1)
SECOND = timedelta(seconds=1)
FOREIGN_KEY_LOCK = text("SELECT id FROM job FOR KEY SHARE")
"""The lock that the check of a foreign key takes."""


def execute(engine: Engine, statement: Any, **parameters: Any) -> None:
    with engine.begin() as connection:
        connection.execute(statement, parameters)


def test_advance_time_preserves_fence(engine: Engine) -> None:
    ids = [*insert_jobs(engine, "processing"), *insert_jobs(engine, "done"), *insert_jobs(engine, "pending")]
    before = {id_: job_row(engine, id_) for id_ in ids}
    with engine.begin() as other:
        other.execute(FOREIGN_KEY_LOCK)
        execute(engine, statements.advance_time(), by=HOUR)

    for id_ in ids:
        old, new = before[id_], job_row(engine, id_)
        for name in ("available_at", "created_at", "updated_at"):
            assert new[name] == old[name] - HOUR
        if old["state"] == "processing":
            assert new["claimed_at"] == old["claimed_at"]
            assert HOUR < old["locked_until"] - new["locked_until"] < HOUR + SECOND  # so an hour's lease expires
        if old["state"] == "done":
            assert new["claimed_at"] == old["claimed_at"] - HOUR


def test_unhandled_counts(engine: Engine) -> None:
    for topic in ("c", "a", "b", "served"):
        for state in ("pending", "failed", "processing", "done"):
            insert_jobs(engine, state, topic=topic)
        insert_jobs(engine, "pending", topic=topic, available_at="now() + interval '1 h'")

    with engine.connect() as connection:
        assert connection.execute(statements.unhandled_counts(), {"served": ["served", "x"]}).all() == [
            ("a", 2),
            ("b", 2),
            ("c", 2),
        ]


def test_written_tables(engine: Engine) -> None:
    tables = ("b_inserted", "a_updated", "c_deleted", "only_read")
    with engine.begin() as connection:
        for name in tables:
            connection.execute(text(f"CREATE TABLE {name} (n int)"))
            connection.execute(text(f"INSERT INTO {name} VALUES (1)"))
    engine.dispose()  # a backend briefly keeps the statistics of its earlier transactions

    with engine.begin() as connection:
        connection.execute(text("INSERT INTO b_inserted VALUES (2)"))
        connection.execute(text("UPDATE a_updated SET n = 2"))
        connection.execute(text("DELETE FROM c_deleted"))
        connection.execute(text("SELECT * FROM only_read"))

        found = connection.execute(statements.written_tables()).all()

    assert found == [("public", "a_updated"), ("public", "b_inserted"), ("public", "c_deleted")]


def test_table_contents_respects_schema(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE SCHEMA tenant CREATE TABLE note (n int)"))
        connection.execute(text("CREATE TABLE note (n int)"))
        connection.execute(text("INSERT INTO tenant.note VALUES (5)"))

        assert connection.scalars(statements.table_contents("tenant", "note")).all() == ['{"n": 5}']
