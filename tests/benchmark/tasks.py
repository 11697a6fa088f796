"""The tasks that are sent to child processes as JSON, and the shared memory in which they report progress."""

from __future__ import annotations

import mmap
import struct
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, Self

TOPIC: Final = "bench"
_TIMESTAMP: Final = struct.Struct("d")

JOBS_PER_BATCH: Final = 10

EntryPoint = Literal["enqueue", "batch"]


@dataclass(frozen=True)
class CreateTables:
    """Create the queue's tables in an empty database."""

    url: str


@dataclass(frozen=True)
class RunWorker:
    """Run jobs until the measurement is finished.

    Args:
        url: The database URL.
        progress_path: The `Progress` file.
        count: The total number of jobs.
        slots: The number of jobs that the process may hold. With ``None``, all settings keep their defaults.
        timed: Whether to record when each job starts.
        seconds: How long each handler sleeps, for a contestant with a queue factory.
        queues: The number of workers in the process, for a contestant with a queue factory.
    """

    url: str
    progress_path: str
    count: int
    slots: int | None = None
    timed: bool = False
    seconds: float = 0.0
    queues: int = 1


@dataclass(frozen=True)
class EnqueueSingle:
    """Enqueue one job per transaction, *interval* seconds apart, optionally recording the time of each commit.

    With the entry point ``batch``, each of the *count* transactions enqueues the jobs of `batch_numbers`.
    """

    url: str
    count: int
    entry_point: EntryPoint = "enqueue"
    interval: float = 0.0
    progress_path: str | None = None


@dataclass(frozen=True)
class EnqueueBulk:
    """Enqueue jobs with the queue's fastest API."""

    url: str
    count: int


Task = CreateTables | RunWorker | EnqueueSingle | EnqueueBulk


def batch_numbers(transaction: int) -> range:
    return range(transaction * JOBS_PER_BATCH, (transaction + 1) * JOBS_PER_BATCH)


class Progress:
    """Records in a memory-mapped file which jobs have started, so that the parent need not poll the database.

    The file holds the time of the first start, one flag per job and one timestamp per job. Writers need no lock.
    """

    def __init__(self, path: str, count: int) -> None:
        self.path = path
        self.count = count
        self._timestamps_offset = _TIMESTAMP.size + count
        self._scan_offset = _TIMESTAMP.size
        self._has_marked = False
        size = self._timestamps_offset + count * _TIMESTAMP.size
        with Path(path).open("a+b") as file:
            file.truncate(size)
            self._map = mmap.mmap(file.fileno(), size)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._map.close()

    def mark(self, number: int) -> None:
        """Record that job *number* has started."""
        if not self._has_marked:
            self._has_marked = True
            if not self.first_started_at:
                _TIMESTAMP.pack_into(self._map, 0, time.monotonic())
        self._map[_TIMESTAMP.size + number] = 1

    def stamp(self, number: int) -> None:
        """Like `mark`, but also record the time on the machine-wide monotonic clock."""
        _TIMESTAMP.pack_into(self._map, self._timestamps_offset + _TIMESTAMP.size * number, time.monotonic())
        self.mark(number)

    @property
    def first_started_at(self) -> float:
        return float(_TIMESTAMP.unpack_from(self._map, 0)[0])

    def all_started(self, *, first: int | None = None) -> bool:
        """Return whether all jobs, or the *first* n, have started. This is cheap enough for polling."""
        end = _TIMESTAMP.size + (self.count if first is None else first)
        missing = self._map.find(b"\0", self._scan_offset, end)
        self._scan_offset = end if missing < 0 else missing
        return missing < 0

    def started_count(self) -> int:
        return self._map[_TIMESTAMP.size : self._timestamps_offset].count(1)

    def timestamps(self) -> list[float]:
        return [timestamp for (timestamp,) in _TIMESTAMP.iter_unpack(self._map[self._timestamps_offset :])]
