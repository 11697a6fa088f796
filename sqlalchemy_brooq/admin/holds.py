"""The holds that handlers have placed on topics and keys with ``Snooze(hold=...)``."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime

from sqlalchemy import Connection

from sqlalchemy_brooq.db.sql import holds as holds_sql


@dataclass(frozen=True, slots=True)
class TopicHolds:
    """The holds on a topic and its keys that have not ended at `as_of`, a time on the database's clock."""

    topic: str
    topic_until: datetime | None
    """When the hold on the whole topic ends; ``None`` if there is none."""
    held_keys: int
    keys_until: datetime | None
    """When the last hold on a key ends; ``None`` if no key is held."""
    as_of: datetime


def active_holds(connection: Connection, topics: Collection[str] | None = None) -> dict[str, TopicHolds]:
    """Return the holds of *topics*, or of all, by topic. Topics without a hold are omitted."""
    return {row.topic: TopicHolds(*row) for row in connection.execute(holds_sql.active(topics))}
