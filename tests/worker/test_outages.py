"""A worker survives database outages."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from uuid import UUID

import pytest
from sqlalchemy import Engine, create_engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.worker.services import dispatcher
from tests.support.local_postgres import LocalPostgres
from tests.support.lost_responses import lose_next_response
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.slow


@pytest.fixture
def dedicated_engine(postgres_server: LocalPostgres) -> Iterator[Engine]:
    """An engine for a server that the test may stop or reconfigure."""
    migrate(postgres_server.url())
    engine = create_engine(postgres_server.url(), pool_pre_ping=True)
    yield engine
    engine.dispose()


TERMINATE = text(
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
    " WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'"
)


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


def test_terminated_connections_lose_no_jobs(dedicated_engine: Engine, make_queue: MakeQueue) -> None:
    ids = add_jobs(dedicated_engine, *(brooq.Job("t", n) for n in range(300)))
    runs: list[UUID] = []
    queue = make_queue(dedicated_engine, workers=8, lease="2s")

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        claim.wait(0.02)
        runs.append(claim.id)

    queue.start()
    with dedicated_engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        while not all_settled(dedicated_engine)():
            connection.execute(TERMINATE)
            threading.Event().wait(0.1)

    assert count_by_state(dedicated_engine) == {"done": 300}
    assert set(runs) == set(ids)
    eventually(lambda: is_healthy(queue), timeout=5)


def test_read_only_database_is_treated_as_outage(dedicated_engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(dedicated_engine)
    queue.register("t", lambda claim: None)
    queue.start()
    admin = create_engine(dedicated_engine.url, isolation_level="AUTOCOMMIT")
    with admin.connect() as connection:
        add_jobs(dedicated_engine, brooq.Job("t"))
        eventually(all_settled(dedicated_engine))
        # Make new sessions read-only, as on a standby, and close the existing ones.
        connection.execute(text("ALTER ROLE postgres SET default_transaction_read_only = on"))
        connection.execute(TERMINATE)
        eventually(lambda: not is_healthy(queue), timeout=10)
        connection.execute(text("SET default_transaction_read_only = off"))
        connection.execute(text("ALTER ROLE postgres RESET default_transaction_read_only"))
        connection.execute(text("INSERT INTO job (topic) VALUES ('t')"))

    eventually(lambda: count_by_state(admin) == {"done": 2}, timeout=5)
    eventually(lambda: is_healthy(queue), timeout=5)
    admin.dispose()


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
