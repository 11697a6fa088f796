"""Helpers for tests of retention."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from typing import Any
from uuid import UUID

from sqlalchemy import Engine, text

from sqlalchemy_brooq.worker.services.maintenance import Retention
from tests.support.queues import fast_config, transactions_on

TTL = timedelta(days=30)


def insert_old_jobs(engine: Engine, state: str, count: int, days: int = 60) -> list[UUID]:
    lease = "'w', now(), now()" if state == "processing" else "NULL, NULL, NULL"
    with engine.begin() as connection:
        rows = connection.execute(
            text(
                "INSERT INTO job (topic, state, updated_at, locked_by, locked_until, claimed_at)"
                f" SELECT 't', :state, now() - make_interval(days => :days, mins => n), {lease}"
                " FROM generate_series(1, :count) n RETURNING id"
            ),
            {"state": state, "days": days, "count": count},
        )
        return [id_ for (id_,) in rows][::-1]  # oldest first


def make_retention(engine: Engine, batch: int = 10, deleted: Counter[str] | None = None, **settings: Any) -> Retention:
    counts = Counter[str]() if deleted is None else deleted

    def count(topic: str, number: int) -> None:
        counts[topic] += number

    return Retention(transactions_on(engine), fast_config(retention_batch=batch, **settings), count)
