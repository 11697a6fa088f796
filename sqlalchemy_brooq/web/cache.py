"""The cache of the dashboard's statistics."""

from __future__ import annotations

import copy
import math
import threading
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, TypeVar, cast

from sqlalchemy_brooq.admin.jobs import QueryTimeout
from sqlalchemy_brooq.web.errors import DatabaseUnavailableError

_T = TypeVar("_T")

CACHE_TTL: Final = timedelta(seconds=1)
MAX_TIMEOUT_TTL: Final = timedelta(seconds=10)
"""The longest time for which a query's timeout is cached, so that the query is not repeated."""
MAX_CACHE_ENTRIES: Final = 200


class Cache:
    """A TTL cache in which concurrent callers share one computation.

    Database errors are cached too, so that during an outage the callers do not each wait for a timeout.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._entries: dict[Hashable, _CacheEntry] = {}

    def get(self, key: Hashable, ttl: timedelta, compute: Callable[[], _T]) -> _T:
        """Return the cached value, calling *compute* if it is missing or has expired."""
        entry = self._get_entry(key)
        with entry.lock:
            if entry.expires_at <= self._clock():
                try:
                    entry.value = compute()
                except QueryTimeout as error:
                    entry.value, ttl = error, min(ttl, MAX_TIMEOUT_TTL)
                except DatabaseUnavailableError as error:
                    entry.value, ttl = error, CACHE_TTL
                entry.expires_at = self._clock() + ttl.total_seconds()
            if isinstance(entry.value, Exception):
                raise copy.copy(entry.value)  # threads must not share a traceback
            return cast(_T, entry.value)

    def clear(self) -> None:
        """Remove all entries."""
        with self._lock:
            self._entries.clear()

    def _get_entry(self, key: Hashable) -> _CacheEntry:
        with self._lock:
            if key not in self._entries:
                now = self._clock()
                live = {k: entry for k, entry in self._entries.items() if entry.expires_at > now or entry.lock.locked()}
                self._entries = live if len(live) < MAX_CACHE_ENTRIES else {}
            # Not a default_factory, which would miss a later gevent patch and then block all greenlets.
            return self._entries.setdefault(key, _CacheEntry(threading.Lock()))


@dataclass(slots=True)
class _CacheEntry:
    lock: threading.Lock
    expires_at: float = -math.inf
    value: Any = None
