"""This library, with default settings except for concurrency and prefetch.

``ours:async`` uses async handlers, and ``ours:threads`` sync handlers on eight threads with prefetch. ``ours:command``
is for the scenarios that start ``brooq-worker run`` themselves.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from importlib.metadata import version
from typing import Final, Literal, cast, get_args

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.models import metadata
from tests.benchmark.contestants import Contestant, JobTableContestant, Kind, Parent, Rates
from tests.benchmark.tasks import TOPIC, EnqueueBulk, EnqueueSingle, Progress, RunWorker, batch_numbers

Variant = Literal["async", "threads", "command"]

THREADS: Final = 8
BATCH_SIZE: Final = 10_000
"""Jobs per transaction in a bulk enqueue."""


class Ours(JobTableContestant):
    rates = Rates(100_000, 2_800, 42_000)

    def __init__(self, variant: Variant) -> None:
        self.name = f"brooq, {variant}"
        self.kind: Kind = variant

    def versions(self) -> Mapping[str, str]:
        return {name: version(name) for name in ("sqlalchemy-brooq", "SQLAlchemy", "psycopg")}

    def create_tables(self, url: str) -> None:
        engine = create_engine(url)
        metadata.create_all(engine)
        engine.dispose()

    def run_worker(self, task: RunWorker, progress: Progress, parent: Parent) -> None:
        queue = make_queue(task, progress, sync=self.kind == "threads")
        parent.wait_for_start()
        with queue:
            parent.finished.wait()

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        engine = create_engine(task.url)
        engine.connect().close()
        queue = brooq.Queue(engine)
        parent.wait_for_start()
        started = time.perf_counter()
        for number in range(task.count):
            if task.interval:
                time.sleep(max(0.0, started + number * task.interval - time.perf_counter()))
            if task.entry_point == "enqueue":
                queue.enqueue(brooq.Job(TOPIC, {"n": number}))
            else:
                with Session(engine) as session:
                    brooq.enqueue_many(session, [brooq.Job(TOPIC, {"n": n}) for n in batch_numbers(number)])
                    session.commit()
            if progress is not None:
                progress.stamp(number)
        seconds = time.perf_counter() - started
        engine.dispose()
        return {"seconds": seconds}

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]:
        engine = create_engine(task.url)
        engine.connect().close()  # bare SQL also connects before the clock starts
        parent.wait_for_start()
        seconds = building = 0.0
        for numbers in batches(task.count):
            started = time.perf_counter()
            jobs = [brooq.Job(TOPIC, {"n": number}) for number in numbers]
            built = time.perf_counter()
            with Session(engine) as session:
                brooq.enqueue_many(session, jobs)
                session.commit()
            building += built - started
            seconds += time.perf_counter() - built
        engine.dispose()
        return {"seconds": seconds, "building": building}


def make_queue(task: RunWorker, progress: Progress, *, sync: bool = False) -> brooq.Queue:
    mark = progress.stamp if task.timed else progress.mark
    queue = brooq.Queue(create_engine(task.url), _config(task, sync=sync))

    def handle(claim: brooq.Claim) -> None:
        mark(claim.payload["n"])

    async def handle_async(claim: brooq.Claim) -> None:
        mark(claim.payload["n"])

    queue.register(TOPIC, handle if sync else handle_async)
    return queue


def _config(task: RunWorker, *, sync: bool) -> brooq.Config:
    if task.slots is None:
        return brooq.Config()
    if not sync:
        return brooq.Config(workers=task.slots, prefetch=0)
    return brooq.Config(workers=min(task.slots, THREADS), prefetch=max(task.slots - THREADS, 0))


def batches(count: int) -> Iterator[range]:
    for begin in range(0, count, BATCH_SIZE):
        yield range(begin, min(begin + BATCH_SIZE, count))


def create(variant: str) -> Contestant:
    if variant not in get_args(Variant):
        raise ValueError(f"variant must be one of {get_args(Variant)}, got {variant!r}")
    return Ours(cast(Variant, variant))
