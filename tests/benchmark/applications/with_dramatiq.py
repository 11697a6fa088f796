"""The application on Dramatiq."""

from __future__ import annotations

import os
from collections.abc import Iterable
from datetime import date
from uuid import UUID

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from tests.benchmark.applications import REDIS_VARIABLE, workload

engine = workload.sync_engine()
dramatiq.set_broker(RedisBroker(url=os.environ.get(REDIS_VARIABLE)))


def post(number: int, account_id: int, reference: str, day: str) -> None:
    workload.post_and_commit(engine, number, account_id, UUID(reference), date.fromisoformat(day))


tasks = {
    name: dramatiq.actor(post, actor_name=name, **workload.if_advised(queue_name=name)) for name in workload.TASK_NAMES
}


def create_tables() -> None:
    pass


def enqueue(numbers: Iterable[int]) -> None:
    for number in numbers:
        tasks[workload.task_name(number)].send(**workload.json_arguments(number))
