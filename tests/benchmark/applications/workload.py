"""What all queues have in common: the models, the jobs, and the transaction that each job runs."""

from __future__ import annotations

import asyncio
import os
import random
import time
from datetime import date
from itertools import accumulate
from typing import Any, Final, TypedDict
from uuid import UUID

from sqlalchemy import URL, Engine, ForeignKey, create_engine, make_url
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.benchmark.applications import CONCURRENCY, DATABASE_VARIABLE, MIX_VARIABLE, MIXED_TASKS, TASKS, mixed_task

ACCOUNTS: Final = 1_000
MIX: Final = os.environ.get(MIX_VARIABLE)
TASK_NAMES: Final = tuple(MIXED_TASKS) if MIX else tuple(f"task_{number}" for number in range(TASKS))
_CUMULATIVE_WEIGHTS: Final = tuple(accumulate(1 / rank for rank in range(1, TASKS + 1)))
"""Zipf's law: the busiest task gets 17% of the jobs, and the ten busiest get half."""


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"

    id: Mapped[int] = mapped_column(primary_key=True)
    currency: Mapped[str] = mapped_column(default="EUR")


class Entry(Base):
    """The row that a job writes."""

    __tablename__ = "entry"

    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int]
    account_id: Mapped[int] = mapped_column(ForeignKey(Account.id))
    currency: Mapped[str]
    reference: Mapped[UUID]
    day: Mapped[date]
    started_at: Mapped[float]
    """When the job started, on the machine-wide monotonic clock."""


class Arguments(TypedDict):
    number: int
    account_id: int
    reference: UUID
    day: date


def task_name(number: int) -> str:
    if MIX:
        return mixed_task(number)
    return random.Random(number).choices(TASK_NAMES, cum_weights=_CUMULATIVE_WEIGHTS)[0]


def if_advised(**options: Any) -> dict[str, Any]:
    """Return *options* if the queue runs as it advises for quick and slow jobs, and otherwise none."""
    return options if MIX == "advised" else {}


def arguments(number: int) -> Arguments:
    return Arguments(number=number, account_id=number % ACCOUNTS, reference=UUID(int=number), day=date(2026, 1, 1))


def json_arguments(number: int) -> dict[str, Any]:
    """Return the arguments for a queue that only takes JSON types."""
    typed = arguments(number)
    return {**typed, "reference": str(typed["reference"]), "day": typed["day"].isoformat()}


def database_url(driver: str = "psycopg") -> URL:
    return make_url(os.environ[DATABASE_VARIABLE]).set(drivername=f"postgresql+{driver}")


def conninfo() -> str:
    return database_url().set(drivername="postgresql").render_as_string(hide_password=False)


def sync_engine() -> Engine:
    return create_engine(database_url(), pool_size=CONCURRENCY)


def async_engine(driver: str) -> AsyncEngine:
    return create_async_engine(database_url(driver), pool_size=CONCURRENCY)


def create_tables() -> None:
    engine = sync_engine()
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add_all(Account(id=number) for number in range(ACCOUNTS))
    engine.dispose()


def post(session: Session, number: int, account_id: int, reference: UUID, day: date) -> None:
    """Read one row and insert another."""
    started_at = time.monotonic()
    if MIX:
        time.sleep(MIXED_TASKS[mixed_task(number)])
    session.add(_entry(session.get_one(Account, account_id), number, reference, day, started_at))


def post_and_commit(engine: Engine, number: int, account_id: int, reference: UUID, day: date) -> None:
    with Session(engine) as session, session.begin():
        post(session, number, account_id, reference, day)


async def post_and_commit_async(engine: AsyncEngine, number: int, account_id: int, reference: UUID, day: date) -> None:
    async with AsyncSession(engine) as session, session.begin():
        started_at = time.monotonic()
        if MIX:
            await asyncio.sleep(MIXED_TASKS[mixed_task(number)])
        session.add(_entry(await session.get_one(Account, account_id), number, reference, day, started_at))


def _entry(account: Account, number: int, reference: UUID, day: date, started_at: float) -> Entry:
    return Entry(
        number=number,
        account_id=account.id,
        currency=account.currency,
        reference=reference,
        day=day,
        started_at=started_at,
    )
