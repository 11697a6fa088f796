"""The application's Celery tasks, on this library instead of a broker."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import date
from uuid import UUID

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.celery import Celery
from tests.benchmark.applications import workload

engine = workload.sync_engine()
app = Celery(
    "bench", queue=brooq.Queue(engine, brooq.Config.from_env()), **workload.if_advised(queues=workload.TASK_NAMES)
)


def post(number: int, account_id: int, reference: UUID, day: date) -> None:
    workload.post_and_commit(engine, number, account_id, reference, day)


tasks = {name: app.task(name=name, **workload.if_advised(queue=name))(post) for name in workload.TASK_NAMES}
queue = app.register_tasks()


def create_tables() -> None:
    brooq.metadata.create_all(engine)


def enqueue(numbers: Iterable[int]) -> None:
    for number in numbers:
        tasks[workload.task_name(number)].delay(**workload.arguments(number))
