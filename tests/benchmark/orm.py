"""Everyday ORM work, with and without the queue. Each function returns both rates, measured in this process."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from sqlalchemy import Engine, func, select, text
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import sqlalchemy_brooq as brooq
from tests.benchmark.tasks import TOPIC
from tests.benchmark.trial import DRAIN_TIMEOUT, Trial

POOL_SIZE: Final = 12
TRANSACTION_THREADS: Final = 8
TURNS: Final = 10
POLL_INTERVAL: Final = 0.03
_UNFINISHED: Final = text(
    "SELECT 1 FROM job WHERE topic = :topic AND state IN ('pending', 'failed', 'processing') LIMIT 1"
).bindparams(topic=TOPIC)


class Base(DeclarativeBase):
    pass


class Order(Base):
    """An ordinary row of the application."""

    __tablename__ = "bench_order"
    id: Mapped[int] = mapped_column(primary_key=True)
    details: Mapped[dict[str, int]] = mapped_column(JSONB)


def add(trial: Trial, engine: Engine) -> tuple[float, float]:
    """Commit single jobs and single orders, in short turns, because they differ by less than the machine drifts."""
    count = trial.scaled(2_000) // TURNS
    jobs = orders = 0.0
    for _ in range(TURNS):
        jobs += _time_commits(engine, _job, count)
        orders += _time_commits(engine, _order, count)
    return count * TURNS / jobs, count * TURNS / orders


def transactional(trial: Trial, engine: Engine) -> tuple[float, float]:
    """Insert orders from transactional handlers, and from as many plain threads."""

    def insert(_claim: brooq.Claim, session: Session) -> None:
        session.add(_order(0))

    count = trial.scaled(2_000)
    rate = _drain_rate(engine, insert, count, TRANSACTION_THREADS, transactional=True)
    return rate, count / _time_commits(engine, _order, count, TRANSACTION_THREADS)


def _job(number: int) -> brooq.Job:
    return brooq.Job(TOPIC, {"n": number})


def _order(number: int) -> Order:
    return Order(details={"n": number})


def _time_commits(engine: Engine, create: Callable[[int], object], count: int, threads: int = 1) -> float:
    def commit_each(first: int) -> None:
        for number in range(first, count, threads):
            with Session(engine) as session, session.begin():
                session.add(create(number))

    started = time.perf_counter()
    with ThreadPoolExecutor(threads) as executor:
        list(executor.map(commit_each, range(threads)))
    return time.perf_counter() - started


def _drain_rate(engine: Engine, handler: Callable[..., Any], count: int, workers: int, **options: Any) -> float:
    with Session(engine) as session, session.begin():
        session.execute(text("TRUNCATE job"))
        brooq.enqueue_many(session, map(_job, range(count)))
    queue = brooq.Queue(engine, brooq.Config(workers=workers))
    queue.register(TOPIC, handler, brooq.HandlerOptions(**options))
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection, queue:
        started = time.perf_counter()
        while connection.scalar(_UNFINISHED) and time.perf_counter() < started + DRAIN_TIMEOUT:
            time.sleep(POLL_INTERVAL)
        seconds = time.perf_counter() - started
        done = connection.scalar(select(func.count()).where(brooq.Job.state == "done"))
    if done != count:
        raise RuntimeError(f"only {done} of {count} jobs are done")
    return count / seconds
