"""Time-ordered UUIDs for job ids."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Final
from uuid import UUID, SafeUUID

from sqlalchemy_brooq.util.forks import register_after_fork

_VERSION: Final = 0x7 << 76
_VARIANT: Final = 0b10 << 62
_RANDOM_BITS: Final = 74
_RAND_A_MASK: Final = (1 << 12) - 1
_RAND_B_MASK: Final = (1 << 62) - 1
_UNKNOWN_SAFETY: Final = SafeUUID.unknown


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
        random = int.from_bytes(os.urandom(10))  # outside the lock, because it releases the GIL
        with self._lock:
            if now > self._last:
                self._last = now | random >> 7  # 73 bits, which leaves room for increments
            else:
                self._last += 1 + (random >> 48)
            bits = self._last
        timestamp, rand_a, rand_b = bits >> _RANDOM_BITS, bits >> 62 & _RAND_A_MASK, bits & _RAND_B_MASK
        result = object.__new__(UUID)  # skips the slow argument checks, as Python 3.14's uuid7() does
        object.__setattr__(result, "int", timestamp << 80 | _VERSION | rand_a << 64 | _VARIANT | rand_b)
        object.__setattr__(result, "is_safe", _UNKNOWN_SAFETY)
        return result

    def renew_lock(self) -> None:
        """Replace the lock in a forked child process, since another thread may have held it at the fork."""
        self._lock = threading.Lock()


new_id = UUID7Generator()
register_after_fork(new_id.renew_lock)
