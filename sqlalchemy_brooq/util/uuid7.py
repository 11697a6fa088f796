"""Time-ordered UUIDs for job ids."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Final
from uuid import UUID

from sqlalchemy_brooq.util.forks import register_after_fork

_VERSION: Final = 0x7 << 76
_VARIANT: Final = 0b10 << 62
_TAIL_BITS: Final = 74
_TAIL_MASK: Final = (1 << _TAIL_BITS) - 1
_RAND_A_MASK: Final = (1 << 12) - 1
_RAND_B_MASK: Final = (1 << 62) - 1


class UUID7Generator:
    """Generates version 7 UUIDs (RFC 9562), each greater than the one before, even if the clock is set back.

    Ids of the same millisecond differ by a random step in their 74 random bits (method 2 in section 6.2 of the RFC).
    """

    def __init__(self, clock_ns: Callable[[], int] = time.time_ns) -> None:
        self._clock_ns = clock_ns
        self._lock = threading.Lock()
        self._millisecond = 0
        self._tail = 0

    def __call__(self) -> UUID:
        """Return a new id."""
        now = self._clock_ns() // 1_000_000
        with self._lock:
            if now > self._millisecond:
                self._millisecond = now
                # Clear the top bit to leave room for increments.
                self._tail = int.from_bytes(os.urandom(10)) & (_TAIL_MASK >> 1)
            else:
                self._tail += 1 + int.from_bytes(os.urandom(4))
                if self._tail > _TAIL_MASK:
                    self._millisecond += 1
                    self._tail &= _TAIL_MASK >> 1
            millisecond, tail = self._millisecond, self._tail
        return UUID(
            int=millisecond << 80 | _VERSION | (tail >> 62 & _RAND_A_MASK) << 64 | _VARIANT | tail & _RAND_B_MASK
        )

    def renew_lock(self) -> None:
        """Replace the lock in a forked child process, since another thread may have held it at the fork."""
        self._lock = threading.Lock()


new_id = UUID7Generator()
register_after_fork(new_id.renew_lock)
