"""An example application for the tests of the test helpers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import URL, Connection, Engine, select, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import AttemptRecord


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    note: Mapped[str]


@pytest.fixture
def orders_table(engine: Engine) -> None:
    Base.metadata.create_all(engine)


def orders(session: Session | Connection) -> list[str]:
    return list(session.scalars(select(Order.note).order_by(Order.id)))


def write(connection: Connection | Session, note: str) -> None:
    connection.execute(text("INSERT INTO orders (note) VALUES (:note)"), {"note": note})


def outcomes(records: list[AttemptRecord]) -> list[tuple[str, str]]:
    return [(record.topic, record.outcome) for record in records]


def register_shop(queue: brooq.Queue, engine: Engine) -> None:
    """Register handlers that write through every kind of session and connection."""

    @queue.handler("order", transactional=True)
    def order(claim: brooq.Claim, session: Session) -> None:
        session.add(Order(note="handler session"))
        claim.chain(Job("email"))

    @queue.handler("email")
    def email(claim: brooq.Claim) -> None:
        with queue.begin() as session:
            session.add(Order(note="own session"))
        with engine.begin() as connection:
            write(connection, "own connection")
        with Session(engine) as session:
            session.add(Order(note="session of the engine"))
            session.commit()
            session.add(Order(note="rolled back"))
        queue.enqueue(Job("bill", idempotency_key="1"))
        queue.enqueue(Job("bill", idempotency_key="1"))

    @queue.handler("bill")
    async def bill(claim: brooq.Claim) -> None:
        await asyncio.sleep(0)
        claim.on_success(lambda session: session.add(Order(note="callback")))


EXPECTED_NOTES = ["handler session", "own session", "own connection", "session of the engine", "callback"]


@pytest.fixture(params=["psycopg", "asyncpg"])
def async_url(request: pytest.FixtureRequest, database_url: URL) -> URL:
    return database_url.set(drivername=f"postgresql+{request.param}")


def run_in_loop(engine: AsyncEngine, work: Callable[[], Any]) -> None:
    async def main() -> None:
        try:
            await work()
        finally:
            await engine.dispose()

    asyncio.run(main())


def register_async_shop(queue: brooq.Queue, engine: AsyncEngine) -> None:
    @queue.handler("order", transactional=True)
    async def order(claim: brooq.Claim, session: AsyncSession) -> None:
        session.add(Order(note="handler session"))
        claim.chain(Job("email"))

    @queue.handler("email")
    async def email(claim: brooq.Claim) -> None:
        async with queue.abegin() as session:
            session.add(Order(note="own session"))
        async with engine.begin() as connection:
            await connection.run_sync(write, "own connection")
        async with AsyncSession(engine) as session:
            session.add(Order(note="session of the engine"))
            await session.commit()
            session.add(Order(note="rolled back"))
            await session.flush()
        await queue.aenqueue(Job("bill", idempotency_key="1"))
        await queue.aenqueue(Job("bill", idempotency_key="1"))

    @queue.handler("bill")
    def bill(claim: brooq.Claim) -> None:
        claim.on_success(lambda session: session.add(Order(note="callback")))
