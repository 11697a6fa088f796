"""Statements for holds, and for the other rows that keep the jobs of a key from starting.

Rows of ``brooq_hold`` and ``brooq_key`` are inserted and deleted, but never updated. So no worker waits for another one
or for an uncommitted ``resume``, and of several rows the one that ends last applies.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from sqlalchemy import false, func, null, select
from sqlalchemy.sql.expression import ColumnElement

from sqlalchemy_brooq.db.sql.common import AnySelect, clamp_nullable
from sqlalchemy_brooq.models import HOLD, KEY

_HOLDS_TOPIC: Final[ColumnElement[bool]] = HOLD.c.held_until > func.now()
_HOLDS_KEY: Final = KEY.c.is_hold & (KEY.c.free_at > func.now())


def active(topics: Collection[str] | None = None) -> AnySelect:
    """Select (topic, topic_until, held_keys, keys_until, as_of) for each topic that is held or has a held key."""
    on_topics = select(HOLD.c.topic, null().label("key_hash"), HOLD.c.held_until, false().label("is_key"))
    on_keys = select(KEY.c.topic, KEY.c.key_hash, KEY.c.free_at, KEY.c.is_hold)
    hold = on_topics.where(_HOLDS_TOPIC).union_all(on_keys.where(_HOLDS_KEY)).subquery("hold")
    until = func.max(hold.c.held_until)
    statement = select(
        hold.c.topic,
        clamp_nullable(until.filter(~hold.c.is_key)).label("topic_until"),
        func.count(hold.c.key_hash.distinct()).label("held_keys"),
        clamp_nullable(until.filter(hold.c.is_key)).label("keys_until"),
        func.now().label("as_of"),
    )
    statement = statement.group_by(hold.c.topic).order_by(hold.c.topic)
    return statement if topics is None else statement.where(hold.c.topic.in_(topics))
