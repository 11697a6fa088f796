"""One application, written for each of several queues as their documentation recommends.

The module of a queue is what its worker command imports. It runs in that queue's environment, is configured by
environment variables, and has the functions ``create_tables()`` and ``enqueue(numbers)``. The latter enqueues each job
on its own, before it takes the next number.
"""

from __future__ import annotations

from typing import Final

TASKS: Final = 200
CONCURRENCY: Final = 16
CORES: Final = 2
"""The cores that a queue shares with its servers."""
ROUND_TRIP_MS: Final = 1
"""The latency that is added for remote servers."""
QUICK: Final = "quick"
SLOW: Final = "slow"
MIXED_TASKS: Final = {QUICK: 0.02, SLOW: 2.0}
"""The tasks of the scenario ``mixed``, and the seconds that each sleeps before its statements."""

DATABASE_VARIABLE: Final = "BROOQ_BENCH_URL"
REDIS_VARIABLE: Final = "BROOQ_BENCH_REDIS_URL"
VARIANT_VARIABLE: Final = "BROOQ_BENCH_VARIANT"
MIX_VARIABLE: Final = "BROOQ_BENCH_MIX"
"""If set, the application has the `MIXED_TASKS`. With ``advised``, they get the options that the queue recommends."""


def mixed_task(number: int) -> str:
    return SLOW if number % 2 else QUICK
