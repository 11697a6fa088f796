"""Jobs in any state, as workers leave them, written by plain SQL."""

from __future__ import annotations

from typing import Final
from uuid import UUID

from sqlalchemy import Engine, text

#: Columns of a job as workers leave it, by its state; each state was entered ten minutes ago.
LEFT: Final = {
    "pending": "0, NULL, NULL, NULL",
    "processing": "1, now() - interval '10 min', 'w1', now() + interval '1 min'",
    "failed": "1, now() - interval '11 min', NULL, NULL",
    "done": "1, now() - interval '12 min', 'w1', now()",
    "dead": "5, now() - interval '12 min', 'w1', now()",
    "canceled": "0, NULL, NULL, NULL",
}


def insert_jobs(engine: Engine, state: str, *, count: int = 1, topic: str = "t", **columns: str) -> list[UUID]:
    """Store jobs as workers leave them; *columns* are SQL."""
    given = {"updated_at": "now() - interval '10 min'", "created_at": "now() - interval '1 h'", **columns}
    given.setdefault("available_at", "now() - interval '15 min'")
    insert = (
        f"INSERT INTO job (topic, state, attempts, claimed_at, locked_by, locked_until, {', '.join(given)})"
        f" SELECT '{topic}', '{state}', {LEFT[state]}, {', '.join(given.values())} FROM generate_series(1, {count})"
        " RETURNING id"
    )
    with engine.begin() as connection:
        return list(connection.scalars(text(insert)))
