"""A FastAPI application on an `AsyncEngine`, and its jobs."""

from __future__ import annotations

import os

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.fastapi import lifespan


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    confirmation: Mapped[str | None]
    is_counted: Mapped[bool] = mapped_column(default=False)


class NewOrder(BaseModel):
    customer: str


class OrderResponse(NewOrder):
    confirmation: str | None
    is_counted: bool


engine = create_async_engine(os.environ["DATABASE_URL"])
sessions = async_sessionmaker(engine, expire_on_commit=False)
queue = brooq.Queue(engine, session_factory=sessions)


@queue.task("order.confirm", transactional=True)
async def confirm(session: AsyncSession, order_id: int) -> None:
    order = await session.get_one(Order, order_id)
    order.confirmation = f"thank you, {order.customer}"
    brooq.current_claim().chain(count.job(order.id))


@queue.task("order.count")
async def count(order_id: int) -> None:
    async with sessions.begin() as session:
        order = await session.get_one(Order, order_id)
        order.is_counted = True


app = FastAPI(lifespan=lifespan(queue))


@app.post("/orders", status_code=202)
async def create_order(new: NewOrder) -> dict[str, int]:
    async with sessions.begin() as session:
        order = Order(customer=new.customer)
        session.add(order)
        await session.flush()  # now the order has an id
        session.add(confirm.using(idempotency_key=f"order-{order.id}").job(order.id))
        if not order.customer:
            raise HTTPException(422)  # the session is rolled back: neither order nor job
    return {"id": order.id}


@app.get("/orders/{number}")
async def show_order(number: int) -> OrderResponse:
    async with sessions() as session:
        order = await session.get(Order, number)
    if order is None:
        raise HTTPException(404)
    return OrderResponse(customer=order.customer, confirmation=order.confirmation, is_counted=order.is_counted)
