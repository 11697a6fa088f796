"""A demanding host application: the process-wide set-up of a large web application, around a queue.

It configures logging with ``dictConfig``, commits through zope.sqlalchemy, raises the driver's exceptions from a global
``handle_error`` listener, traces SQL with OpenTelemetry, and has middleware and 200 tasks.
"""

from __future__ import annotations

import logging
import logging.config
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

import psycopg
import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, ExceptionContext, event
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq

TASK_COUNT: Final = 200
LOGGING: Final = {"version": 1}
"""Like most configurations, it leaves ``disable_existing_loggers`` at its default."""
OUTAGE_ERRORS: Final = (OperationalError, psycopg.OperationalError)
"""What the application's own statements raise in an outage, with and without its listener."""

current_topic: Final[ContextVar[str | None]] = ContextVar("current_topic", default=None)
"""Set by the middleware."""


@dataclass(frozen=True)
class Host:
    """A running host application."""

    engine: Engine
    queue: brooq.Queue
    tasks: list[brooq.Task[[int], tuple[int, str | None]]]

    @contextmanager
    def request(self) -> Iterator[Session]:
        """Yield the session of a web request, which the transaction manager commits or aborts."""
        with managed_session(self.engine) as session:
            yield session


@contextmanager
def managed_session(engine: Engine | None, **options: Any) -> Iterator[Session]:
    """Yield a session that is registered with zope.sqlalchemy. ``session.info["manager"]`` commits it early."""
    import transaction
    import zope.sqlalchemy

    manager = transaction.TransactionManager()
    sessions = sessionmaker(engine, info={"manager": manager}, **options)
    zope.sqlalchemy.register(sessions, transaction_manager=manager)
    with sessions() as session, manager:
        yield session


@contextmanager
def host_process(*engines: Engine) -> Iterator[None]:
    """Apply the process-wide set-up, and undo it afterwards."""
    with _configured_logging(), _driver_errors(), _traced(engines):
        yield


def add_host_tasks(queue: brooq.Queue) -> list[brooq.Task[[int], tuple[int, str | None]]]:
    """Register the application's tasks and middleware."""

    @queue.middleware
    def remember_topic(claim: brooq.Claim) -> Iterator[None]:
        token = current_topic.set(claim.topic)
        try:
            yield
        finally:
            current_topic.reset(token)

    def echo(number: int) -> tuple[int, str | None]:
        return number, current_topic.get()

    return [queue.task(f"host.task{index}")(echo) for index in range(TASK_COUNT)]


@contextmanager
def host_application(engine: Engine, config: brooq.Config | None = None) -> Iterator[Host]:
    """Run the block inside the host application."""
    queue = brooq.Queue(engine, config, metrics_registry=CollectorRegistry())
    with host_process(engine):
        try:
            yield Host(engine, queue, add_host_tasks(queue))
        finally:
            queue.close()


@pytest.fixture
def host(engine: Engine) -> Iterator[Host]:
    """The host application, on the test's database."""
    with host_application(engine) as application:
        yield application


@contextmanager
def _configured_logging() -> Iterator[None]:
    loggers = [each for each in logging.root.manager.loggerDict.values() if isinstance(each, logging.Logger)]
    enabled = [logger for logger in loggers if not logger.disabled]
    logging.config.dictConfig(LOGGING)
    try:
        yield
    finally:
        for logger in enabled:
            logger.disabled = False


@contextmanager
def _driver_errors() -> Iterator[None]:
    def unwrap(context: ExceptionContext) -> None:
        if context.sqlalchemy_exception is not None:
            raise context.original_exception

    event.listen(Engine, "handle_error", unwrap)
    try:
        yield
    finally:
        event.remove(Engine, "handle_error", unwrap)


@contextmanager
def _traced(engines: tuple[Engine, ...]) -> Iterator[None]:
    from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
    from opentelemetry.sdk.trace import TracerProvider

    instrumentor = SQLAlchemyInstrumentor()  # type: ignore[no-untyped-call, unused-ignore]
    provider = TracerProvider(shutdown_on_exit=False)
    # Its declared range of SQLAlchemy versions lags behind.
    instrumentor.instrument(engines=engines, tracer_provider=provider, skip_dep_check=True)
    try:
        yield
    finally:
        instrumentor.uninstrument()
