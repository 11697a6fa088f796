"""What it costs to convert the arguments of a task."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from uuid import UUID

from sqlalchemy import create_engine

import sqlalchemy_brooq as brooq
from tests.benchmark.features import FeatureTrial, Figure, scenario
from tests.benchmark.tasks import TOPIC, Progress, RunWorker

SLOTS: Final = 1_000


def task_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    queue = brooq.Queue(create_engine(worker.url), brooq.Config(workers=SLOTS, prefetch=0))

    @queue.task(TOPIC)
    async def empty(n: int, order_id: UUID) -> None:
        progress.mark(n)

    return queue


def _drain(trial: FeatureTrial) -> float:
    count = trial.scaled(100_000)
    with trial.database() as database:
        database.execute(
            f"INSERT INTO job (topic, payload) SELECT '{TOPIC}', jsonb_build_object('n', n, 'order_id',"
            f" gen_random_uuid()) FROM generate_series(0, {count} - 1) n"
        )
        database.vacuum_and_checkpoint()
        return trial.drain(database, count, SLOTS)["jobs/s"]


@scenario
def tasks(trial: FeatureTrial) -> Iterator[Figure]:
    ratio = trial.ratio(lambda: _drain(trial.with_queue(task_queue)), lambda: _drain(trial))
    yield Figure("drain: task with two typed arguments ÷ handler", ratio, at_least=0.8)
