"""Due times and time budgets. A time is in monotonic seconds, and ``None`` means that nothing is scheduled."""

from __future__ import annotations


def earliest(*times: float | None) -> float | None:
    """Return the earliest of *times*, ignoring ``None``."""
    return min((at for at in times if at is not None), default=None)


def is_due(at: float | None, now: float) -> bool:
    """Return whether something is scheduled for *at*, and that time has come."""
    return at is not None and at <= now


class TimeBudget:
    """Limits a repeated statement to a share of the dispatcher's time, because no job is claimed while it runs.

    Such a statement usually takes a millisecond, but can take seconds if the table has many dead rows. With a share of
    0.1, a run of one second is followed by a pause of nine.

    Args:
        share: The share of the time, between 0 and 1.
        max_delay: The most seconds between two runs, however slow the first one was.
    """

    def __init__(self, share: float, max_delay: float) -> None:
        self._share = share
        self._max_delay = max_delay
        self.allowed_at = 0.0
        """When the statement may run again."""

    def spend(self, seconds: float, now: float) -> None:
        """Note that the statement has just run for this many *seconds*."""
        self.allowed_at = now + min(seconds / self._share - seconds, self._max_delay)
