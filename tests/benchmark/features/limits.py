"""What limits cost, and how closely a rate limit is met."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from sqlalchemy import create_engine

import sqlalchemy_brooq as brooq
from tests.benchmark.child import spawn
from tests.benchmark.features import FeatureTrial, Figure, QueueFactory, scenario
from tests.benchmark.tasks import TOPIC, Progress, RunWorker
from tests.benchmark.trial import temporary_progress
from tests.support.waiting import eventually

PROCESSES, SLOTS = 4, 8
RATE: Final = 100
KEY_RATE: Final = 10


def plain_queue(worker: RunWorker, progress: Progress, **limits: Any) -> brooq.Queue:
    queue = brooq.Queue(create_engine(worker.url), brooq.Config(workers=worker.slots or SLOTS, prefetch=0))

    async def handle(claim: brooq.Claim) -> None:
        progress.mark(claim.payload)
        if worker.seconds:
            await asyncio.sleep(worker.seconds)

    queue.register(TOPIC, handle, **limits)
    return queue


def mixed_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    queue = plain_queue(worker, progress)
    queue.register("limited", lambda _: None, fifo=True)
    return queue


def global_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return plain_queue(worker, progress, global_concurrency=PROCESSES * SLOTS)


def keyed_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return plain_queue(worker, progress, key_concurrency=1)


def key_rate_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return plain_queue(worker, progress, key_rate_limit=f"{KEY_RATE}/s")


def throttled_queue(worker: RunWorker, progress: Progress) -> brooq.Queue:
    return plain_queue(worker, progress, rate_limit=f"{RATE}/s")


def _rate(
    trial: FeatureTrial,
    factory: QueueFactory,
    jobs: int,
    *,
    key: str = "NULL",
    saturated: int = 0,
    held: int = 0,
    processes: int = 1,
    **options: Any,
) -> float:
    """Return the jobs started per second after a warm-up.

    *saturated* more jobs wait behind one that never ends, and *held* more keys are on hold, with three jobs each.
    """
    count = trial.scaled(jobs)
    insert = (
        "INSERT INTO job (topic, payload, concurrency_key) SELECT '{}', to_jsonb(n), {} FROM generate_series(0, {}) n"
    )
    with trial.database() as database, temporary_progress(count) as progress:
        if saturated:
            database.execute(insert.format(TOPIC, "'hot'", trial.scaled(saturated)))
            lease = "locked_by = 'other', claimed_at = now(), locked_until = now() + interval '1 day'"
            database.execute(f"UPDATE job SET state = 'processing', {lease} WHERE payload = '0'")
        if held:
            keys = trial.scaled(held)
            database.execute(insert.format(TOPIC, f"'held-' || mod(n, {keys})", 3 * keys - 1))
            hold = "hashtextextended(concurrency_key, 0), topic, now() + interval '1 day', true"
            database.execute(f"INSERT INTO brooq_key SELECT DISTINCT {hold} FROM job")
        database.execute(insert.format(TOPIC, key, count - 1))
        database.vacuum_and_checkpoint()
        task = RunWorker(database.url, progress.path, count, **options)
        with spawn(trial.with_queue(factory).contestant, task, processes) as workers:
            for worker in workers:
                worker.start()
            eventually(progress.started_count)
            time.sleep(0.3 * processes * trial.scale)
            before, started_at = progress.started_count(), time.monotonic()
            eventually(lambda: progress.all_started() or time.monotonic() > started_at + 2)
            return max(progress.started_count() - before, 1) / (time.monotonic() - started_at)


@scenario
def limits(trial: FeatureTrial) -> Iterator[Figure]:
    empty = partial(_rate, trial, jobs=80_000, slots=1_000)
    ratio = trial.ratio(partial(empty, mixed_queue), partial(empty, plain_queue))
    yield Figure("drain: beside a limited topic ÷ alone", ratio, at_least=0.97)
    slow = partial(_rate, trial, jobs=2_000, processes=PROCESSES, seconds=0.1)
    yield Figure("100 ms jobs: limit never reached ÷ no limit", slow(global_queue) / slow(plain_queue), at_least=0.85)
    rate = _rate(trial, throttled_queue, 1_000, processes=PROCESSES)
    yield Figure("achieved rate ÷ rate_limit", rate / RATE, at_least=0.95, at_most=1.05)


@scenario
def keys(trial: FeatureTrial) -> Iterator[Figure]:
    keyed = partial(_rate, trial, keyed_queue, 50_000, slots=32)
    base = keyed(key="mod(n, 100)")
    beside_saturated = keyed(key="mod(n, 100)", saturated=200_000)
    yield Figure("100 keys: jobs/s", base)
    yield Figure("beside a saturated key with 200,000 jobs ÷ alone", beside_saturated / base, at_least=0.7)
    yield Figure("50,000 keys ÷ 100 keys", keyed(key="n") / base, at_least=0.7)


@scenario
def holds(trial: FeatureTrial) -> Iterator[Figure]:
    keyed = partial(_rate, trial, keyed_queue, 50_000, key="mod(n, 100)", slots=32)
    yield Figure("100 keys: beside 10,000 held ones ÷ alone", trial.ratio(partial(keyed, held=10_000), keyed), 0.7)
    throttled = partial(_rate, trial, key_rate_queue, 5_000, key="mod(n, 20)", processes=PROCESSES)
    rate = throttled()
    yield Figure("20 keys: achieved rate ÷ key_rate_limit", rate / (20 * KEY_RATE), at_least=0.85, at_most=1.05)
    yield Figure("  beside 10,000 held ones ÷ alone", throttled(held=10_000) / rate, at_least=0.7)
