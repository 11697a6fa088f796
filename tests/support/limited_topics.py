"""Helpers for tests of limits, holds and overrides on the topic ``t``."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final

from sqlalchemy import Engine, event, text

import sqlalchemy_brooq as brooq
from tests.support.queues import add_jobs, count_by_state
from tests.support.recording import await_statements
from tests.support.waiting import eventually

Start = Callable[..., brooq.Queue]
KEYED: Final[dict[str, Any]] = {"key_concurrency": 1}
BLOCK: Final = """'"block"'::jsonb"""
SEARCH: Final = "(since)s"


def execute(engine: Engine, statement: str) -> list[Any]:
    with engine.begin() as connection:
        result = connection.execute(text(statement))
        return list(result) if result.returns_rows else []


def wait_for_states(engine: Engine, **states: int) -> None:
    eventually(lambda: count_by_state(engine) == states, message=f"the states never became {states}")


def run_plain_jobs(engine: Engine, count: int = 3) -> None:
    """Run jobs one after the other and delete them. The limited topic has its turn in between."""
    for _ in range(count):
        add_jobs(engine, brooq.Job("plain"))
        eventually(lambda: execute(engine, "DELETE FROM job WHERE topic = 'plain' AND state = 'done' RETURNING id"))


def after_statement(engine: Engine, marker: str, action: Callable[[], object], *, skip: int = 0) -> None:
    """Call *action* in the worker's thread, after the first statement that contains *marker*, not counting *skip*."""
    seen = itertools.count()

    @event.listens_for(engine, "after_cursor_execute", named=True)
    def listener(statement: str, **_: Any) -> None:
        if marker in statement and next(seen) == skip:
            action()


def set_limits(engine: Engine, **limits: Any) -> None:
    with engine.begin() as connection:
        brooq.set_limits(connection, "t", **limits)


def assert_stays_at(engine: Engine, **states: int) -> None:
    wait_for_states(engine, **states)
    await_statements(engine, SEARCH)
    assert count_by_state(engine) == states


def snooze_once(claim: brooq.Claim) -> None:
    """Snooze with the arguments in the payload, if it has any and this is the first run."""
    if claim.payload and claim.available_at - claim.created_at < timedelta(milliseconds=50):
        raise brooq.Snooze(**claim.payload)


def job(key: str | None, priority: int = 0, **snooze: str) -> brooq.Job:
    return brooq.Job("t", snooze, concurrency_key=key, priority=priority)
