"""What claims cost as a worker is really used: default settings, many tasks, waiting jobs and many workers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from statistics import median
from typing import Any, Final

from sqlalchemy import NullPool, create_engine

import sqlalchemy_brooq as brooq
from tests.benchmark.child import spawn
from tests.benchmark.contestants import load_contestant
from tests.benchmark.features import FeatureTrial, Figure, QueueFactory, scenario
from tests.benchmark.runner import FASTEST_PEER
from tests.benchmark.server import Database
from tests.benchmark.tasks import TOPIC, Progress, RunWorker
from tests.benchmark.trial import WORK_STATEMENT, temporary_progress, warm_up
from tests.support.waiting import eventually

TASKS: Final = 200
FIFO_TOPICS: Final = 100
THROTTLED_TOPICS: Final = 10
SHORT_JOB_SECONDS: Final = 0.005
SETTLING_SECONDS: Final = 3
"""Time for a new worker to search everything once, before it counts as idle."""
IDLE_SECONDS: Final = 10
ARRIVAL_INTERVAL: Final = 0.05

_DELAYED_JOBS: Final = f"""
    INSERT INTO job (topic, payload, concurrency_key, available_at)
    SELECT '{TOPIC}', jsonb_build_object('n', n), 'delayed-' || n, now() + interval '1 day'
    FROM generate_series(1, {{count}}) n"""
# The first job of each key waits for a retry, and holds back a second one that is due.
_HELD_BACK_JOBS: Final = """
    INSERT INTO job (topic, payload, concurrency_key, state, attempts, created_at, available_at)
    SELECT 'fifo.' || topic, jsonb_build_object('n', 0), 'key-' || key, job.*
    FROM generate_series(0, {topics} - 1) topic, generate_series(1, {keys}) key,
         (VALUES ('failed', 1, now() - interval '2 min', now() + interval '1 hour'),
                 ('pending', 0, now() - interval '1 min', now() - interval '1 min')) job"""
_THROTTLED_JOBS: Final = f"""
    INSERT INTO job (topic, payload)
    SELECT 'throttled.' || mod(n, {THROTTLED_TOPICS}), jsonb_build_object('n', n) FROM generate_series(1, 20000) n"""


def _queue(worker: RunWorker, progress: Progress, config: brooq.Config | None = None, **options: Any) -> brooq.Queue:
    queue = brooq.Queue(create_engine(worker.url), config or brooq.Config())
    mark = progress.stamp if worker.timed else progress.mark

    def work(n: int) -> None:
        mark(n)
        if worker.seconds:
            time.sleep(worker.seconds)

    queue.task(TOPIC, **options)(work)
    return queue


def _add_tasks(queue: brooq.Queue, prefix: str, count: int, **options: Any) -> brooq.Queue:
    def do_nothing(n: int) -> None:
        pass

    for number in range(count):
        queue.task(f"{prefix}.{number}", **options)(do_nothing)
    return queue


def default_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return _queue(worker, progress)


def default_queue_with_many_tasks(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return _add_tasks(default_queue(worker, progress), "idle", TASKS - 1)


def tuned_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return _queue(worker, progress, brooq.Config(workers=8, prefetch=992))


def unprefetched_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    """Prefetching would hide the cost of a claim."""
    return _queue(worker, progress, brooq.Config(workers=worker.slots or 1, prefetch=0))


def unprefetched_queue_with_many_tasks(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return _add_tasks(unprefetched_queue(worker, progress), "idle", TASKS - 1)


def queue_with_throttled_tasks(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return _add_tasks(tuned_queue(worker, progress), "throttled", THROTTLED_TOPICS, rate_limit="10/s")


def keyed_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return _queue(worker, progress, key_concurrency=1)


def queue_with_one_fifo_task(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return _add_tasks(default_queue(worker, progress), "fifo", 1, fifo=True)


def queue_with_many_fifo_tasks(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return _add_tasks(default_queue(worker, progress), "fifo", FIFO_TOPICS, fifo=True)


def _drain(trial: FeatureTrial, jobs: int, slots: int | None = None, **options: Any) -> float:
    count = trial.scaled(jobs)
    with trial.database({"ready": count}) as database:
        return trial.drain(database, count, slots, **options)["jobs/s"]


def _compare_rates(
    trial: FeatureTrial, label: str, measure: Callable[[], float], base: Callable[[], float], **goal: float
) -> Iterator[Figure]:
    """Yield the ratio of two rates, and the rates themselves."""
    measured: list[float] = []
    bases: list[float] = []

    def record(rates: list[float], function: Callable[[], float]) -> float:
        rates.append(function())
        return rates[-1]

    yield Figure(label, trial.ratio(partial(record, measured, measure), partial(record, bases, base)), **goal)
    yield Figure("  jobs/s of the numerator", median(measured))
    yield Figure("  jobs/s of the denominator", median(bases))


@contextmanager
def _idle_worker(trial: FeatureTrial, factory: QueueFactory, database: Database, count: int = 1) -> Iterator[Progress]:
    database.vacuum_and_checkpoint()
    database.enable_statement_count()
    contestant = trial.with_queue(factory).contestant
    with (
        temporary_progress(count) as progress,
        spawn(contestant, RunWorker(database.url, progress.path, count)) as (worker,),
    ):
        warm_up(worker, database)
        time.sleep(SETTLING_SECONDS * min(trial.scale, 1))
        yield progress
        worker.check()


def _idle_cost(trial: FeatureTrial, factory: QueueFactory, jobs: str | None = None) -> dict[str, float]:
    with trial.database() as database:
        if jobs:
            database.execute(jobs)
        with _idle_worker(trial, factory, database):
            statements, buffers = database.statement_count(WORK_STATEMENT), database.buffer_count()
            started = time.monotonic()
            connections = []
            for _ in range(trial.scaled(IDLE_SECONDS, minimum=1)):
                time.sleep(1)
                connections.append(database.session_count())
            seconds = time.monotonic() - started
            return {
                "statements/s": (database.statement_count(WORK_STATEMENT) - statements) / seconds,
                "buffers/s": (database.buffer_count() - buffers) / seconds,
                "connections": median(connections),
            }


@scenario
def many_tasks(trial: FeatureTrial) -> Iterator[Figure]:
    many = partial(_drain, trial.with_queue(unprefetched_queue_with_many_tasks), 3_000, slots=10)
    one = partial(_drain, trial.with_queue(unprefetched_queue), 3_000, slots=10)
    yield from _compare_rates(trial, f"{TASKS} registered tasks ÷ 1, one of them busy", many, one, at_least=0.85)


@scenario
def defaults(trial: FeatureTrial) -> Iterator[Figure]:
    default = partial(_drain, trial.with_queue(default_queue), 8_000)
    tuned = partial(_drain, trial.with_queue(tuned_queue), 20_000)
    yield from _compare_rates(trial, "default settings ÷ tuned, empty jobs", default, tuned, at_least=0.25)


@scenario
def short_jobs(trial: FeatureTrial) -> Iterator[Figure]:
    def without_queue() -> float:
        count, started = trial.scaled(100), time.monotonic()
        for _ in range(count):
            time.sleep(SHORT_JOB_SECONDS)
        return brooq.Config().workers * count / (time.monotonic() - started)

    default = partial(_drain, trial.with_queue(default_queue), 600, seconds=SHORT_JOB_SECONDS)
    label = "default settings ÷ two threads without a queue, 5 ms jobs"
    yield from _compare_rates(trial, label, default, without_queue, at_least=0.75)


@scenario
def pgqueuer_defaults(trial: FeatureTrial) -> Iterator[Figure]:
    ours = partial(_drain, trial.with_queue(default_queue), 8_000)
    theirs = partial(_drain, replace(trial, contestant=load_contestant(FASTEST_PEER)), 8_000)
    yield from _compare_rates(trial, "default settings ÷ pgqueuer's defaults, empty jobs", ours, theirs, at_least=1.5)


def _buffers_of_keyed_claims(trial: FeatureTrial, delayed: int) -> float:
    """Return the buffers that a worker reads to run 50 jobs that arrive one by one, each with its own key."""
    count = 50
    # The producer connects first, so that its statements are not counted.
    with trial.database() as database, create_engine(database.url, poolclass=NullPool).connect() as producer:
        database.execute(_DELAYED_JOBS.format(count=delayed))
        with _idle_worker(trial, keyed_queue, database, count) as progress:
            before = database.buffer_count()
            for n in range(count):
                with producer.begin():
                    brooq.enqueue_many(producer, [brooq.Job(TOPIC, {"n": n}, concurrency_key=f"ready-{n}")])
                time.sleep(ARRIVAL_INTERVAL)
                eventually(partial(progress.all_started, first=n + 1))
            return database.buffer_count() - before


@scenario
def delayed_keys(trial: FeatureTrial) -> Iterator[Figure]:
    beside, alone = _buffers_of_keyed_claims(trial, trial.scaled(150_000)), _buffers_of_keyed_claims(trial, 0)
    yield Figure("buffers of 50 keyed claims: 150,000 delayed jobs ÷ none", beside / alone, at_most=2)
    yield Figure("  buffers without delayed jobs", alone)


@scenario
def fifo_keys(trial: FeatureTrial) -> Iterator[Figure]:
    cost = _idle_cost(trial, queue_with_one_fifo_task, _HELD_BACK_JOBS.format(topics=1, keys=trial.scaled(10_000)))
    yield Figure("idle buffers/s, 10,000 FIFO keys waiting for a retry", cost["buffers/s"], at_most=5_000)


@scenario
def fifo_topics(trial: FeatureTrial) -> Iterator[Figure]:
    cost = _idle_cost(trial, queue_with_many_fifo_tasks, _HELD_BACK_JOBS.format(topics=FIFO_TOPICS, keys=1))
    yield Figure(f"idle statements/s, {FIFO_TOPICS} FIFO topics held back", cost["statements/s"], at_most=30)


def _drain_under_snapshot(trial: FeatureTrial, *, throttled: bool) -> float:
    count = trial.scaled(100_000)
    trial = trial.with_queue(queue_with_throttled_tasks if throttled else tuned_queue)
    with trial.database({"ready": count}) as database, database.hold_snapshot():
        if throttled:
            database.execute(_THROTTLED_JOBS)
            database.execute("ANALYZE job")
        return trial.drain(database, count, slots=None)["jobs/s"]


@scenario
def throttled_topics(trial: FeatureTrial) -> Iterator[Figure]:
    alone, beside = (partial(_drain_under_snapshot, trial, throttled=throttled) for throttled in (False, True))
    label = f"drain time under a snapshot: {THROTTLED_TOPICS} throttled topics ÷ none"
    yield from _compare_rates(trial, label, alone, beside, at_most=1.5)  # a time is the reciprocal of a rate


@scenario
def many_workers(trial: FeatureTrial) -> Iterator[Figure]:
    metrics = trial.with_queue(default_queue).pickup(trial.scaled(360), 1 / 30, processes=12, queues=4)
    yield Figure("claim statements per job, 48 workers at 30 jobs/s", metrics["claims/job"], at_most=15)
    yield Figure("  statements of any kind per job", metrics["statements/job"])
    yield Figure("  jobs enqueued per second", metrics["enqueued/s"])


@scenario
def many_workers_pickup(trial: FeatureTrial) -> Iterator[Figure]:
    # With 48 workers, two cores would be saturated.
    cold_start = trial.scaled(3 * 30, minimum=0)  # the jobs of the first three seconds
    count = cold_start + trial.scaled(360)
    metrics = trial.with_queue(default_queue).pickup(count, 1 / 30, processes=12, discard=cold_start)
    yield Figure("pickup p95, 12 workers at 30 jobs/s, ms", metrics["p95 ms"], at_most=100)
    yield Figure("  pickup p50, ms", metrics["p50 ms"])


@scenario
def idle_tasks(trial: FeatureTrial) -> Iterator[Figure]:
    cost = _idle_cost(trial, default_queue_with_many_tasks)
    yield Figure(f"idle statements/s, {TASKS} tasks", cost["statements/s"], at_most=5)
    yield Figure(f"idle connections, {TASKS} tasks", cost["connections"], at_most=4)
    yield Figure("  buffers/s", cost["buffers/s"])
