"""Time-ordered UUIDs for job ids."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Final
from uuid import UUID

from sqlalchemy_brooq.util.forks import register_after_fork

MIN_ID: Final = UUID(int=0)
"""The smallest UUID, from which a scan in the order of ids starts."""

_VERSION_AND_VARIANT: Final = 0x7000_8000_0000_0000_0000
_RANDOM_MASK: Final = 0x0FFF_0FFF_FFFF_FFFF_FFFF
"""The bits that are random in the first id of a millisecond.

The two bits after the variant start at zero, so that the increments for further ids have room to carry.
"""
_NEARLY_FULL: Final = 1 << 61


class UUID7Generator:
    """Generates version 7 UUIDs (RFC 9562), each greater than the one before, even if the clock is set back.

    Ids of the same millisecond differ by a random step (method 2 in section 6.2 of the RFC).
    """

    def __init__(self, clock_ns: Callable[[], int] = time.time_ns) -> None:
        self._clock_ns = clock_ns
        self._lock = threading.RLock()
        self._last = -1

    def generate(self) -> UUID:
        """Return a new id."""
        now = self._clock_ns() // 1_000_000
        random = int.from_bytes(os.urandom(10))  # not buffered, because a forked process would repeat the ids
        # A signal handler may create a job, so the lock is reentrant. The block makes no calls, so Python runs no
        # signal handler in the middle of it.
        with self._lock:
            last_at = self._last >> 80
            if now > last_at or self._last & _NEARLY_FULL:
                timestamp = now if now > last_at else last_at + 1
                bits = self._last = timestamp << 80 | _VERSION_AND_VARIANT | random & _RANDOM_MASK
            else:
                bits = self._last = self._last + 1 + (random >> 48)
        return UUID(int=bits)

    def renew_lock(self) -> None:
        """Replace the lock in a forked child process, since another thread may have held it at the fork."""
        self._lock = threading.RLock()


_generator: Final = UUID7Generator()
register_after_fork(_generator.renew_lock)
new_id: Final = _generator.generate
