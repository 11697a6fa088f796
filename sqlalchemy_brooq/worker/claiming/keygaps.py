"""Lets the claims of a topic jump over its keys that are held, or far from their next token.

A claim visits keys one by one. With 10,000 of them held, it would spend most of its time on these, under the lock.
"""

from __future__ import annotations

import heapq
import math
import time
from collections.abc import Callable
from itertools import pairwise
from typing import Final

from sqlalchemy_brooq.db.connection import Rows
from sqlalchemy_brooq.db.sql import limits as limits_sql

MIN_KEY, MAX_KEY = -(2**63), 2**63 - 1
MAX_GAPS: Final = 500
"""How many gaps are sent with each claim. Hashes are uniform, so the widest gaps have the most keys."""
SEARCH_SHARE: Final = 0.1
BUSY_SEARCH_SHARE: Final = 0.03
"""The share of time that searches may take; the second applies while claims find as many jobs as they want."""
MIN_SEARCH_TIME: Final = 0.005
"""The seconds that a search counts for at least, because of its round trips."""

OPEN_KEYS: Final = limits_sql.open_keys()


class KeyGaps:
    """Ranges of key hashes in which the latest search found no job that could start soon.

    They are a hint: a key that gets a job, or is resumed, is overlooked until the next search. Times are monotonic.
    """

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._gaps: list[tuple[int, int]] = []
        self._searched_at = self._duration = 0.0
        self._share = SEARCH_SHARE
        self._is_needed = False
        self.enabled = True
        self.is_outdated = True
        """Whether a key in a gap may have become free since the latest search."""

    @property
    def search_at(self) -> float:
        """When `search` has something to do."""
        return self._searched_at + self._duration / self._share if self._is_needed and self.is_outdated else math.inf

    def search(self, execute: Callable[..., Rows], key_interval: float | None) -> bool:
        """Find the gaps if it is time to, and return whether it was. This can be slow, so it precedes the lock."""
        if (started_at := time.monotonic()) < self.search_at:
            return False
        self._gaps, self._searched_at, self.is_outdated = [], started_at, False
        try:
            [(keys, seconds)] = execute(OPEN_KEYS, topic_name=self._topic, key_interval=key_interval)
        except BaseException:  # a search that keeps timing out must leave time for claims
            self._duration = time.monotonic() - started_at
            raise
        self._duration = max(seconds, MIN_SEARCH_TIME)
        if keys is not None:
            gaps = pairwise([MIN_KEY, *sorted(keys), MAX_KEY])
            widest = heapq.nlargest(MAX_GAPS, gaps, key=lambda gap: gap[1] - gap[0])
            self._gaps = sorted((start, max(start, end - 1)) for start, end in widest)
        return True

    def record_selection(self, *, is_crowded: bool, is_full: bool) -> None:
        """Note whether a selection has found many keys blocked, and as many jobs as it wanted."""
        self._is_needed = self.enabled and (is_crowded or bool(self._gaps))
        self._share = BUSY_SEARCH_SHARE if is_full else SEARCH_SHARE

    def parameters(self) -> dict[str, list[int]]:
        """Return the gaps as parameters of ``keyed_groups``."""
        return {"gap_start": [start for start, _ in self._gaps], "gap_end": [end for _, end in self._gaps]}
