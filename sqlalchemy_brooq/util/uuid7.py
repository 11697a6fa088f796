"""Time-ordered UUIDs for job ids."""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import Callable
from typing import Final
from uuid import UUID

from sqlalchemy_brooq.util.forks import register_after_fork

_VERSION: Final = 0x7 << 76
_VARIANT: Final = 0b10 << 62
_RANDOM_BITS: Final = 74
_RAND_A_MASK: Final = (1 << 12) - 1
_RAND_B_MASK: Final = (1 << 62) - 1


class UUID7Generator:
    """Generates version 7 UUIDs (RFC 9562), each greater than the one before, even if the clock is set back.

    Ids of the same millisecond differ by a random step in their 74 random bits (method 2 in section 6.2 of the RFC).
    """

    def __init__(self, clock_ns: Callable[[], int] = time.time_ns) -> None:
        self._clock_ns = clock_ns
        self._lock = threading.Lock()
        self._last = 0  # the timestamp followed by the random bits, so that their overflow advances it

    def __call__(self) -> UUID:
        """Return a new id."""
        now = (self._clock_ns() // 1_000_000) << _RANDOM_BITS
        with self._lock:
            if now > self._last:
                self._last = now | secrets.randbits(_RANDOM_BITS - 1)  # the top bit is room for increments
            else:
                self._last += 1 + int.from_bytes(os.urandom(4))
            bits = self._last
        timestamp, rand_a, rand_b = bits >> _RANDOM_BITS, bits >> 62 & _RAND_A_MASK, bits & _RAND_B_MASK
        return UUID(int=timestamp << 80 | _VERSION | rand_a << 64 | _VARIANT | rand_b)

    def renew_lock(self) -> None:
        """Replace the lock in a forked child process, since another thread may have held it at the fork."""
        self._lock = threading.Lock()


new_id = UUID7Generator()
register_after_fork(new_id.renew_lock)
