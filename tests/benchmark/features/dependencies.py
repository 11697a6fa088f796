"""What dependencies cost: a large fan-in, a link in a chain, and blocked jobs next to ordinary ones."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from itertools import pairwise
from statistics import median
from typing import Final

from sqlalchemy import NullPool, create_engine

import sqlalchemy_brooq as brooq
from tests.benchmark.child import spawn
from tests.benchmark.features import FeatureTrial, Figure, scenario
from tests.benchmark.server import Database
from tests.benchmark.tasks import TOPIC, Progress, RunWorker
from tests.benchmark.trial import temporary_progress, warm_up
from tests.support.graphs import chain, resolve

SLOTS: Final = 1_000


def rarely_polling_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    queue = brooq.Queue(create_engine(worker.url), brooq.Config(poll_interval="1m"))
    queue.register(TOPIC, lambda claim: progress.stamp(claim.payload["n"]))
    return queue


def _enqueue(database: Database, jobs: Iterable[brooq.Job]) -> None:
    with create_engine(database.url, poolclass=NullPool).begin() as connection:
        brooq.enqueue_many(connection, jobs)


def _fan_in_seconds(trial: FeatureTrial, size: int) -> float:
    count = trial.scaled(size)
    with trial.database() as database:
        parents = [brooq.Job(TOPIC, {"n": n}) for n in range(count)]
        started = time.monotonic()
        _enqueue(database, [brooq.Job(TOPIC, {"n": count}, depends_on=parents)])
        enqueuing = time.monotonic() - started
        database.vacuum_and_checkpoint()
        return enqueuing + (count + 1) / trial.drain(database, count + 1, SLOTS)["jobs/s"]


def _drain(trial: FeatureTrial, blocked: int) -> float:
    count = trial.scaled(100_000)
    with trial.database(insert=count) as database:
        parents = [brooq.Job(TOPIC, delay="1d") for _ in range(100)]
        _enqueue(database, (brooq.Job(TOPIC, depends_on=[parents[n % 100]]) for n in range(blocked)))
        resolve(create_engine(database.url))
        database.vacuum_and_checkpoint()
        return trial.drain(database, count, SLOTS)["jobs/s"]


@scenario
def fan_in(trial: FeatureTrial) -> Iterator[Figure]:
    ratio = trial.ratio(lambda: _fan_in_seconds(trial, 50_000), lambda: _fan_in_seconds(trial, 5_000))
    yield Figure("time to enqueue and run a fan-in: 50,000 ÷ 5,000", ratio, at_most=12)


@scenario
def chain_links(trial: FeatureTrial) -> Iterator[Figure]:
    count, trial = trial.scaled(200), trial.with_queue(rarely_polling_queue)
    with trial.database() as database, temporary_progress(count) as progress:
        with spawn(trial.contestant, RunWorker(database.url, progress.path, count, None), 2) as workers:
            for worker in workers:
                warm_up(worker, database)
            _enqueue(database, chain(count, TOPIC))
            trial.wait_for_drain(database, progress, workers)
        assert progress.all_started()
        link = median(later - earlier for earlier, later in pairwise(progress.timestamps()))
    yield Figure("median link, two workers that poll once a minute (ms)", link * 1_000, at_most=25)


@scenario
def blocked_jobs(trial: FeatureTrial) -> Iterator[Figure]:
    ratio = trial.ratio(lambda: _drain(trial, trial.scaled(50_000)), lambda: _drain(trial, 0))
    yield Figure("drain: with 50,000 blocked jobs ÷ without", ratio, at_least=0.97)
