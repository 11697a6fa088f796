"""Helpers that store schedules, simulate downtime and read the ticks that were fired."""

from __future__ import annotations

from datetime import datetime
from itertools import pairwise
from typing import Any

from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq


def run_sql(engine: Engine, statement: str, **parameters: Any) -> list[Any]:
    with engine.begin() as connection:
        result = connection.execute(text(statement), parameters)
        return list(result.scalars()) if result.returns_rows else []


def add_schedules(engine: Engine, *schedules: brooq.Schedule) -> None:
    with Session(engine) as session, session.begin():
        session.add_all(schedules)


def downtime(engine: Engine, interval: str) -> None:
    """Make all schedules look as if no worker had run for *interval*."""
    columns = ", ".join(
        f"{name} = {name} - interval '{interval}'" for name in ("fired_until", "next_at", "declared_at")
    )
    run_sql(engine, f"UPDATE brooq_schedule SET {columns}")


def fired(engine: Engine, name: str = "s") -> list[datetime]:
    """Return the ticks of the schedule *name* that have a job, in order."""
    query = "SELECT meta ->> 'scheduled_at' FROM job WHERE meta ->> 'schedule' = :name"
    return sorted(map(datetime.fromisoformat, run_sql(engine, query, name=name)))


def gaps(ticks: list[datetime]) -> set[float]:
    """Return the distinct distances between consecutive *ticks*, in seconds."""
    return {(later - earlier).total_seconds() for earlier, later in pairwise(ticks)}


def insert_sample_schedules(engine: Engine) -> None:
    """Insert a schedule in each status."""
    run_sql(
        engine,
        """
        INSERT INTO brooq_schedule (name, topic, cron, every, timezone, paused, declared_at, last_error, next_at) VALUES
        ('digest/eu:1', 'digest', '0 8 * * mon', NULL, 'Europe/Berlin', false, NULL, NULL, now() + '50h'),
        ('digest/us:2', 'digest', '0 8 * * *', NULL, 'America/New_York', true, NULL, NULL, now()),
        ('invoices', 'invoice.send', '0 0 31 2 *', NULL, 'UTC', false, NULL, 'InvalidJob: <b>bad day</b>', now()),
        ('old_report', 'old_report', '30 2 * * *', NULL, 'UTC', false, now() - interval '1d', NULL, now()),
        ('sync_stock', 'sync_stock', NULL, '10m', 'UTC', false, now() + '1h', NULL, now() - interval '3m')
        """,
    )
    latest = "(SELECT id FROM job ORDER BY id LIMIT 1)"
    run_sql(engine, f"""UPDATE brooq_schedule SET payload = '{{"token": "s3cret"}}', last_job_id = {latest}""")
