"""The time limits and the rate limit of a task.

Tasks with different time limits share a topic, so these cannot be options of the handler. And unlike ours, Celery's
soft limit is an ordinary exception, after which the task may go on.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from fractions import Fraction
from typing import Any, Final, TypeVar

from celery.exceptions import SoftTimeLimitExceeded

from sqlalchemy_brooq.contrib.celery import internals
from sqlalchemy_brooq.extension import InterruptibleThread

_T = TypeVar("_T")

_MAX_RATE_PERIOD: Final = 10**6
"""The longest period of a converted rate, in seconds."""


class HardLimitReached(BaseException):
    """Stops a task at its ``time_limit``. Celery's tracer lets it pass, and so stores no result."""


def call_within_limits(
    function: Callable[[], _T],
    hard: float | None,
    soft: float | None,
    on_hard_limit: Callable[[Callable[[], None]], None],
) -> _T:
    """Call *function*, and raise ``SoftTimeLimitExceeded`` in it after *soft* seconds.

    After *hard* seconds, another thread calls *on_hard_limit* with a function that raises `HardLimitReached` in
    *function*. A thread that is blocked outside Python gets these exceptions only when its call returns.

    This is not a context manager: an exception in its ``__exit__`` would leave the other limit to hit the next job.
    """
    if not (hard or soft):
        return function()
    thread = InterruptibleThread()
    timers = []
    if soft:
        timers.append(threading.Timer(soft, thread.throw, [SoftTimeLimitExceeded()]))
    if hard:
        timers.append(threading.Timer(hard, on_hard_limit, [lambda: thread.throw(HardLimitReached())]))
    try:
        for timer in timers:
            timer.name, timer.daemon = "brooq-time-limit", True
            timer.start()
        return function()
    finally:
        thread.accepts_exceptions = False
        thread.discard_pending()
        for timer in timers:
            timer.cancel()
        for timer in filter(threading.Thread.is_alive, timers):
            timer.join()  # so that the caller sees the effect of on_hard_limit


def rate_limit(task: Any) -> str | None:
    """Return the ``rate_limit`` of *task* in our notation, which has no fractions."""
    per_second = Fraction(internals.tasks_per_second(task)).limit_denominator(_MAX_RATE_PERIOD)
    return f"{per_second.numerator}/{per_second.denominator}s" if per_second else None
