"""The application on Procrastinate, with async tasks."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import date
from uuid import UUID

from procrastinate import App, PsycopgConnector

from tests.benchmark.applications import workload

engine = workload.async_engine("psycopg")
app = App(connector=PsycopgConnector(conninfo=workload.conninfo()))


async def post(number: int, account_id: int, reference: str, day: str) -> None:
    await workload.post_and_commit_async(engine, number, account_id, UUID(reference), date.fromisoformat(day))


tasks = {name: app.task(name=name, **workload.if_advised(queue=name))(post) for name in workload.TASK_NAMES}


def create_tables() -> None:
    with app.open():
        app.schema_manager.apply_schema()


def enqueue(numbers: Iterable[int]) -> None:
    with app.open():
        for number in numbers:
            tasks[workload.task_name(number)].defer(**workload.json_arguments(number))
