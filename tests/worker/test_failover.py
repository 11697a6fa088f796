"""Failover between two real servers with streaming replication, using a URL that lists both."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Self

import psycopg
import pytest
from sqlalchemy import URL, Engine, create_engine, make_url, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from tests.support.commands import free_port
from tests.support.handlers import sync_and_async
from tests.support.local_postgres import LocalPostgres, frozen
from tests.support.queues import add_jobs, create_probe_table
from tests.support.sync_async import QueueHarness
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.slow

RECOVERY_TIMEOUT = 5.0
"""Seconds after the promotion within which the worker must have recovered."""

LEASED = "SELECT count(*) FROM job WHERE topic = 'held' AND state = 'processing'"
DONE = "SELECT count(*) FROM job WHERE state = 'done'"
UNFINISHED = "SELECT count(*) FROM job WHERE state <> 'done'"
PROBE = text("INSERT INTO probe (job_id) VALUES (:job_id)")


@dataclass(frozen=True)
class Cluster:
    """A primary and its standby."""

    primary: LocalPostgres
    standby: LocalPostgres
    url: URL
    """Connects to whichever server is writable."""
    any_host_url: URL
    """Connects to the first reachable server, even if it is read-only."""

    def synchronize(self) -> None:
        """Enable synchronous replication."""
        query_server(self.primary, "ALTER SYSTEM SET synchronous_standby_names = '*'")
        query_server(self.primary, "SELECT pg_reload_conf()")
        state = "SELECT sync_state = 'sync' FROM pg_stat_replication"
        eventually(lambda: query_server(self.primary, state), message="replication is not synchronous")

    def catch_up(self) -> None:
        """Wait until the standby has replayed all commits so far."""
        position = query_server(self.primary, "SELECT pg_current_wal_flush_lsn()")
        reached = f"SELECT pg_last_wal_replay_lsn() >= '{position}'"
        eventually(lambda: query_server(self.standby, reached), message="the standby didn't catch up")

    def promote(self) -> None:
        """Promote the standby and wait until it is writable."""
        assert query_server(self.standby, "SELECT pg_promote()")


def query_server(server: LocalPostgres, query: str) -> Any:
    """Run *query* on *server* and return the first value, if any."""
    with psycopg.connect(server.url().set(drivername="postgresql").render_as_string(), autocommit=True) as connection:
        cursor = connection.execute(query.encode())
        first = cursor.fetchone() if cursor.description else None
        return first and first[0]


@contextmanager
def disposing(engine: Engine) -> Iterator[Engine]:
    try:
        yield engine
    finally:
        engine.dispose()


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    ports = free_port(), free_port()
    options: dict[str, Any] = {"durable": False, "listen_addresses": "127.0.0.1"}
    with (
        LocalPostgres(port=ports[0], **options) as primary,
        LocalPostgres(port=ports[1], standby_of=primary, **options) as standby,
    ):
        migrate(primary.url())
        hosts = "&".join(f"host=127.0.0.1:{port}" for port in ports)
        url = make_url(f"postgresql+psycopg://postgres@/postgres?{hosts}&connect_timeout=2")
        cluster = Cluster(primary, standby, url.update_query_dict({"target_session_attrs": "read-write"}), url)
        cluster.catch_up()
        yield cluster


@pytest.fixture
def engine(cluster: Cluster) -> Iterator[Engine]:
    with disposing(create_engine(cluster.url, pool_pre_ping=True)) as engine:
        create_probe_table(engine)
        yield engine


class LoadGenerator:
    """A thread that keeps enqueuing two jobs per transaction, and retries failed commits with the same keys."""

    def __init__(self, url: URL, kind: str) -> None:
        self._url = url
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run if kind == "sync" else self._run_async)
        self.committed = 0
        """Transactions that the server has confirmed."""
        self.failed = 0

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join()

    def _jobs(self) -> list[brooq.Job]:
        return [brooq.Job(topic, idempotency_key=str(self.committed)) for topic in ("inside", "outside")]

    def _run(self) -> None:
        engine = create_engine(self._url, pool_pre_ping=True)
        while not self._stopping.wait(0.002):
            try:
                with Session(engine) as session, session.begin():
                    session.add_all(self._jobs())
                self.committed += 1
            except OperationalError:
                self.failed += 1
        engine.dispose()

    def _run_async(self) -> None:
        asyncio.run(self._produce())

    async def _produce(self) -> None:
        engine = create_async_engine(_async(self._url), pool_pre_ping=True)
        while not self._stopping.is_set():
            await asyncio.sleep(0.002)
            try:
                async with AsyncSession(engine) as session, session.begin():
                    session.add_all(self._jobs())
                self.committed += 1
            except OperationalError:
                self.failed += 1
        await engine.dispose()


def _async(url: URL) -> URL:
    return url.set(drivername="postgresql+psycopg_async")


class FailoverHarness(QueueHarness):
    """A worker for the generated load, and for ``held`` jobs, which run until `release` is set."""

    def __init__(self, kind: str, engine: Engine, url: URL, **settings: Any) -> None:
        # A long lease keeps the reaper out of these tests.
        super().__init__(kind, engine, url, {"pool_pre_ping": True}, {}, {"lease": "60s", **settings})
        self.release = threading.Event()
        self.transactional("inside", lambda claim, session: session.execute(PROBE, {"job_id": claim.id}))
        self.ordinary("outside", lambda claim: None)
        self.queue.register("held", self._aheld if kind == "async" else self._held)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.release.set()
        self.close()

    def _held(self, _: brooq.Claim) -> None:
        self.release.wait(WAIT_TIMEOUT)

    async def _aheld(self, _: brooq.Claim) -> None:
        await asyncio.to_thread(self.release.wait, 60)

    @property
    def is_healthy(self) -> bool:
        health = self.queue.health()
        assert health is not None
        return health.healthy

    @property
    def failures(self) -> int:
        """The dispatcher's consecutive failures."""
        health = self.queue.health()
        assert health is not None
        return next(loop.failures for loop in health.loops if loop.name == "dispatcher")


def count(engine: Engine, query: str) -> int:
    """Return the result of a count query, or -1 if no server is reachable."""
    with suppress(OperationalError), engine.connect() as connection:
        return int(connection.scalar(text(query)))
    return -1


@sync_and_async
def test_worker_survives_failover_under_load(cluster: Cluster, engine: Engine, kind: str) -> None:
    cluster.synchronize()
    with FailoverHarness(kind, engine, cluster.url) as harness, LoadGenerator(cluster.url, kind) as load:
        eventually(lambda: count(engine, DONE) > 200)
        assert load.failed == 0

        cluster.primary.kill()
        eventually(lambda: not harness.is_healthy and load.failed)
        confirmed = load.committed
        cluster.promote()
        promoted = time.monotonic()
        eventually(lambda: load.committed > confirmed + 20, RECOVERY_TIMEOUT)
        load.stop()
        remaining = RECOVERY_TIMEOUT - (time.monotonic() - promoted)
        eventually(lambda: count(engine, UNFINISHED) == 0, remaining, "the worker did not catch up")
        eventually(lambda: harness.is_healthy, RECOVERY_TIMEOUT)
    # Every confirmed transaction is present exactly once.
    assert count(engine, "SELECT count(*) FROM job") == 2 * load.committed
    assert count(engine, "SELECT count(*) FROM probe") == load.committed
    assert count(engine, "SELECT count(DISTINCT job_id) FROM probe") == load.committed
    assert count(engine, "SELECT sum(requeues) FROM job") == 0


def test_replicated_jobs_and_claims_survive_failover(cluster: Cluster, engine: Engine) -> None:
    """The original worker settles its running job on the new primary."""
    with FailoverHarness("sync", engine, cluster.url) as harness:
        (running,) = harness.add(brooq.Job("held"))
        eventually(lambda: count(engine, LEASED) == 1)
        waiting = harness.add(*(brooq.Job("outside", delay="1s") for _ in range(50)))
        cluster.catch_up()

        cluster.primary.kill()
        eventually(lambda: not harness.is_healthy)
        harness.release.set()
        cluster.promote()

        eventually(lambda: count(engine, UNFINISHED) == 0, RECOVERY_TIMEOUT, "the worker did not catch up")
        assert count(engine, "SELECT count(*) FROM job") == 1 + len(waiting)
        assert job_row(engine, running)["attempts"] == 1
        assert count(engine, "SELECT sum(requeues) FROM job") == 0


@sync_and_async
def test_read_only_standby_is_treated_as_outage(
    cluster: Cluster, engine: Engine, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The worker connects to the standby as soon as the primary dies, well before the promotion."""
    with FailoverHarness(kind, engine, cluster.any_host_url) as harness:
        (running,) = harness.add(brooq.Job("held"))
        eventually(lambda: count(engine, LEASED) == 1)
        cluster.catch_up()

        cluster.primary.kill()
        eventually(lambda: harness.failures >= 5, message="the dispatcher did not fail")
        assert not harness.is_healthy
        harness.release.set()
        eventually(lambda: "read-only transaction" in caplog.text)
        assert len(caplog.records) <= 50
        cluster.promote()
        (later,) = harness.add(brooq.Job("inside"))

        eventually(lambda: job_row(engine, later)["state"] == "done", RECOVERY_TIMEOUT)
        eventually(lambda: job_row(engine, running)["state"] == "done", RECOVERY_TIMEOUT)
        assert job_row(engine, running)["attempts"] == 1
        eventually(lambda: harness.is_healthy, RECOVERY_TIMEOUT)


@sync_and_async
def test_planned_switchover_costs_no_attempts(cluster: Cluster, engine: Engine, kind: str) -> None:
    """The former primary keeps running and stays connected, but is read-only."""
    harness = FailoverHarness(kind, engine, cluster.url, max_attempts=1)

    def own_session(claim: brooq.Claim) -> None:
        with Session(harness.sync_engine) as session, session.begin():
            session.execute(PROBE, {"job_id": claim.id})

    async def own_async_session(claim: brooq.Claim) -> None:
        async with AsyncSession(harness.async_engine) as session, session.begin():
            await session.execute(PROBE, {"job_id": claim.id})

    harness.queue.register("own", own_async_session if kind == "async" else own_session)
    with harness, disposing(create_engine(cluster.standby.url())) as promoted:
        harness.add(*(brooq.Job(topic) for topic in ("inside", "own") * 20))
        eventually(lambda: count(engine, DONE) == 40)

        query_server(cluster.primary, "ALTER SYSTEM SET default_transaction_read_only = on")
        query_server(cluster.primary, "SELECT pg_reload_conf()")
        cluster.catch_up()
        cluster.promote()
        add_jobs(promoted, *(brooq.Job(topic) for topic in ("own", "inside") * 20))

        eventually(lambda: count(promoted, DONE) == 80, 30)
        assert count(promoted, "SELECT count(*) FROM probe") == 80
        eventually(lambda: harness.is_healthy)


@pytest.mark.skipif(sys.platform != "linux", reason="requires /proc")
def test_worker_leaves_unresponsive_primary(cluster: Cluster, engine: Engine) -> None:
    """Simulates a network partition: connections stay open but get no response."""
    with FailoverHarness("sync", engine, cluster.url, lease="3s", poll_interval="10m") as harness:
        (first,) = harness.add(brooq.Job("outside"))
        harness.wait_for_state(first, "done")
        cluster.catch_up()
        with frozen(cluster.primary), disposing(create_engine(cluster.standby.url())) as later:
            cluster.promote()
            with Session(later, expire_on_commit=False) as session, session.begin():
                session.add(hinted := brooq.Job("outside"))  # a local commit wakes the dispatcher

            eventually(lambda: job_row(later, hinted.id)["state"] == "done", 15, "the dispatcher is stuck")
            query_server(cluster.standby, "INSERT INTO job (topic) VALUES ('outside'); NOTIFY brooq, 'outside'")
            done = f"{DONE} AND topic = 'outside'"
            eventually(lambda: count(later, done) == 3, 15, "the listener is stuck")
            eventually(lambda: harness.is_healthy, 15, "a service is stuck")
