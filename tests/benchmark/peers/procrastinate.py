"""Adapter for procrastinate, which claims jobs one by one and records their events in a second table."""

from __future__ import annotations

import asyncio
import time
from typing import Any

from procrastinate import App, PsycopgConnector

from tests.benchmark.contestants import Parent
from tests.benchmark.contestants.peers import PROCRASTINATE_CONCURRENCY
from tests.benchmark.peers import Adapter, Mark, batches, conninfo, enqueue_one_by_one
from tests.benchmark.tasks import TOPIC, EnqueueBulk, EnqueueSingle, Progress, RunWorker


class Procrastinate:
    def create_tables(self, url: str) -> None:
        async def main() -> None:
            app, _ = _app(url)
            async with app.open_async():
                await app.schema_manager.apply_schema_async()

        asyncio.run(main())

    def run_worker(self, task: RunWorker, mark: Mark, parent: Parent) -> None:
        async def main() -> None:
            concurrency = PROCRASTINATE_CONCURRENCY
            if task.slots is None:
                concurrency = 1  # its default
            app, _ = _app(task.url, concurrency + 4, mark)
            async with app.open_async():
                parent.wait_for_start()
                await app.run_worker_async(concurrency=concurrency, install_signal_handlers=False)

        asyncio.run(main())

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        async def main() -> dict[str, float]:
            app, job = _app(task.url)
            async with app.open_async():
                return await enqueue_one_by_one(lambda number: job.defer_async(n=number), task, progress, parent)

        return asyncio.run(main())

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]:
        async def main() -> float:
            app, job = _app(task.url)
            async with app.open_async():
                parent.wait_for_start()
                started = time.perf_counter()
                for numbers in batches(task.count):
                    await job.batch_defer_async(*[{"n": number} for number in numbers])
                return time.perf_counter() - started

        return {"seconds": asyncio.run(main())}


def _app(url: str, connections: int = 4, mark: Mark = lambda _number: None) -> tuple[Any, Any]:
    app = App(connector=PsycopgConnector(conninfo=conninfo(url), min_size=1, max_size=connections))

    @app.task(name=TOPIC)
    async def handle(n: int) -> None:
        mark(n)

    return app, handle


def create(_variant: str) -> Adapter:
    return Procrastinate()
