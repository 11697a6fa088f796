"""A Flask application that enqueues through ``db.session``, in the transaction of the request.

export DATABASE_URL=postgresql+psycopg://shop@localhost/shop
flask --app flask_app brooq migrate
flask --app flask_app create-tables
flask --app flask_app run
flask --app flask_app brooq run    # the worker, in another terminal
"""

from __future__ import annotations

import os

from flask import Flask, abort, current_app, jsonify, request
from flask.typing import ResponseReturnValue
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.flask import init_app


class Base(DeclarativeBase):
    pass


app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["DATABASE_URL"]
app.config["SHOP"] = "The Shop"
db = SQLAlchemy(app, model_class=Base)


class Order(db.Model):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    confirmation: Mapped[str | None]


queue = brooq.Queue()
init_app(queue, app, db)


@queue.task("order.confirm", transactional=True)
def confirm(session: Session, order_id: int) -> None:
    order = session.get_one(Order, order_id)
    order.confirmation = f"{current_app.config['SHOP']} thanks {order.customer}"
    brooq.current_claim().chain(send.job(order.id))  # is enqueued only if this commits


@queue.task("email.send")
def send(order_id: int) -> None:
    order = db.session.get_one(Order, order_id)
    print(f"to {order.customer}: {order.confirmation}", flush=True)


@app.cli.command()
def create_tables() -> None:
    """Create the tables of the shop."""
    db.create_all()  # not on import: a worker must be able to start while the database is down


@app.post("/orders")
def take_order() -> ResponseReturnValue:
    order = Order(customer=request.get_json()["customer"])
    db.session.add(order)
    db.session.flush()  # now the order has an id
    db.session.add(confirm.using(idempotency_key=f"order-{order.id}").job(order.id))
    if not order.customer:
        abort(422)  # the session is rolled back: neither order nor job
    db.session.commit()
    return jsonify(id=order.id), 202


@app.get("/orders/<int:number>")
def show_order(number: int) -> ResponseReturnValue:
    order = db.get_or_404(Order, number)
    return jsonify(customer=order.customer, confirmation=order.confirmation)
