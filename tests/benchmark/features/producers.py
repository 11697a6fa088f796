"""What enqueuing costs: its CPU time, and what it adds to a commit when many processes commit at once."""

from __future__ import annotations

import json
import multiprocessing
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import Final

from sqlalchemy import create_engine, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import sqlalchemy_brooq as brooq
from tests.benchmark.applications import TASKS
from tests.benchmark.features import FeatureTrial, Figure, scenario
from tests.benchmark.tasks import TOPIC

PROCESSES: Final = 16
REQUESTS: Final = 100
IDLE_SECONDS: Final = 0.04
"""Between two requests of a process. It is longer than the throttle of notifications, so each commit sends one."""
FLUSH_MICROSECONDS: Final = 5_000
"""Added to each WAL flush, as by a synchronous standby in another zone."""
CPU_TURNS: Final = 10
"""How many short turns make one repetition of a CPU measurement. The machine drifts during longer ones."""


class Base(DeclarativeBase):
    pass


class Purchase(Base):
    __tablename__ = "purchase"

    id: Mapped[int] = mapped_column(primary_key=True)


def _serve(url: str, requests: int, has_job: bool) -> list[float]:
    """Return the seconds of each transaction. It writes a purchase, and either a job or a second purchase."""
    engine = create_engine(url)
    durations = []
    for _ in range(requests):
        time.sleep(IDLE_SECONDS)
        started = time.perf_counter()
        with Session(engine) as session, session.begin():
            session.add(Purchase())
            session.add(brooq.Job(TOPIC) if has_job else Purchase())
        durations.append(time.perf_counter() - started)
    engine.dispose()
    return durations


def _median_transaction(trial: FeatureTrial, *, has_job: bool) -> float:
    with trial.database() as database:
        database.execute("CREATE TABLE purchase (id serial PRIMARY KEY)")
        database.set("commit_siblings", "0")
        database.set("commit_delay", str(FLUSH_MICROSECONDS))
        arguments = database.url, trial.scaled(REQUESTS, minimum=2), has_job
        with multiprocessing.get_context("fork").Pool(PROCESSES) as pool:
            results = pool.starmap(_serve, [arguments] * PROCESSES, chunksize=1)
            pool.close()
            pool.join()  # they have inherited a SIGTERM handler that prints a traceback
    return median(duration for durations in results for duration in durations)


@scenario
def producers(trial: FeatureTrial) -> Iterator[Figure]:
    ratio = trial.ratio(
        lambda: _median_transaction(trial, has_job=True), lambda: _median_transaction(trial, has_job=False)
    )
    yield Figure(f"transaction with a job ÷ without, {PROCESSES} processes, 5 ms flushes", ratio, at_most=1.6)


def _cpu_seconds(function: Callable[[], object], count: int, backend_pid: int) -> float:
    """Return the CPU time of *count* calls, in this process and in a server process on the same machine."""

    def total() -> float:
        nanoseconds = int(Path(f"/proc/{backend_pid}/schedstat").read_text().split()[0])
        return time.process_time() + nanoseconds / 1e9

    before = total()
    for _ in range(count):
        function()
    return total() - before


@scenario
def enqueue_cpu(trial: FeatureTrial) -> Iterator[Figure]:
    """A producer notifies at most once per topic in 5 ms, so with many topics, each job has a notification."""
    count, turns = trial.scaled(40), replace(trial, repeat=trial.repeat * CPU_TURNS)
    with trial.database() as database, database.connect() as bare:
        engine = create_engine(database.url)
        queue = brooq.Queue(engine)
        with engine.connect() as connection:
            backend_pid = connection.execute(select(func.pg_backend_pid())).scalar_one()

        def insert() -> None:
            bare.execute("INSERT INTO job (topic, payload) VALUES (%s, %s)", [TOPIC, json.dumps({"n": 1})])

        def enqueue(topics: Iterator[str]) -> None:
            queue.enqueue(brooq.Job(next(topics), {"n": 1}))

        for topics in (1, TASKS):
            names = cycle(f"task_{number}" for number in range(topics))
            ours = partial(_cpu_seconds, partial(enqueue, names), count, backend_pid)
            ratio = turns.ratio(ours, partial(_cpu_seconds, insert, count, bare.info.backend_pid))
            yield Figure(f"CPU of queue.enqueue ÷ a bare INSERT, topics: {topics}", ratio)
        engine.dispose()
