"""What Celery sends for a task, during an outage of the database and after the attempt has lost its job."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

import celery
import kombu.exceptions
import pytest
from sqlalchemy import Engine, event, update
from sqlalchemy.exc import OperationalError

import sqlalchemy_brooq as brooq
from tests.contrib.celery.conftest import MakeApp, add, states, topics
from tests.support.commands import render_url
from tests.support.queues import SHORT_LEASE, MakeQueue, all_settled
from tests.support.waiting import eventually

OUTAGE = OperationalError(None, None, OSError("the database is down"))


def variants(first: str, *others: str) -> list[Any]:
    return [first, *(pytest.param(other, marks=pytest.mark.extended) for other in others)]


def send_canvas(app: Any, kind: str, incident: Callable[[], object], **options: Any) -> list[str]:
    """Send a canvas whose first task ends with *incident*. Return a list of the calls that follow that task."""
    calls: list[str] = []

    @app.task(name="following")
    def following(_: Any) -> None:
        calls.append("following")

    @app.task(name="errback")
    def errback(_request: Any, error: Exception, _traceback: Any) -> None:
        calls.append(type(error).__name__)

    @app.task(name="other")
    def other(_: Any = None) -> None:
        pass

    @app.task(name="first", bind=True, **options)
    def first(self: Any) -> None:
        if self.request.retries:
            calls.append("following")
            return
        incident()
        if kind == "errback":
            raise ValueError
        if kind == "retry":
            raise self.retry(countdown=0, queue="mail")
        if kind == "replace":
            raise self.replace(other.s() | following.s())

    head = first.s().on_error(errback.s())
    canvases = {
        "chain": lambda: head | following.s(),
        "link": lambda: head.set(link=[following.s(), other.s()]),
        "errback": lambda: head.on_error(following.s()),
        "chord": lambda: celery.chord([head], following.s(), app=app),
        "chain to chord": lambda: head | celery.chord([other.s(), other.s()], following.s(), app=app),
        "broker": lambda: head | following.s().set(queue="old"),
    }
    canvases.get(kind, lambda: head)().delay()
    return calls


@pytest.mark.extended
@pytest.mark.parametrize("kind", variants("chain", "link", "errback", "retry", "replace", "chord", "chain to chord"))
def test_continuation_waits_for_the_database_beyond_the_time_limit(
    make_app: MakeApp, engine: Engine, kind: str
) -> None:
    app = make_app(result_backend=f"db+{render_url(engine.url)}") if kind == "chain to chord" else make_app()
    ends_at: dict[int, float] = {}

    @event.listens_for(engine, "before_cursor_execute")
    def refuse(*_: Any) -> None:
        if time.monotonic() < ends_at.get(threading.get_ident(), 0):
            raise OUTAGE

    calls = send_canvas(
        app, kind, lambda: ends_at.update({threading.get_ident(): time.monotonic() + 2.2}), time_limit=2
    )
    with app.register_tasks():
        eventually(all_settled(engine))

    assert calls == (["ValueError", "following"] if kind == "errback" else ["following"])
    assert states(engine).count("dead") == (kind == "errback")


@pytest.mark.extended
@pytest.mark.parametrize("kind", variants("short", "canceled", "long"))
def test_own_call_waits_for_the_database_while_the_lease_holds(
    make_app: MakeApp, make_queue: MakeQueue, engine: Engine, kind: str
) -> None:
    queue = make_queue(engine, lease=SHORT_LEASE) if kind == "long" else make_queue(engine)
    app = make_app(queue)
    faults: list[int] = []
    errors: list[str | None] = []
    ship = app.task(name="ship")(add)

    @event.listens_for(engine, "before_cursor_execute")
    def refuse(*_: Any) -> None:
        if threading.get_ident() in faults:
            faults.pop()
            raise OUTAGE

    @app.task(name="order")
    def order() -> None:
        claim = brooq.current_claim()
        if kind != "short":  # this ends the renewals of the lease
            queue.cancel(claim.id)
            eventually(lambda: claim.interrupted)
        faults.extend([threading.get_ident()] * (1000 if kind == "long" else 2))
        try:
            ship.delay(1, 2)
            errors.append(None)
        except kombu.exceptions.OperationalError:
            faults.clear()
            errors.append("outage")

    order.delay()
    with app.register_tasks():
        eventually(lambda: errors)
        eventually(all_settled(engine))

    assert (errors, topics(engine).count("ship")) == ((["outage"], 0) if kind == "long" else ([None], 1))


def test_lost_response_creates_no_second_job(app: Any, engine: Engine) -> None:
    faults: list[Exception] = []

    @event.listens_for(engine, "after_cursor_execute")
    def lose_response(_connection: Any, cursor: Any, statement: str, *_: Any) -> None:
        if faults and "INSERT INTO job" in statement:
            cursor.connection.commit()
            raise faults.pop()

    calls = send_canvas(app, "chain", lambda: faults.append(OUTAGE))
    with app.register_tasks():
        eventually(all_settled(engine))

    assert (faults, calls, topics(engine)) == ([], ["following"], ["first", "following"])


@pytest.mark.extended
@pytest.mark.parametrize("kind", variants("chain", "link", "errback", "retry", "replace", "chord", "broker"))
def test_ended_job_sends_nothing_before_the_worker_has_noticed(
    make_app: MakeApp, engine: Engine, connect: Any, kind: str
) -> None:
    def end_job() -> None:
        values = {"state": "canceled", "locked_by": None, "locked_until": None, "on_failure": None}
        with engine.begin() as connection:
            connection.execute(update(brooq.Job).filter_by(id=brooq.current_claim().id).values(values))

    app = make_app(broker_url="memory://")
    calls = send_canvas(app, kind, end_job)
    sent, ended = connect(celery.signals.after_task_publish), connect(celery.signals.task_postrun)
    with app.register_tasks():
        eventually(lambda: ended)

    assert (calls, sent, topics(engine)) == ([], [], ["first"])


@pytest.mark.extended
def test_outage_beyond_the_lease_causes_only_the_errback(
    make_app: MakeApp, make_queue: MakeQueue, engine: Engine
) -> None:
    app = make_app(make_queue(engine, lease=SHORT_LEASE))
    claims: list[brooq.Claim] = []

    @event.listens_for(engine, "before_cursor_execute")
    def refuse(*_: Any) -> None:
        if claims and not claims[0].interrupted:
            raise OUTAGE

    calls = send_canvas(app, "chain", lambda: claims.append(brooq.current_claim()))
    with app.register_tasks():
        eventually(lambda: calls)
        eventually(all_settled(engine))

    assert (calls, states(engine)) == (["WorkerLostError"], ["dead"])
