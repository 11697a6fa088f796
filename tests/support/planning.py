"""Claims and cursors for tests of claim planning that need no database."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from uuid import UUID

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.worker.store import Cursor

START = datetime(2026, 1, 1, tzinfo=UTC)


def make_claim(priority: int, topic: str, number: int = 0) -> Claim:
    available_at = START + timedelta(seconds=number)
    return Claim(UUID(int=number), topic, None, 1, 0, priority, START, available_at, START, "w", START)


def position(number: int) -> Cursor:
    return START + timedelta(seconds=number), UUID(int=number)
