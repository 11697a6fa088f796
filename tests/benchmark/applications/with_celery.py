"""The application on Celery, whose JSON serializer preserves UUIDs and dates."""

from __future__ import annotations

import os
from collections.abc import Iterable
from datetime import date
from uuid import UUID

from celery import Celery

from tests.benchmark.applications import REDIS_VARIABLE, workload

engine = workload.sync_engine()  # it does not connect before the worker forks
app = Celery("bench", broker=os.environ.get(REDIS_VARIABLE))


def post(number: int, account_id: int, reference: UUID, day: date) -> None:
    workload.post_and_commit(engine, number, account_id, reference, day)


tasks = {name: app.task(name=name, **workload.if_advised(queue=name))(post) for name in workload.TASK_NAMES}


def create_tables() -> None:
    pass


def enqueue(numbers: Iterable[int]) -> None:
    for number in numbers:
        tasks[workload.task_name(number)].delay(**workload.arguments(number))
