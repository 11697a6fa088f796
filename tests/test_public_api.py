"""Rules that hold for all public names."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from types import ModuleType
from typing import Any, Protocol, get_args, get_origin, get_type_hints

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import migrations, testing, web
from tests.support.queues import MakeQueue

INTERNAL_CONSTRUCTORS = (brooq.JobFactory, brooq.Metrics, brooq.Claim, brooq.Suspended)
"""Only the library creates these objects."""


def public_callables(module: ModuleType) -> Iterator[Callable[..., Any]]:
    """Yield the functions of *module*, and for the root also the constructors, methods and properties."""
    for name in module.__all__:
        value = getattr(module, name)
        if inspect.isfunction(value):
            yield inspect.unwrap(value)
        elif inspect.isclass(value) and module is brooq and value is not brooq.Metrics:
            for attribute, member in vars(value).items():
                function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
                is_constructor = attribute == "__init__" and value not in INTERNAL_CONSTRUCTORS
                is_internal = attribute.startswith("_") or member is brooq.HandlerOptions.resolve
                if inspect.isfunction(function) and (is_constructor or not is_internal):
                    yield inspect.unwrap(function)


def type_hints(owner: Any) -> dict[str, Any]:
    names = {**vars(sys.modules[owner.__module__]), "CollectorRegistry": CollectorRegistry}
    return get_type_hints(owner, localns=names)


def parts(annotation: Any) -> Iterator[Any]:
    yield get_origin(annotation) or annotation
    for argument in annotation if isinstance(annotation, list) else get_args(annotation):
        yield from parts(argument)


def unexported(annotation: Any, module: ModuleType) -> list[str]:
    """Return the library's classes in *annotation* that are not public. A protocol needs no import."""
    return [
        cls.__name__
        for cls in parts(annotation)
        if inspect.isclass(cls)
        and cls.__module__.startswith("sqlalchemy_brooq")
        and Protocol not in cls.__bases__
        and cls.__name__ not in (*brooq.__all__, *module.__all__)
    ]


@pytest.mark.parametrize("module", [brooq, testing, web])
def test_types_in_signatures_are_exported(module: ModuleType) -> None:
    for function in public_callables(module):
        for name, annotation in type_hints(function).items():
            assert unexported(annotation, module) == [], f"{function.__qualname__}: {name}"


@pytest.mark.parametrize("cls", [brooq.Health, brooq.StopReport, brooq.Parent, brooq.JobUnsuccessful])
def test_types_of_attributes_are_exported(cls: type) -> None:
    assert unexported(list(type_hints(cls).values()), brooq) == []


@pytest.mark.parametrize("module", [brooq, testing, web])
def test_signatures_accept_tasks_and_duration_strings(module: ModuleType) -> None:
    for function in public_callables(module):
        for name, annotation in type_hints(function).items():
            accepted = list(parts(annotation))
            if timedelta in accepted and name != "return":
                assert str in accepted, f"{function.__qualname__}: {name}"
            if name in ("topic", "topics") and function.__qualname__ not in ("Queue.task", "Task.__init__"):
                assert brooq.HasTopic in accepted, f"{function.__qualname__}: {name}"


def test_state_of_a_job_is_a_job_state(session: Session) -> None:
    session.add(job := brooq.Job("t"))
    session.flush()
    states = [job.state]
    brooq.cancel(session, job.id)
    states.append(job.state)
    session.expire(job)
    states.append(job.state)

    assert [state.name for state in states] == ["PENDING", "CANCELED", "CANCELED"]


def test_task_stands_for_its_topic(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    wrapped: list[str] = []

    @queue.task("mail.send")
    def send(to: str) -> None: ...

    @queue.task
    def other() -> None: ...

    @queue.middleware(topics=send)
    def record(claim: brooq.Claim) -> Iterator[None]:
        wrapped.append(claim.topic)
        yield

    session.add_all(
        [brooq.Job(send, {"to": "Ada"}), other.job(), brooq.Schedule("daily", send, {"to": "Ada"}, every="1d")]
    )
    session.flush()
    assert brooq.pause(session, send)
    assert session.scalar(text("SELECT topic FROM brooq_pause")) == "mail.send"
    assert brooq.resume(session, send)
    assert session.scalar(text("SELECT topic FROM brooq_schedule")) == "mail.send"
    assert [attempt.outcome for attempt in testing.drain(session, queue)] == ["done", "done"]
    assert wrapped == ["mail.send"]

    second = brooq.Queue()
    second.handler(send)(lambda claim: None)
    second.register(other, lambda claim: None)
    assert second.topics == queue.topics


@pytest.mark.parametrize(
    "duration", ["1ms", pytest.param(0.001, marks=pytest.mark.extended), pytest.param(-1, marks=pytest.mark.extended)]
)
def test_wait_and_result_accept_the_same_types(engine: Engine, make_queue: MakeQueue, duration: Any) -> None:
    queue = make_queue(engine)

    @queue.task
    def nap() -> None:
        brooq.current_claim().wait(duration)

    job_id = queue.enqueue(nap.job()).id
    with pytest.raises(TimeoutError):
        queue.result(job_id, timeout=duration)
    with Session(engine) as session:
        assert testing.run_job(session, queue, job_id).outcome == "done"


@pytest.mark.parametrize("duration", ["5", pytest.param(float("nan"), marks=pytest.mark.extended)])
def test_wait_and_result_reject_the_same_values(engine: Engine, make_queue: MakeQueue, duration: Any) -> None:
    queue = make_queue(engine)

    @queue.task
    def nap() -> None:
        brooq.current_claim().wait(duration)

    job_id = queue.enqueue(nap.job()).id
    with pytest.raises(ValueError, match="use a value like"):
        queue.result(job_id, timeout=duration)
    with Session(engine) as session:
        assert testing.run_job(session, queue, job_id).outcome == "dead"


@pytest.mark.extended
def test_timeouts_of_migrations_and_dashboard_accept_strings(engine: Engine) -> None:
    assert migrations.migrate(engine, lock_timeout="30s").after is not None
    assert migrations.stamp(engine, lock_timeout="30s").after is not None
    app = web.create_app(engine, anonymous=web.Role.READ, statement_timeout="30s")
    assert app.test_client().get("/api/jobs").status_code == 200
    with pytest.raises(brooq.ConfigError, match="statement_timeout"):
        web.create_app(engine, statement_timeout="30")
