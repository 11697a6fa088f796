"""The time limits and the rate limit of a task.

Tasks with different time limits share a topic, so these cannot be options of the handler. And unlike ours, Celery's
soft limit is an ordinary exception, after which the task may go on.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from fractions import Fraction
from typing import Any, Final, TypeVar

from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded

from sqlalchemy_brooq.contrib.celery import internals
from sqlalchemy_brooq.errors import mark_misuse
from sqlalchemy_brooq.worker.execution.attempt import Attempt, Deadline, InterruptibleThread
from sqlalchemy_brooq.worker.services.watchdog import REACTION_TIME

_T = TypeVar("_T")

_MAX_RATE_PERIOD: Final = 10**6
"""The longest period of a converted rate, in seconds."""


class HardLimitReached(BaseException):
    """Stops a task at its ``time_limit``. Celery's tracer lets it pass, and so stores no result."""


def time_limits(task: Any) -> tuple[float | None, float | None]:
    """Return the hard and the soft limit of *task* in seconds. Older versions leave the defaults to the worker."""
    conf = task.app.conf
    return task.time_limit or conf.task_time_limit, task.soft_time_limit or conf.task_soft_time_limit


def call_within_limits(task: Any, attempt: Attempt, function: Callable[[], _T]) -> _T:
    """Call *function*, and raise ``SoftTimeLimitExceeded`` and `HardLimitReached` in it at the limits of *task*.

    A thread that is blocked outside Python does not get them, so the watchdog then makes its job dead. This is not a
    context manager, because an exception in its ``__exit__`` would leave the other limit to hit the thread's next job.
    """
    hard, soft = time_limits(task)
    if not (hard or soft):
        return function()
    thread = InterruptibleThread()
    limits = [(soft, SoftTimeLimitExceeded()), (hard, HardLimitReached())]
    timers = [threading.Timer(seconds, thread.throw, [error]) for seconds, error in limits if seconds]
    if hard:
        error = mark_misuse(TimeLimitExceeded(hard))  # a misuse is never retried
        attempt.deadline = Deadline(time.monotonic() + hard + REACTION_TIME, error)
    try:
        for timer in timers:
            timer.name, timer.daemon = "brooq-time-limit", True
            timer.start()
        return function()
    finally:
        thread.accepts_exceptions, attempt.deadline = False, None
        thread.discard_pending()
        for timer in timers:
            timer.cancel()


def rate_limit(task: Any) -> str | None:
    """Return the ``rate_limit`` of *task* in our notation, which has no fractions."""
    per_second = Fraction(internals.tasks_per_second(task.rate_limit)).limit_denominator(_MAX_RATE_PERIOD)
    return f"{per_second.numerator}/{per_second.denominator}s" if per_second else None
