"""Adapter for oban, which claims jobs in batches and settles them one by one."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, ClassVar

import uvloop
from oban import Oban as App
from oban import worker
from oban.schema import install

from tests.benchmark.contestants import Parent
from tests.benchmark.contestants.peers import OBAN_CONNECTIONS, OBAN_LIMIT
from tests.benchmark.peers import Adapter, Mark, batches, conninfo, enqueue_one_by_one, wait_until_finished
from tests.benchmark.tasks import TOPIC, EnqueueBulk, EnqueueSingle, Progress, RunWorker


@dataclass
class _HandlerState:
    """Global state, because the handler is imported by name and cannot be a closure."""

    mark: Mark = lambda _number: None


STATE = _HandlerState()


@worker(queue=TOPIC)
class Handle:
    new: ClassVar[Any]  # added by the decorator

    async def process(self, job: Any) -> None:
        STATE.mark(job.args["n"])


class Oban:
    def create_tables(self, url: str) -> None:
        async def main() -> None:
            async with _pool(url) as pool:
                await install(pool)

        uvloop.run(main())

    def run_worker(self, task: RunWorker, mark: Mark, parent: Parent) -> None:
        STATE.mark = mark
        limit = 10 if task.slots is None else OBAN_LIMIT

        async def main() -> None:
            async with _pool(task.url, OBAN_CONNECTIONS) as pool:
                parent.wait_for_start()
                async with App(pool=pool, queues={TOPIC: limit}):
                    await wait_until_finished(parent)

        uvloop.run(main())

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        async def main() -> dict[str, float]:
            async with _pool(task.url) as pool, App(pool=pool) as app:
                return await enqueue_one_by_one(lambda number: app.enqueue(_job(number)), task, progress, parent)

        return dict(uvloop.run(main()))

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]:
        async def main() -> float:
            async with _pool(task.url) as pool, App(pool=pool) as app:
                parent.wait_for_start()
                started = time.perf_counter()
                for numbers in batches(task.count):
                    await app.enqueue_many([_job(number) for number in numbers])
                return time.perf_counter() - started

        return {"seconds": uvloop.run(main())}


def _job(number: int) -> Any:
    return Handle.new({"n": number})


@asynccontextmanager
async def _pool(url: str, connections: int = 4) -> AsyncIterator[Any]:
    pool = await App.create_pool(conninfo(url), min_size=connections, max_size=connections)
    try:
        yield pool
    finally:
        await pool.close()


def create(_variant: str) -> Adapter:
    return Oban()
