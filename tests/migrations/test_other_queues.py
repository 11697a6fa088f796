"""The documented SQL that moves waiting jobs from Procrastinate into the job table."""

from __future__ import annotations

import threading
from typing import Any

import pytest
from sqlalchemy import Engine, text

from tests.support.databases import IN_CURRENT_DATABASE
from tests.support.doc_pages import blocks
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.slow


PROCRASTINATE = """
    CREATE TYPE procrastinate_job_status AS ENUM (
        'todo', 'doing', 'succeeded', 'failed', 'cancelled', 'aborting', 'aborted');
    CREATE TABLE procrastinate_jobs (
        id bigserial PRIMARY KEY, queue_name varchar(128) NOT NULL DEFAULT 'default', task_name varchar(128) NOT NULL,
        priority integer DEFAULT 0 NOT NULL, args jsonb DEFAULT '{}' NOT NULL,
        status procrastinate_job_status DEFAULT 'todo' NOT NULL, scheduled_at timestamptz);
    INSERT INTO procrastinate_jobs (task_name, status, args, priority, scheduled_at) VALUES
        ('send_email', 'todo', '{"order": 1}', 0, NULL),
        ('send_email', 'todo', '{"order": 2}', 9, now() + interval '1 day'),
        ('send_email', 'doing', '{"order": 3}', 0, NULL),
        ('send_email', 'succeeded', '{"order": 4}', 0, NULL),
        ('another', 'todo', '{"order": 5}', 0, NULL);
"""


def documented_sql() -> str:
    page = ROOT / "docs/how-to/from-other-queues.md"
    (statement,) = [block.text for block in blocks(page) if block.language == "sql"]
    return statement


LOCK_WAITERS = f"SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND {IN_CURRENT_DATABASE}"


def rows(engine: Engine, query: str) -> list[Any]:
    with engine.connect() as connection:
        return [tuple(row) for row in connection.execute(text(query))]


def test_only_waiting_jobs_are_moved_once(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql(PROCRASTINATE)

    for _ in range(2):
        with engine.begin() as connection:
            connection.exec_driver_sql(documented_sql())

    moved = "SELECT payload ->> 'order', available_at > now() + interval '1 hour', state FROM job ORDER BY 1"
    assert rows(engine, moved) == [("1", False, "pending"), ("2", True, "pending")]
    assert rows(engine, "SELECT args ->> 'order' FROM procrastinate_jobs WHERE status = 'todo'") == [("5",)]


def test_concurrently_claimed_job_is_not_moved(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql(PROCRASTINATE)

    def move() -> None:
        with engine.begin() as connection:
            connection.exec_driver_sql(documented_sql())

    thread = threading.Thread(target=move)
    with engine.begin() as worker:
        taken = "UPDATE procrastinate_jobs SET status = 'doing' WHERE status = 'todo' AND args ->> 'order' = '1'"
        assert worker.exec_driver_sql(taken).rowcount == 1
        thread.start()
        eventually(lambda: rows(engine, LOCK_WAITERS) or not thread.is_alive())
    thread.join(WAIT_TIMEOUT)

    assert rows(engine, "SELECT payload ->> 'order' FROM job") == [("2",)]
