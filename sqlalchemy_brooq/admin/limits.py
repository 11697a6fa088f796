"""The limits of topics: what the workers declare, what an override replaces, and what results.

The fields of the dataclasses are public: ``brooq-worker limit`` and the HTTP API return them as JSON.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

from sqlalchemy_brooq.admin.jobs import fetch_rows
from sqlalchemy_brooq.admin.redact import Redactor
from sqlalchemy_brooq.config import server_timeout
from sqlalchemy_brooq.db.connection import Transactions
from sqlalchemy_brooq.db.sql import overrides as overrides_sql
from sqlalchemy_brooq.db.sql import workers as workers_sql
from sqlalchemy_brooq.db.sql.common import set_statement_timeout
from sqlalchemy_brooq.models.attribution import Attribution
from sqlalchemy_brooq.models.overrides import apply_override, describe_limits, split_override
from sqlalchemy_brooq.producer.api import change_limits


@dataclass(frozen=True, slots=True)
class Override:
    """The limits that were set at run time. A null limit leaves the one in the code in effect."""

    rate_limit: str | None
    global_concurrency: int | None
    by: str | None
    reason: str | None
    changed_at: datetime
    problems: list[str]
    """A message for each invalid value that plain SQL has stored. Workers ignore such a value."""

    @property
    def limits(self) -> dict[str, Any]:
        """The values that workers apply, by name."""
        return split_override({"rate_limit": self.rate_limit, "global_concurrency": self.global_concurrency})[0]

    @property
    def attribution(self) -> Attribution:
        """Who set the override, and why."""
        return Attribution(self.by, self.reason)

    def redacted(self, redactor: Redactor) -> Override:
        """Return a copy in which `by` and `reason` are masked."""
        masked = redactor.redact_attribution(self.attribution, "override")
        return replace(self, by=masked.by, reason=masked.reason)

    def __str__(self) -> str:
        """Return text such as ``rate_limit=5/s, set by ada (outage)``. It is not escaped."""
        limits = describe_limits(self.limits) or "with no valid limit"
        return f"{limits}, set {self.attribution}" if self.attribution else limits


@dataclass(frozen=True, slots=True)
class TopicLimits:
    """The limits of a topic. `declared` has those in the code of its newest live worker, and `effective` the result."""

    topic: str
    declared: dict[str, Any]
    override: Override | None
    effective: dict[str, Any]
    workers: int
    """The number of live workers that serve the topic. Without one, the limits in its code are unknown."""
    workers_differ: bool
    """Whether other workers declare other limits, as during a deployment."""


def topic_limits(transactions: Transactions, topics: Collection[str] = (), *, timeout: timedelta) -> list[TopicLimits]:
    """Return the limits of each of *topics*, sorted by topic; by default, of all topics that have some."""
    overrides = find_overrides(transactions, topics, timeout)
    declarations: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    for worker in fetch_rows(transactions, workers_sql.declared_limits(), timeout):
        for topic in worker.topics:
            declarations[topic].append(worker.limits.get(topic, {}))
    names = set(topics) or {*overrides, *(topic for topic, limits in declarations.items() if any(limits))}
    return [_combine(topic, declarations[topic], overrides.get(topic)) for topic in sorted(names)]


def find_overrides(transactions: Transactions, topics: Collection[str], timeout: timedelta) -> dict[str, Override]:
    """Return the overrides of *topics*, or of all if it is empty, by topic."""
    return {row.topic: to_override(row) for row in fetch_rows(transactions, overrides_sql.overrides(topics), timeout)}


def change_override(
    transactions: Transactions,
    topic: str,
    limits: Mapping[str, Any],
    attribution: Attribution,
    timeout: timedelta = timedelta(0),
) -> bool:
    """Set or remove limits of *topic* at run time, in a transaction of its own; return whether anything changed.

    A *timeout* of zero means no limit.
    """
    with transactions() as connection:
        connection.execute(set_statement_timeout(), {"milliseconds": server_timeout(timeout)})
        return change_limits(connection, topic, limits, attribution)


def to_override(row: Any) -> Override:
    """Convert a row of `overrides_sql.overrides`."""
    _, problems = split_override(row._asdict())
    return Override(row.rate_limit, row.global_concurrency, row.changed_by, row.reason, row.changed_at, problems)


def _combine(topic: str, declarations: list[dict[str, Any]], override: Override | None) -> TopicLimits:
    declared = declarations[0] if declarations else {}
    effective = apply_override(declared, override.limits if override else {})
    workers_differ = any(other != declared for other in declarations)
    return TopicLimits(topic, declared, override, effective, len(declarations), workers_differ)
