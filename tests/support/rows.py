"""Inserts jobs in any state with plain SQL."""

from __future__ import annotations

from typing import Final
from uuid import UUID

from sqlalchemy import Engine, text

# attempts, claimed_at, locked_by and locked_until, as a worker leaves them in each state.
STATE_COLUMNS: Final = {
    "pending": "0, NULL, NULL, NULL",
    "processing": "1, now() - interval '10 min', 'w1', now() + interval '1 min'",
    "failed": "1, now() - interval '11 min', NULL, NULL",
    "done": "1, now() - interval '12 min', 'w1', now()",
    "dead": "5, now() - interval '12 min', 'w1', now()",
    "canceled": "0, NULL, NULL, NULL",
}


def insert_jobs(engine: Engine, state: str, *, count: int = 1, topic: str = "t", **columns: str) -> list[UUID]:
    """Insert jobs that entered *state* ten minutes ago. The values of *columns* are SQL expressions."""
    values = {"updated_at": "now() - interval '10 min'", "created_at": "now() - interval '1 h'", **columns}
    values.setdefault("available_at", "now() - interval '15 min'")
    insert = (
        f"INSERT INTO job (topic, state, attempts, claimed_at, locked_by, locked_until, {', '.join(values)})"
        f" SELECT '{topic}', '{state}', {STATE_COLUMNS[state]}, {', '.join(values.values())}"
        f" FROM generate_series(1, {count}) RETURNING id"
    )
    with engine.begin() as connection:
        return list(connection.scalars(text(insert)))


def hold_keys(engine: Engine, key: str, *, count: int = 1, duration: str = "1 hour") -> None:
    """Hold keys of the topic ``t``. *key* is a SQL expression, in which ``n`` counts from 1 to *count*."""
    row = f"coalesce(hashtextextended({key}, 0), 0), 't', now() + interval '{duration}', true"
    with engine.begin() as connection:
        connection.execute(text(f"INSERT INTO brooq_key SELECT {row} FROM generate_series(1, {count}) n"))
