"""Recording what was sent to the server, and what producers told their process and others."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
from sqlalchemy import URL, Engine, Row, event, text

from sqlalchemy_brooq.producer.notify import CommittedChanges, subscribe
from sqlalchemy_brooq.states import CHANNEL
from tests.support.waiting import WAIT_TIMEOUT, eventually

Notifications = Callable[[], list[str]]


@contextmanager
def capture_statements(engine: Engine) -> Iterator[list[str]]:
    """Collect the statements that are sent over *engine*."""
    statements: list[str] = []

    def note(*arguments: Any) -> None:
        statements.append(arguments[2])

    event.listen(engine, "before_cursor_execute", note)
    try:
        yield statements
    finally:
        event.remove(engine, "before_cursor_execute", note)


@contextmanager
def capture_commits() -> Iterator[list[CommittedChanges]]:
    """Collect what this process's commits tell."""
    notes: list[CommittedChanges] = []
    unsubscribe = subscribe(notes.append)
    try:
        yield notes
    finally:
        unsubscribe()


def committed_jobs(engine: Engine) -> list[Row[*tuple[Any, ...]]]:
    """Return the committed jobs in the order in which their objects were built."""
    with engine.connect() as connection:
        return list(connection.execute(text("SELECT * FROM job ORDER BY id")))


@contextmanager
def capture_notifications(url: URL) -> Iterator[Notifications]:
    """Listen as a worker would; the function returns what has come since it was last called."""
    conninfo = url.set(drivername="postgresql").render_as_string(hide_password=False)
    # Two connections: psycopg 3.2.1 loses what comes together with the answer to a statement.
    with psycopg.connect(conninfo, autocommit=True) as connection, psycopg.connect(conninfo, autocommit=True) as other:
        connection.execute(f"LISTEN {CHANNEL}")

        def heard() -> list[str]:
            other.execute(f"NOTIFY {CHANNEL}, 'end of what was sent before'")
            messages: list[str] = []
            for notification in connection.notifies(timeout=WAIT_TIMEOUT):
                if notification.payload == "end of what was sent before":
                    break
                messages.append(notification.payload)
            return messages

        yield heard


def await_statements(engine: Engine, part: str, number: int = 3) -> None:
    """Return once *number* more statements with *part* were sent over *engine*.

    Of a worker's, a claim has ``(want)s``, a settle ``outcome_id``, and the reaper's ``requeue_limit``. So
    much later can be told what the worker has not done.
    """
    with capture_statements(engine) as statements:
        eventually(lambda: sum(part in one for one in statements) >= number)
