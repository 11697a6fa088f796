"""The application on PgQueuer, with asyncpg for both the queue and the ORM."""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from datetime import date
from typing import Any
from uuid import UUID

import asyncpg
import uvloop
from pgqueuer import PgQueuer, run
from pgqueuer.db import AsyncpgDriver
from pgqueuer.models import Job
from pgqueuer.queries import Queries

from tests.benchmark.applications import CONCURRENCY, CORES, SLOW, workload

engine = workload.async_engine("asyncpg")


async def post(job: Job) -> None:
    values = json.loads(job.payload)
    reference, day = UUID(values["reference"]), date.fromisoformat(values["day"])
    await workload.post_and_commit_async(engine, values["number"], values["account_id"], reference, day)


@asynccontextmanager
async def create_worker() -> AsyncIterator[Any]:
    async with _connect() as driver:
        worker = PgQueuer(driver)
        for name in workload.TASK_NAMES:
            options = workload.if_advised(concurrency_limit=CONCURRENCY // CORES) if name == SLOW else {}
            worker.entrypoint(name, **options)(post)
        yield worker


def create_tables() -> None:
    async def main() -> None:
        async with _connect() as driver:
            await Queries(driver).install()

    asyncio.run(main())


def enqueue(numbers: Iterable[int]) -> None:
    async def main() -> None:
        async with _connect() as driver:
            queries = Queries(driver)
            for number in numbers:
                await queries.enqueue(workload.task_name(number), json.dumps(workload.json_arguments(number)).encode())

    asyncio.run(main())


@asynccontextmanager
async def _connect() -> AsyncIterator[Any]:
    connection = await asyncpg.connect(workload.conninfo())
    try:
        yield AsyncpgDriver(connection)
    finally:
        await connection.close()


if __name__ == "__main__":
    # The same as `pgq run`, which fails in version 1.6.0 with typer 0.29 while it sets up logging.
    parser = argparse.ArgumentParser(argument_default=argparse.SUPPRESS)
    parser.add_argument("--max-concurrent-tasks", type=int)
    parser.add_argument("--batch-size", type=int)
    uvloop.run(run(create_worker, **vars(parser.parse_args())))
