"""Time-ordered UUIDs for job ids."""

from __future__ import annotations

import os
import struct
import threading
import time
from collections.abc import Callable
from typing import Final
from uuid import UUID, SafeUUID

from sqlalchemy_brooq.util.forks import register_after_fork

_VERSION_AND_VARIANT: Final = 0x7000_8000_0000_0000_0000
_RANDOM_MASK: Final = 0x0FFF_0FFF_FFFF_FFFF_FFFF
"""The bits that start out random. The two after the variant are left for the steps to carry into."""
_NEARLY_FULL: Final = 1 << 61
_RANDOM_DATA: Final = struct.Struct("=10s32I")
"""The random bits of a millisecond's first id, and the steps to the following ones."""
_UNKNOWN_SAFETY: Final = SafeUUID.unknown
_set_int: Final = vars(UUID)["int"].__set__
_set_is_safe: Final = vars(UUID)["is_safe"].__set__


class UUID7Generator:
    """Generates version 7 UUIDs (RFC 9562), each greater than the one before, even if the clock is set back.

    Ids of the same millisecond differ by a random step (method 2 in section 6.2 of the RFC).
    """

    def __init__(self, clock_ns: Callable[[], int] = time.time_ns) -> None:
        self._clock_ns = clock_ns
        self._last = self._read_at = 0
        self.reset()

    def generate(self) -> UUID:
        """Return a new id."""
        now = self._clock_ns() // 1_000_000
        with self._lock:
            # Steps expire, because servers such as uWSGI fork without telling Python.
            if now != self._read_at or not self._steps:
                self._read_random(now)
            bits = self._last = self._last + 1 + self._steps.pop()
        result = object.__new__(UUID)  # skips the slow argument checks, as Python 3.14's uuid7() does
        _set_int(result, bits)
        _set_is_safe(result, _UNKNOWN_SAFETY)
        return result

    def reset(self) -> None:
        """Drop what a forked child must not inherit: the parent's steps, and a lock that may be held."""
        self._lock = threading.Lock()
        self._steps: list[int] = []

    def _read_random(self, now: int) -> None:
        random, *self._steps = _RANDOM_DATA.unpack(os.urandom(_RANDOM_DATA.size))
        self._read_at = now
        if self._last & _NEARLY_FULL:
            now = max(now, (self._last >> 80) + 1)
        self._last = max(self._last, now << 80 | _VERSION_AND_VARIANT | int.from_bytes(random) & _RANDOM_MASK)


_generator: Final = UUID7Generator()
register_after_fork(_generator.reset)
new_id: Final = _generator.generate
