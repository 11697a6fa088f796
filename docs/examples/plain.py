"""Takes an order, and enqueues its confirmation in the same transaction: there is never one without the other.

export DATABASE_URL=postgresql+psycopg://shop@localhost/shop
brooq-worker migrate
python plain.py                 # takes an order, and runs jobs until it is confirmed
brooq-worker run plain:queue    # or a worker in a process of its own
"""

from __future__ import annotations

import os
import sys
import threading

from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import sqlalchemy_brooq as brooq


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    is_confirmed: Mapped[bool] = mapped_column(default=False)


engine = create_engine(os.environ["DATABASE_URL"])
queue = brooq.Queue(engine)
settled = threading.Event()


# The change commits together with the outcome, so it happens exactly once.
@queue.task("order.confirm", transactional=True)
def confirm(session: Session, order_id: int) -> None:
    order = session.get_one(Order, order_id)
    order.is_confirmed = True


# An email is sent at least once, because the handler may run again.
@queue.task("email.send")
def send(to: str) -> None:
    print(f"to {to}: thank you", flush=True)
    settled.set()


def take_order(customer: str) -> int:
    with queue.begin() as session:
        order = Order(customer=customer)
        session.add(order)
        session.flush()  # now the order has an id
        session.add(confirm.using(idempotency_key=f"order-{order.id}").job(order.id))
        session.add(send.job(customer))
        return order.id


def main() -> None:
    Base.metadata.create_all(engine)
    with queue:  # starts the worker of this process, and closes it at the end
        print(f"order {take_order('Ada')}")
        if not settled.wait(10):
            sys.exit("no email was sent")
    engine.dispose()


if __name__ == "__main__":
    main()
