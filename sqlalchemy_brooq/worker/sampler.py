"""The sampler: counts the jobs in the table for the metrics, as long as somebody reads the metrics.

It decides how often to count, and limits the time that counting may take. `gauges` shows the results.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, Protocol

from sqlalchemy import Executable
from sqlalchemy.exc import OperationalError

from sqlalchemy_brooq.db.connection import Transactions
from sqlalchemy_brooq.db.errors import QUERY_CANCELED, sqlstate
from sqlalchemy_brooq.db.schema import translated_schema
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.telemetry.metrics import Sample, SampleCache, SampleKind
from sqlalchemy_brooq.util.log import log

PERIODS: Final[Mapping[SampleKind, float]] = MappingProxyType(
    {SampleKind.READY_AGES: 15.0, SampleKind.ACTIVE_COUNTS: 15.0, SampleKind.TERMINAL_COUNTS: 60.0}
)
"""Seconds between two samples of each kind."""
NAP: Final = min(PERIODS.values())
"""The longest pause between two rounds in seconds."""
INTEREST: Final = 120.0
"""Sampling stops this many seconds after the last scrape of the metrics."""
BUDGET: Final = 1.0
"""Seconds that a sample may take in the database."""
LONGEST_PERIOD: Final = 1_920.0
"""The longest time in seconds between two samples that take too long."""

_TIME_LIMIT: Final = stats_sql.set_statement_timeout()
_STATEMENTS: Final[Mapping[SampleKind, Executable]] = MappingProxyType(
    {
        SampleKind.READY_AGES: stats_sql.ready_ages(),
        SampleKind.ACTIVE_COUNTS: stats_sql.active_counts(),
        SampleKind.TERMINAL_COUNTS: stats_sql.terminal_counts(),
    }
)


class SamplerPort(Protocol):
    """The database operation of the sampler."""

    def sample(self, kind: SampleKind) -> Sample | None:
        """Return a sample; ``None`` if it took longer than the budget."""


@dataclass(slots=True)
class _Schedule:
    """The time of the next sample of one kind."""

    kind: SampleKind
    due: float
    period: float


class Sampler:
    """Takes samples while the metrics are scraped: from the start, until 2 minutes have passed without a scrape.

    If a kind of sample takes longer than the budget, the time until the next try is doubled.

    Args:
        port: Runs the statements.
        watch: Receives the samples, and reports scrapes.
        clock: Returns the time in seconds; a monotonic clock.
    """

    def __init__(self, port: SamplerPort, watch: SampleCache, clock: Callable[[], float] = time.monotonic) -> None:
        self._port = port
        self._watch = watch
        self._clock = clock
        self._scraped_at = clock()
        self._schedules = [_Schedule(kind, self._scraped_at, PERIODS[kind]) for kind in SampleKind]
        self.wake: Callable[[], None] = lambda: None
        """Begins the next round."""
        watch.on_scrape = self.scraped

    def scraped(self) -> None:
        """Note that the metrics were scraped. Called on any thread."""
        self._scraped_at = self._clock()
        self.wake()

    def run_once(self) -> float:
        """Take the samples that are due, and return the seconds until the next round."""
        now = self._clock()
        if now - self._scraped_at >= INTEREST:
            return NAP
        for schedule in self._schedules:
            if now >= schedule.due:
                self._take(schedule)
        return max(min(schedule.due for schedule in self._schedules) - self._clock(), 0.0)

    def close(self) -> None:
        """Remove the samples from the metrics."""
        self._watch.on_scrape = lambda: None
        self._watch.clear()

    def _take(self, schedule: _Schedule) -> None:
        began = self._clock()
        sample = self._port.sample(schedule.kind)
        if sample is None:
            self._slow_down(schedule)
        else:
            schedule.period = PERIODS[schedule.kind]
            self._watch.put(schedule.kind, sample)
        schedule.due = began + schedule.period

    def _slow_down(self, schedule: _Schedule) -> None:
        level = logging.WARNING if schedule.period == PERIODS[schedule.kind] else logging.DEBUG
        schedule.period = min(schedule.period * 2, LONGEST_PERIOD)
        text = "sampler: the %s took longer than %g s: they are left out of the metrics; next try in %g s"
        log.log(level, text, schedule.kind.value, BUDGET, schedule.period)


class SamplerStore:
    """Takes samples, each in a transaction of its own."""

    def __init__(self, transactions: Transactions, budget: float = BUDGET) -> None:
        self._transactions = transactions
        self._budget = budget

    def sample(self, kind: SampleKind) -> Sample | None:
        """Return a sample; ``None`` if it took longer than the budget."""
        try:
            with self._transactions() as connection:
                connection.execute(_TIME_LIMIT, {"milliseconds": round(self._budget * 1_000)})
                table = connection.execute(stats_sql.table_identity(translated_schema(connection))).one()
                rows = connection.execute(_STATEMENTS[kind]).all()
        except OperationalError as error:
            if sqlstate(error) == QUERY_CANCELED:
                return None
            raise
        return Sample(tuple(table), dict(map(_measured, rows)))


def _measured(row: Any) -> tuple[tuple[str, ...], float]:
    *series, value = row
    return tuple(series), float(value or 0)
