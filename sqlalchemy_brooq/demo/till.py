"""The till: places orders in transactions that also enqueue their jobs.

This is how an application enqueues jobs: they are added to the session like all other objects.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.demo.catalogue import Form
from sqlalchemy_brooq.demo.models import Order, OrderLine


class PaymentRefused(Exception):  # noqa: N818 - names what happened
    """The payment was refused, so the order has to be rolled back."""


class Takings(NamedTuple):
    """What the till itself has counted."""

    placed: int = 0
    refused: int = 0
    repeated: int = 0
    """The number of forms that had been processed before, so that they led to no second order."""


def place(session: Session, form: Form) -> bool:
    """Place an order in the transaction of *session*. Return ``False`` if the same form was processed before.

    Raises:
        PaymentRefused: The payment was refused. After a rollback, neither the order nor its jobs exist.
    """
    invoice = brooq.Job("invoice.write", payload_of(form), idempotency_key=form.key)
    session.add(invoice)
    session.flush()
    if not invoice.created:
        return False
    session.add(Order(number=form.number, customer=form.customer.name, email=form.customer.email))
    session.add_all(
        OrderLine(order_number=form.number, product_id=product, quantity=quantity) for product, quantity in form.lines
    )
    session.add(brooq.Job("ledger.post", payload_of(form), idempotency_key=form.key))
    session.flush()
    if form.is_refused:
        raise PaymentRefused(f"order {form.number}")
    return True


def payload_of(form: Form) -> dict[str, object]:
    """Return the payload of the jobs for *form*."""
    return {"order": form.number, **({"pause": form.pause} if form.pause else {})}


class Till:
    """Processes forms, and counts the results."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.takings = Takings()

    def take(self, form: Form) -> None:
        """Process *form*. If it was sent twice, process both copies at the same time."""
        copies = [form] * (2 if form.is_sent_twice else 1)
        with ThreadPoolExecutor(len(copies)) as clerks:
            answers = list(clerks.map(self._handle, copies))
        placed, refused, repeated = self.takings
        self.takings = Takings(
            placed + answers.count(True), refused + answers.count(None), repeated + answers.count(False)
        )

    def _handle(self, form: Form) -> bool | None:
        """Return the result of `place`, or ``None`` if the payment was refused."""
        try:
            with Session(self._engine) as session, session.begin():
                return place(session, form)
        except PaymentRefused:
            return None
