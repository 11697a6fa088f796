"""Adapter for awa, which has a Rust core. Only its COPY-based bulk enqueue is measured."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from urllib.parse import parse_qsl, quote, urlsplit

from awa import AsyncClient

from tests.benchmark.contestants import Parent
from tests.benchmark.peers import Adapter, Mark, batches, conninfo
from tests.benchmark.tasks import TOPIC, EnqueueBulk, EnqueueSingle, Progress, RunWorker

COPY_BATCH_SIZE = 5_000


@dataclass
class Noop:
    n: int


class Awa:
    def create_tables(self, url: str) -> None:
        async def main() -> None:
            client = AsyncClient(_driver_url(url))
            await client.migrate()
            await client.install_queue_storage(reset=True)
            await client.close()

        asyncio.run(main())

    def run_worker(self, task: RunWorker, mark: Mark, parent: Parent) -> None:
        raise NotImplementedError("only bulk enqueue is measured for awa")

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        raise NotImplementedError("only bulk enqueue is measured for awa")

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]:
        async def main() -> dict[str, float]:
            client = AsyncClient(_driver_url(task.url))
            parent.wait_for_start()
            started = time.perf_counter()
            jobs = [Noop(number) for number in range(task.count)]
            built = time.perf_counter()
            for numbers in batches(task.count, COPY_BATCH_SIZE):
                await client.enqueue_many_copy(jobs[numbers.start : numbers.stop], queue=TOPIC)
            seconds = time.perf_counter() - built
            await client.close()
            return {"seconds": seconds, "building": built - started}

        return asyncio.run(main())


def _driver_url(url: str) -> str:
    """Move the socket directory to the host part of the URL, where awa's driver expects it."""
    parts = urlsplit(conninfo(url))
    query = dict(parse_qsl(parts.query))
    if "host" not in query:
        return conninfo(url)
    host = f"{parts.netloc.rpartition('@')[0]}@{quote(query['host'], safe='')}"
    return f"postgresql://{host}:{query.get('port', 5432)}{parts.path}"


def create(_variant: str) -> Adapter:
    return Awa()
