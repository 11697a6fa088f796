"""Adapter for pgqueuer, which claims and settles jobs in batches and moves finished rows to a log table."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import uvloop
from pgqueuer import QueueManager
from pgqueuer.models import Job
from pgqueuer.queries import Queries

from tests.benchmark.contestants import Parent
from tests.benchmark.contestants.peers import PGQUEUER_BATCHES
from tests.benchmark.peers import Adapter, Mark, batches, conninfo, enqueue_one_by_one
from tests.benchmark.tasks import TOPIC, EnqueueBulk, EnqueueSingle, Progress, RunWorker, batch_numbers


class PgQueuer:
    def __init__(self, driver: str) -> None:
        self._driver = driver

    def create_tables(self, url: str) -> None:
        async def main() -> None:
            async with self._queries(url) as queries:
                await queries.install()

        asyncio.run(main())

    def run_worker(self, task: RunWorker, mark: Mark, parent: Parent) -> None:
        async def main() -> None:
            async with self._queries(task.url) as queries:
                manager = QueueManager(queries)

                @manager.entrypoint(TOPIC)
                async def handle(job: Job) -> None:
                    mark(int(job.payload))

                parent.wait_for_start()
                await manager.run(**self._settings(task))

        uvloop.run(main())

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        async def main() -> dict[str, float]:
            async with self._queries(task.url) as queries:

                async def enqueue(number: int) -> None:
                    if task.entry_point == "batch":
                        await _enqueue_many(queries, batch_numbers(number))
                    else:
                        await queries.enqueue(TOPIC, b"%d" % number, 0)

                return await enqueue_one_by_one(enqueue, task, progress, parent)

        return dict(uvloop.run(main()))

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]:
        async def main() -> float:
            async with self._queries(task.url) as queries:
                parent.wait_for_start()
                started = time.perf_counter()
                for numbers in batches(task.count):
                    await _enqueue_many(queries, numbers)
                return time.perf_counter() - started

        return {"seconds": uvloop.run(main())}

    def _settings(self, task: RunWorker) -> dict[str, Any]:
        if task.slots is None:
            return {}
        return {"batch_size": PGQUEUER_BATCHES[self._driver], "dequeue_timeout": timedelta(seconds=30)}

    @asynccontextmanager
    async def _queries(self, url: str) -> AsyncIterator[Any]:
        if self._driver == "asyncpg":
            import asyncpg
            from pgqueuer.db import AsyncpgDriver

            connection = await asyncpg.connect(conninfo(url))
            try:
                yield Queries(AsyncpgDriver(connection))
            finally:
                await connection.close()
        else:
            import psycopg
            from pgqueuer.db import PsycopgDriver

            async with await psycopg.AsyncConnection.connect(conninfo(url), autocommit=True) as connection:
                yield Queries(PsycopgDriver(connection))


async def _enqueue_many(queries: Any, numbers: range) -> None:
    await queries.enqueue([TOPIC] * len(numbers), [b"%d" % number for number in numbers], [0] * len(numbers))


def create(driver: str) -> Adapter:
    return PgQueuer(driver)
