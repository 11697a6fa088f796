"""A trigger that logs when leases begin and end, and checks of limits against that log."""

from __future__ import annotations

from collections import Counter, defaultdict
from copy import copy
from itertools import pairwise
from typing import Final, Self

from sqlalchemy import Engine, text

LEASE_LOG_DDL: Final = """
CREATE TABLE lease_log (position bigserial, topic text, key text, payload jsonb, change int, at float8);
CREATE FUNCTION log_lease() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO lease_log VALUES (DEFAULT, NEW.topic, NEW.concurrency_key, NEW.payload,
        CASE NEW.state WHEN 'processing' THEN 1 ELSE -1 END, extract(epoch FROM NEW.claimed_at));
    RETURN NULL;
END $$;
CREATE TRIGGER log_lease AFTER UPDATE ON job FOR EACH ROW
    WHEN ((OLD.state = 'processing') <> (NEW.state = 'processing')) EXECUTE FUNCTION log_lease();
"""


class LeaseLog:
    """The log of some topics, by default ``t``. A claim comes after every end of a lease that it could see."""

    def __init__(self, engine: Engine, *topics: str) -> None:
        with engine.connect() as connection:
            query = text("SELECT * FROM lease_log WHERE topic = ANY(:topics) ORDER BY position")
            self._rows = connection.execute(query, {"topics": list(topics) or ["t"]}).all()
        self.claims = [row for row in self._rows if row.change > 0]

    def of_key(self, key: str | None) -> Self:
        """Return a log with only the claims of *key*."""
        log = copy(self)
        log.claims = [row for row in self.claims if row.key == key]
        return log

    def peak(self, *, per_key: bool = False) -> int:
        """Return the highest number of simultaneous leases."""
        running: Counter[str | None] = Counter()
        peak = 0
        for row in self._rows:
            running[row.key if per_key else None] += row.change
            peak = max(peak, *running.values())
        return peak

    def reordered(self) -> int:
        """Return how often a job was claimed after one of the same key with a higher ``n`` in its payload."""
        by_key = defaultdict(list)
        for row in self.claims:
            by_key[row.key].append(row.payload["n"])
        return sum(first > second for numbers in by_key.values() for first, second in pairwise(numbers))

    def burst(self, rate: float) -> float:
        """Return the smallest burst with which *rate* claims a second would have allowed these claims."""
        level = peak = 1.0
        for first, second in pairwise(self.claims):
            level = max(0.0, level - (second.at - first.at) * rate) + 1
            peak = max(peak, level)
        return peak
