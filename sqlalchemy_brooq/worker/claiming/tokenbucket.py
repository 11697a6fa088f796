"""The arithmetic of rate limits, for topics and for keys."""

from __future__ import annotations

from typing import Final

from sqlalchemy_brooq.config.fields import parse_rate
from sqlalchemy_brooq.db.connection import Rows

DEFAULT_BURST_TIME: Final = 0.1
"""The default ``rate_burst``, in seconds' worth of claims."""
MAX_CHARGE_LAG: Final = 0.01
"""The most seconds by which `charge_time` may precede the ``claimed_at`` of a claim."""


def charge_time(claimed: Rows, checked_at: float) -> float:
    """Return the time at which the *claimed* jobs count as having spent their tokens.

    That is *checked_at*, when the bucket was read, so that the duration of the claim does not lower the rate. If the
    claim has stalled since, the time is later, so that the next claim cannot follow too closely.
    """
    return max(checked_at, float(claimed[0].claimed_at.timestamp()) - MAX_CHARGE_LAG)


class TokenBucket:
    """A token bucket whose whole state is one timestamp, as in the generic cell rate algorithm.

    The tokens that accrued before ``spent_until`` are used up. Times are seconds on the database's clock.
    """

    def __init__(self, rate_limit: str, burst: int | None) -> None:
        self._rate = parse_rate(rate_limit)
        self.burst = burst or max(1.0, self._rate * DEFAULT_BURST_TIME)
        self.interval = 1 / self._rate
        """The seconds between two tokens."""

    def tokens(self, spent_until: float, now: float) -> int:
        """Return how many claims are allowed."""
        return max(0, int(min(self.burst, (now - spent_until) * self._rate)))

    def spend(self, spent_until: float, now: float, count: int) -> float:
        """Return the new ``spent_until`` after *count* claims."""
        return max(spent_until, now - self.burst / self._rate) + count / self._rate

    def refilled_at(self, spent_until: float) -> float:
        """Return when an empty bucket is worth another claim.

        At a low rate, that is when the next token is due. At a high rate, several tokens accrue first, up to half the
        burst, so that each token does not cost a claim.
        """
        return spent_until + max(1.0, min(self.burst, self._rate * DEFAULT_BURST_TIME) / 2) / self._rate
