"""Adapter for beanqueue, which uses the SQLAlchemy ORM with a transaction per batch and a savepoint per job."""

from __future__ import annotations

import time
from dataclasses import dataclass

import bq
from bq.config import Config
from bq.db.base import Base
from sqlalchemy import create_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import SingletonThreadPool

from tests.benchmark.contestants import Parent
from tests.benchmark.contestants.peers import BEANQUEUE_BATCH
from tests.benchmark.peers import Adapter, Mark, batches
from tests.benchmark.tasks import TOPIC, EnqueueBulk, EnqueueSingle, Progress, RunWorker


@dataclass
class _HandlerState:
    """Global state, because the handler is imported by name and cannot be a closure."""

    mark: Mark = lambda _number: None


PLACEHOLDER_URL = "postgresql://localhost/unused"
"""beanqueue's configuration rejects socket URLs, so this module creates the engine itself."""
STATE = _HandlerState()
APP = bq.BeanQueue(Config(PROCESSOR_PACKAGES=[__name__], DATABASE_URL=PLACEHOLDER_URL))


@APP.processor(channel=TOPIC)
def handle(n: int) -> None:
    STATE.mark(n)


class BeanQueue:
    def create_tables(self, url: str) -> None:
        engine = create_engine(_url(url))
        Base.metadata.create_all(engine)
        engine.dispose()

    def run_worker(self, task: RunWorker, mark: Mark, parent: Parent) -> None:
        STATE.mark = mark
        settings = {} if task.slots is None else {"BATCH_SIZE": BEANQUEUE_BATCH}
        APP.config = Config(
            PROCESSOR_PACKAGES=[__name__], DATABASE_URL=PLACEHOLDER_URL, METRICS_HTTP_SERVER_ENABLED=False, **settings
        )
        APP.create_default_engine = lambda: create_engine(_url(task.url), poolclass=SingletonThreadPool)
        parent.wait_for_start()
        APP.process_tasks((TOPIC,))

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        with Session(create_engine(_url(task.url))) as session:
            session.connection()
            session.commit()
            parent.wait_for_start()
            started = time.perf_counter()
            for number in range(task.count):
                if task.interval:
                    time.sleep(max(0.0, started + number * task.interval - time.perf_counter()))
                session.add(handle.run(n=number))
                session.commit()
                if progress is not None:
                    progress.stamp(number)
            return {"seconds": time.perf_counter() - started}

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]:
        with Session(create_engine(_url(task.url))) as session:
            session.connection()
            session.commit()
            parent.wait_for_start()
            started = time.perf_counter()
            for numbers in batches(task.count):
                session.add_all([handle.run(n=number) for number in numbers])
                session.commit()
            return {"seconds": time.perf_counter() - started}


def _url(url: str) -> str:
    return url.replace("postgresql+psycopg://", "postgresql+psycopg2://", 1)


def create(_variant: str) -> Adapter:
    return BeanQueue()
