"""Adapter for chancy, which claims jobs in batches and writes outcomes once per second."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from typing import Any

from chancy import Chancy as App
from chancy import Queue, Worker, job

from tests.benchmark.contestants import Parent
from tests.benchmark.contestants.peers import CHANCY_CONCURRENCY
from tests.benchmark.peers import Adapter, Mark, conninfo, enqueue_one_by_one
from tests.benchmark.tasks import TOPIC, EnqueueBulk, EnqueueSingle, Progress, RunWorker


@dataclass
class _HandlerState:
    """Global state, because the handler is imported by name and cannot be a closure."""

    mark: Mark = lambda _number: None


STATE = _HandlerState()


@job(queue=TOPIC)
async def handle(*, n: int) -> None:
    STATE.mark(n)


class Chancy:
    def create_tables(self, url: str) -> None:
        async def main() -> None:
            async with App(conninfo(url)) as app:
                await app.migrate()
                await app.declare(Queue(TOPIC, executor=App.Executor.Async, concurrency=100))

        asyncio.run(main())

    def run_worker(self, task: RunWorker, mark: Mark, parent: Parent) -> None:
        STATE.mark = mark

        async def main() -> None:
            async with App(conninfo(task.url)) as app:
                if task.slots is not None:
                    await app.declare(_tuned_queue(), upsert=True)
                parent.wait_for_start()
                async with Worker(app, register_signal_handlers=False) as worker:
                    await worker.wait_for_shutdown()

        asyncio.run(main())

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        async def main() -> dict[str, float]:
            async with App(conninfo(task.url)) as app:
                await app.pool.open()
                return await enqueue_one_by_one(lambda number: app.push(_job(number)), task, progress, parent)

        return asyncio.run(main())

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]:
        async def main() -> float:
            async with App(conninfo(task.url)) as app:
                await app.pool.open()
                parent.wait_for_start()
                started = time.perf_counter()
                async for _ in app.push_many([_job(number) for number in range(task.count)]):
                    pass
                return time.perf_counter() - started

        return {"seconds": asyncio.run(main())}


def _tuned_queue() -> Any:
    return Queue(TOPIC, executor=App.Executor.Async, concurrency=CHANCY_CONCURRENCY, eager_polling=True)


def _job(number: int) -> Any:
    return handle.job.with_kwargs(n=number)


def create(_variant: str) -> Adapter:
    return Chancy()
