"""A worker survives database outages."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.worker.services import dispatcher
from tests.support.local_postgres import LocalPostgres
from tests.support.lost_responses import lose_next_response
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.slow


@pytest.fixture
def dedicated_engine(postgres_server: LocalPostgres) -> Iterator[Engine]:
    """An engine for a server that the test may stop or reconfigure."""
    migrate(postgres_server.url())
    engine = create_engine(postgres_server.url(), pool_pre_ping=True)
    yield engine
    engine.dispose()


def is_healthy(queue: brooq.Queue) -> bool:
    health = queue.health()
    assert health is not None
    return health.healthy


def test_worker_recovers_from_server_outage(
    postgres_server: LocalPostgres,
    dedicated_engine: Engine,
    make_queue: MakeQueue,
    caplog: pytest.LogCaptureFixture,
) -> None:
    (running,) = add_jobs(dedicated_engine, brooq.Job("long"))
    started, finish = threading.Event(), threading.Event()
    queue = make_queue(dedicated_engine, lease="60s")

    @queue.handler("long")
    def long(claim: brooq.Claim) -> None:
        started.set()
        finish.wait(WAIT_TIMEOUT)

    queue.register("quick", lambda claim: None)
    queue.start()
    started.wait(WAIT_TIMEOUT)

    postgres_server.stop("immediate")
    with caplog.at_level(logging.INFO):
        eventually(lambda: not is_healthy(queue), timeout=5)
        finish.set()  # its outcome can't be written now, and must not be lost
        eventually(lambda: queue.metrics.registry.get_sample_value("brooq_worker_busy", {"topic": "long"}) == 0)
        caplog.clear()
        threading.Event().wait(10)  # the outage itself
        lines = len(caplog.records)
    postgres_server.start()
    ids = add_jobs(dedicated_engine, *(brooq.Job("quick") for _ in range(5)))

    eventually(lambda: all(job_row(dedicated_engine, job_id)["state"] == "done" for job_id in ids), timeout=5)
    eventually(lambda: is_healthy(queue), timeout=5)
    row = eventually(lambda: (r := job_row(dedicated_engine, running))["state"] == "done" and r, timeout=5)
    assert (row["attempts"], row["requeues"]) == (1, 0)
    assert lines <= 50


def test_orphans_are_released_after_long_outage(
    postgres_server: LocalPostgres, dedicated_engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "ORPHAN_SEARCH_WINDOW", 0.2)
    add_jobs(dedicated_engine, *(brooq.Job("t") for _ in range(4)))
    queue = make_queue(dedicated_engine, workers=4, lease="10m")
    queue.register("t", lambda claim: None)
    stopped = threading.Event()

    def stop() -> None:
        postgres_server.stop("fast")
        stopped.set()

    lose_next_response(queue, before_error=stop)
    queue.start()
    assert stopped.wait(WAIT_TIMEOUT)
    threading.Event().wait(0.5)
    postgres_server.start()

    eventually(all_settled(dedicated_engine))
    with dedicated_engine.connect() as connection:
        assert connection.execute(text("SELECT DISTINCT attempts, requeues FROM job")).all() == [(1, 0)]
