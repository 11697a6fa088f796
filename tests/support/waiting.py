"""Waiting for conditions, instead of sleeping and hoping."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar
from uuid import UUID

import pytest
from sqlalchemy import Engine, text

T = TypeVar("T")

WAIT_TIMEOUT: Final = 120.0
"""Seconds to wait for what must come, where no promise says how soon. A busy machine is slow; no green test waits so
long for nothing."""


def eventually(predicate: Callable[[], T], timeout: float = WAIT_TIMEOUT, message: str = "it never came true") -> T:
    """Return the first true value of *predicate*; fail with the last value after *timeout* seconds.

    It is asked every 10 ms, and less often where the answer takes longer: what is waited for needs the machine as well.
    """
    __tracebackhide__ = True
    deadline = time.monotonic() + timeout
    asked = time.monotonic()
    while not (value := predicate()):
        answered = time.monotonic()
        if answered > deadline:
            pytest.fail(f"{message}: still {value!r} after {timeout:g} s")
        time.sleep(max(0.01, 2 * (answered - asked)))
        asked = time.monotonic()
    return value


def job_row(engine: Engine, job_id: UUID) -> Mapping[str, Any]:
    """Return the row of a job as it is committed now, read on a connection of its own."""
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        return dict(connection.execute(text("SELECT * FROM job WHERE id = :id"), {"id": job_id}).mappings().one())
