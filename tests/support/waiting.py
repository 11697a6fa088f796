"""Helpers that wait for a condition instead of a fixed time."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any, Final, TypeVar
from uuid import UUID

import pytest
from sqlalchemy import Engine, text

T = TypeVar("T")

WAIT_TIMEOUT: Final = float(os.environ.get("BROOQ_TEST_WAIT_TIMEOUT", "30"))
"""Seconds to wait for a condition. Only a failing test waits this long."""
LATENCY_TRIES: Final = 5
MAX_VALUE_LENGTH: Final = 2000


def eventually(
    predicate: Callable[[], T],
    timeout: float = WAIT_TIMEOUT,
    message: str = "condition not met",
    progress: Callable[[], int] = lambda: 0,
) -> T:
    """Poll *predicate* and return its first true value, or fail after *timeout* seconds.

    To wait for a large amount of work, pass *progress*, which counts the work that is done. The timeout starts again
    whenever that count rises, so the wait fails if the work stalls, but not because the machine is slow.

    A slow predicate is polled less often, to leave CPU time for the code under test.
    """
    __tracebackhide__ = True
    deadline = time.monotonic() + timeout
    started = time.monotonic()
    done = 0
    while not (value := predicate()):
        if (count := progress()) > done:
            done, deadline = count, time.monotonic() + timeout
        finished = time.monotonic()
        if finished > deadline:
            pytest.fail(f"{message}: still {value!r} after {timeout:g} s\n{_explain(predicate)}")
        time.sleep(max(0.01, 2 * (finished - started)))
        started = time.monotonic()
    return value


def _explain(predicate: Callable[[], object]) -> str:
    """Call *predicate* once more, and list its variables and the results of the Python functions that it calls.

    Most predicates are comparisons, whose own value is only ``False``.
    """
    lines: list[str] = []
    here = sys._getframe()

    def record(frame: FrameType, event: str, result: object) -> None:
        if event != "return" or frame.f_back is None:
            return
        if frame.f_back is here:
            lines.extend(f"{name} = {value!r}" for name, value in frame.f_locals.items())
        elif frame.f_back.f_back is here:
            lines.append(f"{frame.f_code.co_name}() returned {result!r}")

    previous = sys.getprofile()
    sys.setprofile(record)
    try:
        predicate()
    finally:
        sys.setprofile(previous)
    return "\n".join(f"  {line[:MAX_VALUE_LENGTH]}" for line in lines)


def assert_faster(measure: Callable[[], float], seconds: float) -> None:
    """Fail unless one of a few calls of *measure* returns less than *seconds*. A busy machine can delay any one."""
    __tracebackhide__ = True
    latencies = []
    for _ in range(LATENCY_TRIES):
        latencies.append(measure())
        if latencies[-1] < seconds:
            return
    pytest.fail(f"no try took less than {seconds:g} s: {latencies}")


def job_row(engine: Engine, job_id: UUID) -> Mapping[str, Any]:
    """Return the committed row of a job."""
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        return dict(connection.execute(text("SELECT * FROM job WHERE id = :id"), {"id": job_id}).mappings().one())
