"""A small table, and a handler that works through it in batches."""

from __future__ import annotations

import contextlib

from sqlalchemy import Engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim
from sqlalchemy_brooq.testing import drain

ROWS = 7
ONCE = [1] * ROWS


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"

    id: Mapped[int] = mapped_column(primary_key=True)
    n: Mapped[int] = mapped_column(server_default="0")


def increment(claim: Claim, session: Session, size: int = 3) -> list[int]:
    batch = claim.next_batch(session, select(Item).with_for_update(), size=size)
    for item in batch:
        item.n += 1
    return [item.id for item in batch]


def counters(source: Session | Engine) -> list[int]:
    with Session(source) if isinstance(source, Engine) else contextlib.nullcontext(source) as session:
        return list(session.scalars(select(Item.n).order_by(Item.id)))


def outcomes(session: Session, queue: brooq.Queue) -> list[str]:
    return [record.outcome for record in drain(session, queue)]
