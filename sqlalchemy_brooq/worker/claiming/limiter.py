"""One set of limits, and the lock under which workers enforce it."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from sqlalchemy import Connection

from sqlalchemy_brooq.config.options import Limit, ResolvedOptions, limits_in, limits_keys
from sqlalchemy_brooq.db.sql import limits as limits_sql
from sqlalchemy_brooq.db.transactions import Rows
from sqlalchemy_brooq.models.overrides import apply_override
from sqlalchemy_brooq.worker.claiming.tokenbucket import TokenBucket, charge_time

LOCK_TOPIC: Final = limits_sql.lock_topic()
SPEND_TOKENS: Final = limits_sql.spend_tokens()


class Limiter:
    """The limits on the jobs of one or more topics together: a task's own limits, or those of a `Limit`.

    Args:
        name: The name of the topic or the `Limit`. Its row of ``brooq_limit`` has the lock and the tokens.
        topics: The topics whose jobs count, whether or not the worker serves them.
        declared: The options in the code.
        override: The values from ``brooq_override`` that replace those in the code.
    """

    def __init__(
        self,
        name: str,
        topics: Collection[str],
        declared: ResolvedOptions | Limit,
        override: Mapping[str, Any] | None = None,
    ) -> None:
        self.name = name
        self.topics = topics
        limits = apply_override(limits_in(declared), override or {})
        self.has_limits = bool(limits)
        self.limits_keys = limits_keys(declared)
        self.local_concurrency: int | None = limits.get("local_concurrency")
        self.global_concurrency: int | None = limits.get("global_concurrency")
        self.fifo: bool = limits.get("fifo", False)
        self.key_concurrency: int | None = 1 if self.fifo else limits.get("key_concurrency")
        self.key_rate_limit: str | None = limits.get("key_rate_limit")
        self.bucket = TokenBucket(limits["rate_limit"], limits.get("rate_burst")) if "rate_limit" in limits else None
        self.counts_leases = bool(self.global_concurrency or self.limits_keys)
        self.needs_lock = self.counts_leases or self.bucket is not None
        """Whether any of the limits spans workers."""
        self.is_contended = bool(self.global_concurrency or self.bucket or (self.limits_keys and not self.fifo))
        """Whether a busy worker could keep the others from claiming. With ``fifo`` alone, the order decides."""
        self.available_at = 0.0
        """The monotonic time before which no claim is worthwhile, for any of the topics."""
        self.recent_keys: list[tuple[int, int]] = []
        """The keys that were served last, which the `KeyRotation` of each topic updates."""
        self._spent_until = self._locked_at = self._clock_offset = 0.0  # as of the latest lock

    def local_room(self, topics: Iterable[str], default: int) -> int:
        """Return how many more jobs ``local_concurrency`` allows, given the *topics* of the jobs in this process."""
        if self.local_concurrency is None:
            return default
        return self.local_concurrency - sum(topic in self.topics for topic in topics)

    def most_at_once(self, default: int) -> int:
        """Return the most jobs that could ever start together, or *default* if that is less."""
        burst = self.bucket and int(self.bucket.burst)
        return min(each for each in (default, self.local_concurrency, self.global_concurrency, burst) if each)

    def lock(self, connection: Connection) -> bool:
        """Try to lock the limits until the end of the transaction, without waiting. Return whether that worked."""
        started_at = time.monotonic()
        row = connection.execute(LOCK_TOPIC, {"topic_name": self.name}).one()
        if row.spent_until is None:
            return False
        self._spent_until, self._locked_at, self._clock_offset = row.spent_until, row.now, started_at - row.now
        return True

    def allow(self, want: int) -> int:
        """Under the `lock`, return how many of *want* jobs the rate limit allows."""
        return want if self.bucket is None else min(want, self.bucket.tokens(self._spent_until, self._locked_at))

    def spend_tokens(self, connection: Connection, claimed: Rows) -> None:
        """Under the `lock`, take a token for each *claimed* job. If none is left, postpone `available_at`."""
        if (bucket := self.bucket) is None:
            return
        if claimed:
            self._spent_until = bucket.spend(self._spent_until, charge_time(claimed, self._locked_at), len(claimed))
            connection.execute(SPEND_TOKENS, {"topic_name": self.name, "until": self._spent_until})
        if not self.allow(1):
            self.available_at = bucket.refilled_at(self._spent_until) + self._clock_offset
