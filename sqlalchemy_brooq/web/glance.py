"""The figures at the top of the dashboard: totals, and a row for each topic.

Decides which figures are highlighted as alarming, and which are unknown. Asks the database nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from sqlalchemy_brooq.admin.stats import LeaseHolder, Series, Throughput, TopicOverview
from sqlalchemy_brooq.util import pluralize
from sqlalchemy_brooq.web import charts, formatting
from sqlalchemy_brooq.web.backend import Answer
from sqlalchemy_brooq.web.charts import Spark

LATE: Final = 60.0
"""The age in seconds from which on the oldest ready job is highlighted."""
_COUNTED: Final = {
    "ready": "the ready jobs",
    "in_flight": "those in flight",
    "last_hour": "what ended within the last hour",
    "last_day": "what ended within the last day",
}


@dataclass(frozen=True, slots=True)
class Tile:
    """One figure."""

    name: str
    value: int | None
    """``None`` means unknown."""
    note: str = ""
    alarm: str = ""
    """The class of the style sheet that highlights the figure; empty if it is not alarming."""


@dataclass(frozen=True, slots=True)
class Row:
    """A topic, with a small chart of the last hour and of the last day, if they are known."""

    topic: TopicOverview
    hour: Spark | None
    day: Spark | None

    @property
    def is_late(self) -> bool:
        """Whether its oldest ready job has waited for `LATE` seconds or more."""
        return (self.topic.oldest_ready_seconds or 0) >= LATE


@dataclass(frozen=True, slots=True)
class Glance:
    """The figures at the top of the dashboard."""

    tiles: Sequence[Tile] = ()
    rows: Sequence[Row] = ()
    unknown: Sequence[str] = ()
    """The counts that took too long, in words."""
    reason: str | None = None
    """Why there are no figures at all."""


def glance(
    topics: Answer[list[TopicOverview]],
    holders: Answer[list[LeaseHolder]],
    hour: Answer[Throughput],
    day: Answer[Throughput],
) -> Glance:
    """Return the figures for these answers."""
    if topics.value is None:
        return Glance(reason=topics.reason)
    hours, days = (answer.value.topics if answer.value else {} for answer in (hour, day))
    rows = [
        Row(one, _spark(charts.HOUR.name, hours, one.topic, hour), _spark(charts.DAY.name, days, one.topic, day))
        for one in topics.value
    ]
    unknown = [words for name, words in _COUNTED.items() if any(getattr(one, name) is None for one in topics.value)]
    return Glance(_tiles(topics.value, holders), rows, unknown)


def _spark(name: str, series: Mapping[str, Series], topic: str, answer: Answer[Throughput]) -> Spark | None:
    if answer.value is None:
        return None
    nothing = [0] * len(answer.value.moments)
    return charts.spark(name, series.get(topic) or Series(nothing, nothing, nothing))


def _tiles(topics: Sequence[TopicOverview], holders: Answer[list[LeaseHolder]]) -> list[Tile]:
    oldest = max((one.oldest_ready_seconds or 0 for one in topics), default=0)
    failed = _total(one.failed for one in topics)
    done, died = (_ended(topics, "last_hour", kind) for kind in ("done", "dead"))
    died_day = _ended(topics, "last_day", "dead")
    return [
        Tile(
            "Ready",
            _total(one.ready for one in topics),
            f"oldest waits {formatting.brief(oldest)}" if oldest else "nothing waits",
            "late" if oldest >= LATE else "",
        ),
        Tile("Scheduled", _total(one.scheduled for one in topics), "for a later time"),
        Tile("Retrying", failed, "after a failed attempt"),
        Tile("In flight", _total(one.in_flight for one in topics), _held_by(holders)),
        Tile("Done in the last hour", done, f"{done / 60:,.1f} a minute" if done else ""),
        Tile(
            "Died in the last hour",
            died,
            "" if died_day is None else f"{died_day:,} in the last day",
            "dead" if died else "",
        ),
    ]


def _held_by(holders: Answer[list[LeaseHolder]]) -> str:
    if holders.value is None:
        return ""
    if not holders.value:
        return "no worker holds one"
    expired = sum(one.expired for one in holders.value)
    return f"on {pluralize(len(holders.value), 'worker')}" + (f", {expired:,} ran out" if expired else "")


def _ended(topics: Iterable[TopicOverview], period: str, kind: str) -> int | None:
    counts: Iterable[Mapping[str, int] | None] = (getattr(one, period) for one in topics)
    return _total(None if one is None else one[kind] for one in counts)


def _total(counts: Iterable[int | None]) -> int | None:
    """Return the sum of *counts*; ``None``, which means unknown, if one of them is."""
    total = 0
    for count in counts:
        if count is None:
            return None
        total += count
    return total
