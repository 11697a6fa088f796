"""The dashboard's table of topics: which of them are in trouble, and the order of the rows."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from flask import url_for
from werkzeug.datastructures import MultiDict

from sqlalchemy_brooq.admin.backlog import LATE_SECONDS
from sqlalchemy_brooq.admin.stats import TopicOverview
from sqlalchemy_brooq.util import pluralize
from sqlalchemy_brooq.web.formatting import format_duration

SERIOUS_FAILURES: Final = 10
SERIOUS_FAILURE_SHARE: Final = 0.1
"""A topic's failures are shown as "danger" from this share on, if there are at least `SERIOUS_FAILURES` of them.

Failures are the failed jobs and the last hour's dead jobs without a replay. The rest are the last hour's done jobs.
"""
_URGENCY: Final = ("crash loop", "hung", "no worker", "paused", "held", "late", "failing")
_COUNT_FILTERS: Final[dict[str, dict[str, Any]]] = {
    "ready": {"waiting": "ready"},
    "scheduled": {"state": "pending", "waiting": "scheduled"},
    "blocked": {"waiting": "blocked"},
    "awaiting_message": {"waiting": "message"},
    "processing": {"state": "processing"},
    "failed": {"state": "failed"},
    "done_hour": {"state": "done", "clock": "ended", "within": "1h"},
    "dead_hour": {"state": "dead", "hide_replayed": 1, "clock": "ended", "within": "1h"},
    "done_day": {"state": "done", "clock": "ended", "within": "1d"},
    "dead_day": {"state": "dead", "hide_replayed": 1, "clock": "ended", "within": "1d"},
}
"""The search that lists the jobs behind each count of a `TopicRow`."""
_SORTED_COLUMNS: Final = frozenset({"topic", "latency", "failure_rate", *_COUNT_FILTERS})


class Trouble(NamedTuple):
    """A problem that the table shows beside a topic, such as "no worker" or "failing"."""

    label: str
    level: Literal["warning", "danger"]
    detail: str = ""


class TopicRow:
    """The values that the dashboard shows for a topic. A count is ``None`` if it is unknown.

    The counts of dead jobs leave out those that have been replayed.
    """

    def __init__(self, counts: TopicOverview) -> None:
        hour, day = counts.last_hour or {}, counts.last_day or {}
        self.topic = counts.topic
        self.paused = counts.paused
        self.is_overridden = counts.override is not None
        self.is_limit = counts.is_limit
        self.is_stopped = bool(counts.paused or counts.held)
        self.hung = counts.hung
        self.unserved = counts.unserved
        self.ready = counts.ready
        self.latency = counts.oldest_ready_seconds
        self.processing = counts.in_flight
        self.awaiting_message = counts.awaiting_message
        self.scheduled = counts.scheduled and counts.scheduled - (counts.failed_scheduled or 0)
        self.blocked = counts.blocked
        self.failed = counts.failed
        self.done_hour, self.done_day = hour.get("done"), day.get("done")
        self.replayed_hour = counts.replayed_last_hour or 0
        self.dead_hour = _count_open(hour.get("dead"), self.replayed_hour)
        self.dead_day = _count_open(day.get("dead"), max(counts.replayed_last_day or 0, self.replayed_hour))
        self.crashing_job_id = counts.crashing_job_id
        self.is_day_estimated = counts.is_last_day_estimated
        self.failure_rate = counts.failure_share_last_hour
        self.failures = (self.dead_hour or 0) + (self.failed or 0)
        self.is_late = not self.is_stopped and (self.latency or 0) >= LATE_SECONDS
        self.troubles = self._find_troubles(counts)

    def _find_troubles(self, counts: TopicOverview) -> list[Trouble]:
        troubles = []
        if counts.crashing_job_id:
            troubles.append(Trouble("crash loop", "danger"))
        if counts.hung:
            troubles.append(Trouble("hung", "danger", pluralize(counts.hung, "slot")))
        if counts.unserved:
            troubles.append(Trouble("no worker", "danger"))
        if counts.paused:
            troubles.append(Trouble("paused", "warning", str(counts.pause or "")))
        if counts.held:
            troubles.append(Trouble("held", "warning"))
        elif counts.held_keys:
            troubles.append(Trouble("held", "warning", pluralize(counts.held_keys, "key")))
        if self.is_late and not counts.unserved:
            troubles.append(Trouble("late", "warning", f"ready for {format_duration(self.latency)}"))
        failures = {"dead": self.dead_hour, "failed": self.failed}
        if detail := ", ".join(f"{count:,} {state}" for state, count in failures.items() if count):
            troubles.append(Trouble("failing", "danger" if self._is_failing_badly() else "warning", detail))
        return troubles

    def _is_failing_badly(self) -> bool:
        failures = self.failures
        return failures >= SERIOUS_FAILURES and failures / (failures + (self.done_hour or 0)) >= SERIOUS_FAILURE_SHARE


@dataclass(frozen=True, slots=True)
class TopicOrder:
    """The order of the table. Without a `column`, topics in trouble come first, the worst at the top."""

    column: str | None = None
    descending: bool = False

    @classmethod
    def parse(cls, params: MultiDict[str, str]) -> TopicOrder:
        """Read the parameter ``sort``, such as ``topic`` or ``-ready``. An unknown column is ignored."""
        value = params.get("sort", "")
        column = value.removeprefix("-")
        return cls(column, value != column) if column in _SORTED_COLUMNS else cls()

    @property
    def param(self) -> str | None:
        """The value of ``sort`` for this order."""
        return f"-{self.column}" if self.descending else self.column

    def toggle(self, column: str) -> TopicOrder:
        """Return the order after a click on *column*. Numbers begin with the largest."""
        return TopicOrder(column, not self.descending if column == self.column else column != "topic")

    def sort(self, rows: Iterable[TopicRow]) -> list[TopicRow]:
        """Return *rows* in this order. Equal rows are sorted by name."""
        by_name = sorted(rows, key=lambda row: row.topic)
        column = self.column
        if column is None:
            return sorted(by_name, key=_urgency)
        if column == "topic":
            return by_name[::-1] if self.descending else by_name
        return sorted(by_name, key=lambda row: getattr(row, column) or 0, reverse=self.descending)


def counted_jobs_url(count: str, topic: str | None) -> str:
    """Return the URL of the jobs behind a *count* of `TopicRow`, for one *topic* or for all."""
    return url_for("views.jobs", topic=topic, **_COUNT_FILTERS[count])


def _count_open(dead: int | None, replayed: int) -> int | None:
    return None if dead is None else max(dead - replayed, 0)


def _urgency(row: TopicRow) -> tuple[int, int, int]:
    """Sort by the level of the trouble, then by the number of jobs that it affects, and then by its kind."""
    if not row.troubles:
        return 2, 0, 0
    is_in_danger = any(trouble.level == "danger" for trouble in row.troubles)
    affected_jobs = row.failures
    if row.unserved or row.is_stopped or row.is_late:
        affected_jobs += row.ready or 0
    return 0 if is_in_danger else 1, -affected_jobs, _URGENCY.index(row.troubles[0].label)
