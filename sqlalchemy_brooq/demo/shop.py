"""An example application: a shop that enqueues jobs in the same transaction as its orders."""

from __future__ import annotations

import os
import random
from decimal import Decimal
from typing import Final

from sqlalchemy import Engine, ForeignKey, create_engine, func, insert, select, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import sqlalchemy_brooq as brooq

PRICES: Final = {"Teapot": "24.90", "Notebook": "6.50", "Desk lamp": "39.00", "Umbrella": "18.75", "Backpack": "54.00"}
CUSTOMERS: Final = ("ada", "alan", "barbara", "dennis", "edgar", "grace", "ken", "margaret")

VALID_CARD: Final = "4242 4242 4242 4242"
DECLINED_CARD: Final = "4000 0000 0000 0002"
#: The simulated mail server of this domain accepts an email only on the third attempt.
FLAKY_DOMAIN: Final = "flaky.example"
FLAKY_FAILURES: Final = 2


class Base(DeclarativeBase):
    """The base class of the shop's models."""


class Product(Base):
    """A product for sale."""

    __tablename__ = "product"

    name: Mapped[str] = mapped_column(primary_key=True)
    price: Mapped[Decimal]
    units_sold: Mapped[int] = mapped_column(default=0)


class Order(Base):
    """A paid order for one product."""

    __tablename__ = "customer_order"

    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]
    product_name: Mapped[str] = mapped_column(ForeignKey(Product.name))
    total: Mapped[Decimal]


class LedgerEntry(Base):
    """A recorded sale. There is no unique constraint on the order: only the queue prevents duplicates."""

    __tablename__ = "ledger_entry"

    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int] = mapped_column(ForeignKey(Order.id))
    amount: Mapped[Decimal]


class PaymentDeclinedError(Exception):
    """The payment provider declined the card."""


def create_tables(engine: Engine) -> None:
    """Create the shop's tables and products, unless they exist."""
    with engine.begin() as connection:
        Base.metadata.create_all(connection)
        if connection.scalar(select(Product.name).limit(1)) is None:
            products = [{"name": name, "price": Decimal(price)} for name, price in PRICES.items()]
            connection.execute(insert(Product), products)


def create_queue(engine: Engine, config: brooq.Config | None = None) -> brooq.Queue:
    """Return a queue with the shop's handlers."""
    queue = brooq.Queue(engine, config)
    queue.register("sale.record", record_sale, brooq.HandlerOptions(transactional=True))
    queue.register("receipt.send", send_receipt, brooq.HandlerOptions(keep_result=True))
    queue.task("sales.report", cron="* * * * *", transactional=True)(report_sales)
    return queue


def create_live_queue() -> brooq.Queue:
    """Return the queue of ``brooq-worker dev``: on ``DATABASE_URL``, with a periodic task that places orders."""
    engine = create_engine(os.environ["DATABASE_URL"])
    create_tables(engine)
    queue = create_queue(engine)
    rng = random.Random()  # noqa: S311

    @queue.task("orders.simulate", every="2s", transactional=True)
    def simulate_orders(session: Session) -> None:
        for domain in rng.choices(["mail.example", FLAKY_DOMAIN], weights=[19, 1], k=rng.randint(1, 3)):
            place_random_order(session, rng, domain=domain)

    return queue


def place_order(session: Session, email: str, product_name: str, card: str = VALID_CARD) -> Order:
    """Add an order and its jobs to the session's transaction, and charge the card.

    Raises:
        PaymentDeclinedError: The card was declined. Rolling back discards the order and its jobs.
    """
    order = Order(email=email, product_name=product_name, total=session.get_one(Product, product_name).price)
    session.add(order)
    session.flush()
    session.add(brooq.Job("sale.record", {"order_id": order.id}))
    session.add(brooq.Job("receipt.send", {"order_id": order.id, "to": email}))
    session.flush()  # charge the card only after every INSERT has succeeded
    if card == DECLINED_CARD:
        raise PaymentDeclinedError("the card was declined")
    return order


def place_random_order(
    session: Session, rng: random.Random, *, domain: str = "mail.example", card: str = VALID_CARD
) -> Order:
    """Place an order for a random product, from a random customer with an email address at *domain*."""
    return place_order(session, f"{rng.choice(CUSTOMERS)}@{domain}", rng.choice(list(PRICES)), card)


def record_sale(claim: brooq.Claim, session: Session) -> None:
    """Record a sale exactly once: these changes commit together with the job's outcome."""
    order = session.get_one(Order, claim.payload["order_id"])
    session.execute(insert(LedgerEntry).values(order_id=order.id, amount=order.total))
    session.execute(update(Product).filter_by(name=order.product_name).values(units_sold=Product.units_sold + 1))


def report_sales(session: Session) -> str:
    """Return the revenue so far. Each minute has one such job, however many workers there are."""
    return str(session.scalar(select(func.sum(LedgerEntry.amount))) or 0)


def send_receipt(claim: brooq.Claim) -> dict[str, str]:
    """Simulate emailing a receipt. If a handler raises an exception, its job is retried with backoff."""
    recipient = claim.payload["to"]
    if recipient.endswith(FLAKY_DOMAIN) and claim.attempt <= FLAKY_FAILURES:
        raise ConnectionError("mail server is down")
    return {"sent_to": recipient}
