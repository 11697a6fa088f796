"""Statements for flow control."""

from __future__ import annotations

from sqlalchemy import delete
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.sql.expression import Executable

from sqlalchemy_brooq.models import PAUSE


def pause_topic(topic: str) -> Executable:
    """Pause *topic*; returns a row unless it was paused already."""
    return insert(PAUSE).values(topic=topic).on_conflict_do_nothing().returning(PAUSE.c.topic)


def resume_topic(topic: str) -> Executable:
    """Resume *topic*; returns a row if it was paused."""
    return delete(PAUSE).where(PAUSE.c.topic == topic).returning(PAUSE.c.topic)
