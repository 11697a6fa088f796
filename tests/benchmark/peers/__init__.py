"""Adapters for other queues. Each runs in that queue's environment, where this library is not installed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, Protocol

from tests.benchmark.contestants import Parent
from tests.benchmark.tasks import EnqueueBulk, EnqueueSingle, Progress, RunWorker

Mark = Callable[[int], None]
"""Called by a handler with the number of its job."""


BATCH_SIZE: Final = 1_000
"""Jobs per bulk enqueue call, unless the peer does its own batching."""


class Adapter(Protocol):
    """The methods of `Contestant` that run in a child process."""

    def create_tables(self, url: str) -> None: ...

    def run_worker(self, task: RunWorker, mark: Mark, parent: Parent) -> None: ...

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]: ...

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]: ...


def conninfo(url: str) -> str:
    return url.replace("postgresql+psycopg://", "postgresql://", 1)


def batches(count: int, size: int = BATCH_SIZE) -> Iterator[range]:
    for begin in range(0, count, size):
        yield range(begin, min(begin + size, count))


async def wait_until_finished(parent: Parent) -> None:
    await asyncio.get_running_loop().run_in_executor(None, parent.finished.wait)


async def enqueue_one_by_one(
    enqueue: Callable[[int], Awaitable[Any]], task: EnqueueSingle, progress: Progress | None, parent: Parent
) -> dict[str, float]:
    parent.wait_for_start()
    started = time.perf_counter()
    for number in range(task.count):
        if task.interval and (delay := started + number * task.interval - time.perf_counter()) > 0:
            await asyncio.sleep(delay)
        await enqueue(number)
        if progress is not None:
            progress.stamp(number)
    return {"seconds": time.perf_counter() - started}
