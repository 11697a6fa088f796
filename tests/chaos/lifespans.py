"""Lifespans, and middleware that logs each handler that runs outside them or outside its worker's pools."""

from __future__ import annotations

import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Final

import sqlalchemy_brooq as brooq

BULK_POOL: Final = "bulk"
OUTSIDE_LIFESPAN: Final = "handlers that ran outside a lifespan"
OUTSIDE_POOL: Final = "jobs that ran in another pool"

_sync_resource: Final[ContextVar[threading.Event]] = ContextVar("sync_resource")
_async_resource: Final[ContextVar[threading.Event]] = ContextVar("async_resource")


def add_lifespans(queue: brooq.Queue, foreign_topic: str | None) -> None:
    """Check all handlers. The worker's pools do not include *foreign_topic*."""

    @queue.lifespan
    def sync_lifespan() -> Iterator[None]:
        with _opened(_sync_resource):
            yield

    @queue.lifespan
    async def async_lifespan() -> AsyncIterator[None]:
        with _opened(_async_resource):
            yield

    @queue.middleware
    def check(claim: brooq.Claim) -> Iterator[None]:
        if claim.topic == foreign_topic:
            _report(OUTSIDE_POOL)
        _check_resources()
        try:
            yield
        finally:
            _check_resources()


def count_logged_violations(directory: Path) -> dict[str, int]:
    """Count the violations in the workers' logs, which unlike a table can be written during an outage."""
    logs = "".join(path.read_text(errors="replace") for path in directory.glob("*.err"))
    return {name: logs.count(name) for name in (OUTSIDE_LIFESPAN, OUTSIDE_POOL)}


@contextmanager
def _opened(variable: ContextVar[threading.Event]) -> Iterator[None]:
    is_open = threading.Event()
    is_open.set()
    variable.set(is_open)
    yield
    is_open.clear()


def _check_resources() -> None:
    if not all(variable.get(threading.Event()).is_set() for variable in (_sync_resource, _async_resource)):
        _report(OUTSIDE_LIFESPAN)


def _report(violation: str) -> None:
    sys.stderr.write(f"{violation}\n")  # the host application has disabled the loggers of the tests
