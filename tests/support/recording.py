"""Capture SQL statements, commits and notifications."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
from sqlalchemy import URL, Engine, Row, event, text

from sqlalchemy_brooq.producer.notify import JobChanges, subscribe
from sqlalchemy_brooq.states import CHANNEL
from tests.support.waiting import WAIT_TIMEOUT, eventually

Notifications = Callable[[], list[str]]


@contextmanager
def capture_statements(engine: Engine) -> Iterator[list[str]]:
    """Collect the statements that are sent over *engine*."""
    statements: list[str] = []

    def record(*arguments: Any) -> None:
        statements.append(arguments[2])

    event.listen(engine, "before_cursor_execute", record)
    try:
        yield statements
    finally:
        event.remove(engine, "before_cursor_execute", record)


@contextmanager
def capture_commits() -> Iterator[list[JobChanges]]:
    """Collect the changes that are published to subscribers."""
    commits: list[JobChanges] = []
    unsubscribe = subscribe(lambda changes, _schema: commits.append(changes))
    try:
        yield commits
    finally:
        unsubscribe()


def committed_jobs(engine: Engine) -> list[Row[*tuple[Any, ...]]]:
    """Return the committed jobs in the order in which their objects were built."""
    with engine.connect() as connection:
        return list(connection.execute(text("SELECT * FROM job ORDER BY id")))


@contextmanager
def capture_notifications(url: URL) -> Iterator[Notifications]:
    """Listen on the workers' channel. Yield a function that returns the payloads received since its last call."""
    conninfo = url.set(drivername="postgresql").render_as_string(hide_password=False)
    # Two connections, because psycopg 3.2.1 loses notifications that arrive with a statement's result.
    with psycopg.connect(conninfo, autocommit=True) as connection, psycopg.connect(conninfo, autocommit=True) as other:
        connection.execute(f"LISTEN {CHANNEL}")

        def notifications() -> list[str]:
            other.execute(f"NOTIFY {CHANNEL}, 'end marker'")
            messages: list[str] = []
            for notification in connection.notifies(timeout=WAIT_TIMEOUT):
                if notification.payload == "end marker":
                    break
                messages.append(notification.payload)
            return messages

        yield notifications


def await_statements(engine: Engine, part: str, number: int = 3) -> None:
    """Wait until *engine* has executed *number* more statements that contain *part*.

    Use it before asserting that a worker has not done something. A search contains ``(since)s``, a settle
    ``outcome_id``, and the reaper's statement ``requeue_limit``.
    """
    with capture_statements(engine) as statements:
        eventually(lambda: sum(part in sql for sql in statements) >= number)
