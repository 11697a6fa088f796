"""The shop's own tables, next to the table ``job`` in the same database.

The ledger and the mail log have no unique constraints. If a job had its effect twice, the tables would show it.
"""

from __future__ import annotations

from datetime import datetime
from decimal import Decimal
from typing import Any, ClassVar
from uuid import UUID

from sqlalchemy import DateTime, ForeignKey, Identity, Numeric, Text, func
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship


class Base(DeclarativeBase):
    """The declarative base of the shop."""

    type_annotation_map: ClassVar[dict[Any, Any]] = {
        str: Text,
        datetime: DateTime(timezone=True),
        Decimal: Numeric(10, 2),
    }


class Product(Base):
    """A product and its stock."""

    __tablename__ = "product"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    name: Mapped[str]
    price: Mapped[Decimal]
    stock: Mapped[int]


class OrderLine(Base):
    """The quantity of a product in an order."""

    __tablename__ = "order_line"

    order_number: Mapped[int] = mapped_column(ForeignKey("orders.number"), primary_key=True)
    product_id: Mapped[int] = mapped_column(ForeignKey("product.id"), primary_key=True)
    quantity: Mapped[int]
    product: Mapped[Product] = relationship(lazy="joined")


class Order(Base):
    """An order that was placed and paid."""

    __tablename__ = "orders"

    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    customer: Mapped[str]
    email: Mapped[str]
    placed_at: Mapped[datetime] = mapped_column(server_default=func.now())
    lines: Mapped[list[OrderLine]] = relationship(lazy="selectin")

    @property
    def total(self) -> Decimal:
        """The sum to pay."""
        return sum((line.quantity * line.product.price for line in self.lines), Decimal(0))


class LedgerEntry(Base):
    """The payment of an order, written in the same transaction as its job's outcome."""

    __tablename__ = "ledger_entry"

    id: Mapped[int] = mapped_column(Identity(), primary_key=True)
    order_number: Mapped[int] = mapped_column(ForeignKey("orders.number"))
    amount: Mapped[Decimal]


class SentMail(Base):
    """A mail that was sent. It represents effects outside of the database, which can't be rolled back."""

    __tablename__ = "sent_mail"

    id: Mapped[int] = mapped_column(Identity(), primary_key=True)
    job_id: Mapped[UUID]
    order_number: Mapped[int]
    recipient: Mapped[str]
    subject: Mapped[str]


class StockNote(Base):
    """A note about the progress of counting the stock."""

    __tablename__ = "stock_note"

    id: Mapped[int] = mapped_column(Identity(), primary_key=True)
    job_id: Mapped[UUID]
    note: Mapped[str]
    noted_at: Mapped[datetime] = mapped_column(server_default=func.now())
