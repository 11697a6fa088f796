"""The ticks of a cron expression or an interval.

All timestamps are in UTC, because Python compares two times of one zone by their wall clocks, which jump.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from sqlalchemy_brooq.util import short_repr

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_CRON_FIELDS: Final = 5
_CACHE_SIZE: Final = 4_096
"""The size of this module's caches. Many schedules share an expression, and cronsim would dominate firing them."""


class Ticks(NamedTuple):
    """The times that match *cron* in *timezone*, or the multiples of *every* since the Unix epoch."""

    cron: str | None
    every: timedelta | None
    timezone: str

    def first_after(self, start: datetime) -> datetime:
        """Return the first tick that is later than *start*."""
        if self.every:
            return start + self.every - (start - _EPOCH) % self.every
        return _next_cron_tick(self.cron, self.timezone, start.replace(microsecond=0))

    def between(self, start: datetime, end: datetime) -> Iterator[datetime]:
        """Yield the ticks after *start*, up to and including *end*."""
        while (start := self.first_after(start)) <= end:
            yield start

    def latest(self, start: datetime, end: datetime) -> list[datetime]:
        """Return the last tick after *start* and up to *end*, in a list that is empty if there is none.

        The search goes back from *end* in growing windows, so that it does not visit every tick of a long period.
        """
        window = timedelta(minutes=1)
        while not (found := list(self.between(max(start, end - window), end))) and end - window > start:
            window *= 4
        return found[-1:]


@lru_cache(_CACHE_SIZE)
def validate_cron(expression: str) -> str:
    """Return *expression*, or raise ``ValueError`` if it is malformed or matches no date."""
    try:
        next(CronSim(expression, _EPOCH))
    except (CronSimError, StopIteration) as error:
        reason = str(error).lower() or "it matches no date"
        raise ValueError(f"must be an expression like '30 2 * * *', got {short_repr(expression)} ({reason})") from None
    return expression


def validate_timezone(name: str) -> str:
    """Return *name*, or raise ``ValueError`` if it is not in the time zone database."""
    try:
        _zone(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(f"must be an IANA time zone like 'Europe/Berlin', got {short_repr(name)}") from None
    return name


@lru_cache(_CACHE_SIZE)  # zoneinfo keeps only eight
def _zone(name: str) -> tzinfo:
    return UTC if name == "UTC" else ZoneInfo(name)


@lru_cache(_CACHE_SIZE)
def _next_cron_tick(expression: str, timezone: str, start: datetime) -> datetime:
    fields = expression.split()
    # When daylight saving time changes, cronsim fires a fixed time exactly once, but only for an expression without
    # seconds. So a fixed second is removed here, and added to each match.
    second = timedelta(seconds=int(fields.pop(0)) if len(fields) > _CRON_FIELDS and fields[0].isdigit() else 0)
    matches = CronSim(" ".join(fields), (start - second).astimezone(_zone(timezone)))
    # From within a repeated hour, cronsim can return a time in its first occurrence.
    return next(tick for match in matches if (tick := match.astimezone(UTC) + second) > start)
