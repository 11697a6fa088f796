"""This library, with default settings except for concurrency, prefetch and backoff.

``ours:async`` uses async handlers, and ``ours:threads`` sync handlers on eight threads with prefetch. ``ours:command``
runs async handlers through ``brooq-worker run``.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import asdict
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
BACKOFF: Final = "100ms"
TASK_VARIABLE: Final = "BROOQ_BENCH_TASK"
COMMAND: Final = (sys.executable, "-c", "from sqlalchemy_brooq.cli import main; main(prog_name='brooq-worker')", "run")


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
        if self.kind == "command":
            _run_command(task, parent)
            return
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
            elif task.entry_point == "batch":
                with Session(engine) as session:
                    brooq.enqueue_many(session, [brooq.Job(TOPIC, {"n": n}) for n in batch_numbers(number)])
                    session.commit()
            else:
                with Session(engine) as session:
                    session.add(brooq.Job(TOPIC, {"n": number}))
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
            jobs = [
                brooq.Job(TOPIC, {"n": number}, idempotency_key=f"key-{number}" if task.keyed else None)
                for number in numbers
            ]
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
    options = brooq.HandlerOptions(backoff_base=BACKOFF) if task.fail_every else None
    last = step_topic(task.steps)
    queue.register(last, (_sync_handler if sync else _async_handler)(task, mark), options)
    for step in range(1, task.steps):
        queue.register(step_topic(step), _chaining_handler(step_topic(step + 1)))
    return queue


def queue_from_environment() -> brooq.Queue:
    """The queue factory that is passed to ``brooq-worker run``."""
    task = RunWorker(**json.loads(os.environ[TASK_VARIABLE]))
    return make_queue(task, Progress(task.progress_path, task.count))


def step_topic(step: int) -> str:
    """Return the topic of a step in a chain, counting from 1."""
    return TOPIC if step == 1 else f"{TOPIC}.{step}"


def _config(task: RunWorker, *, sync: bool) -> brooq.Config:
    if task.slots is None:
        return brooq.Config()
    if task.seconds or not sync:
        return brooq.Config(workers=task.slots, prefetch=0)
    return brooq.Config(workers=min(task.slots, THREADS), prefetch=max(task.slots - THREADS, 0))


def _async_handler(task: RunWorker, mark: Callable[[int], None]) -> Callable[[brooq.Claim], Awaitable[None]]:
    """Return the handler. The no-op case has its own function, to keep branches out of the measurement."""
    if not task.seconds and not task.fail_every:

        async def handle(claim: brooq.Claim) -> None:
            mark(claim.payload["n"])

        return handle

    async def wait_or_fail(claim: brooq.Claim) -> None:
        _fail_first(task, claim)
        mark(claim.payload["n"])
        if task.seconds:
            await asyncio.sleep(task.seconds)

    return wait_or_fail


def _sync_handler(task: RunWorker, mark: Callable[[int], None]) -> Callable[[brooq.Claim], None]:
    if not task.seconds and not task.fail_every:

        def handle(claim: brooq.Claim) -> None:
            mark(claim.payload["n"])

        return handle

    def wait_or_fail(claim: brooq.Claim) -> None:
        _fail_first(task, claim)
        mark(claim.payload["n"])
        if task.seconds:
            time.sleep(task.seconds)

    return wait_or_fail


def _fail_first(task: RunWorker, claim: brooq.Claim) -> None:
    if task.fail_every and claim.attempt == 1 and claim.payload["n"] % task.fail_every == 0:
        raise RuntimeError("simulated failure")


def _chaining_handler(next_topic: str) -> Callable[[brooq.Claim], Awaitable[None]]:
    async def chain(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job(next_topic, claim.payload))

    return chain


def _run_command(task: RunWorker, parent: Parent) -> None:
    arguments = [f"{__name__}:queue_from_environment", "--listen", "off", "--processes", str(task.processes)]
    parent.wait_for_start()
    environment = {**os.environ, TASK_VARIABLE: json.dumps(asdict(task))}
    with subprocess.Popen([*COMMAND, *arguments, "--log-level", "warning"], env=environment) as process:
        parent.finished.wait()
        process.terminate()


def batches(count: int) -> Iterator[range]:
    for begin in range(0, count, BATCH_SIZE):
        yield range(begin, min(begin + BATCH_SIZE, count))


def create(variant: str) -> Contestant:
    if variant not in get_args(Variant):
        raise ValueError(f"variant must be one of {get_args(Variant)}, got {variant!r}")
    return Ours(cast(Variant, variant))
