"""What a job adds to the commit of a web request, when many processes commit at once."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Iterator
from statistics import median
from typing import Final

from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import sqlalchemy_brooq as brooq
from tests.benchmark.features import FeatureTrial, Figure, scenario
from tests.benchmark.tasks import TOPIC

PROCESSES: Final = 16
REQUESTS: Final = 100
IDLE_SECONDS: Final = 0.04
"""Between two requests of a process. It is longer than the throttle of notifications, so each commit sends one."""
FLUSH_MICROSECONDS: Final = 5_000
"""Added to each WAL flush, as by a synchronous standby in another zone."""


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
