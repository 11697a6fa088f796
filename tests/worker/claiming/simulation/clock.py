"""Simulated time."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from typing import Final

START: Final = 1_000.0
"""The first reading of the clock. The worker takes 0 for a time that is long past."""


class Clock:
    """Stands still while code runs, and calls the scheduled functions during a `sleep`."""

    def __init__(self) -> None:
        self.now = START
        self._calls: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()

    def monotonic(self) -> float:
        return self.now

    def call_later(self, seconds: float, function: Callable[[], object]) -> None:
        heapq.heappush(self._calls, (self.now + seconds, next(self._numbers), function))

    def sleep(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        end = self.now + seconds
        while not until():
            if not self._calls or self._calls[0][0] > end:
                self.now = end
                return
            self.now, _, function = heapq.heappop(self._calls)
            function()
