"""The worker runs behind a real PgBouncer in transaction mode without using session state."""

from __future__ import annotations

import asyncio
import logging
import re
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import MigrationBlocked, migrate, online, stamp
from sqlalchemy_brooq.worker.claiming import search
from tests.support.catalogs import run_sql
from tests.support.commands import RunningWorker, free_port, http_get, render_url, run_every_feature
from tests.support.members import assert_members_run_in_order
from tests.support.pgbouncer import PooledServer, needs_pgbouncer, pgbouncer
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state, count_rows, create_probe_table
from tests.support.waiting import assert_faster, eventually, job_row

pytestmark = [pytest.mark.slow, needs_pgbouncer]

#: The engine options recommended in docs/how-to/pgbouncer.md.
PSYCOPG: dict[str, Any] = {"connect_args": {"prepare_threshold": None}}
ASYNCPG: dict[str, Any] = {
    "connect_args": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: f"__asyncpg_{uuid4()}__",
    },
    "poolclass": NullPool,
}

#: The guide's setup with a direct ``worker_engine``. The task writes on a connection of its own.
SHOP = """
import os, sqlalchemy as sa, sqlalchemy_brooq as brooq
engine = sa.create_engine(os.environ["DATABASE_URL"], poolclass=sa.NullPool)
config = brooq.Config(max_attempts=1, poll_interval="1h")
queue = brooq.Queue(engine, config, worker_engine=sa.create_engine(os.environ["DIRECT_URL"]))

@queue.task
def write():
    with engine.begin() as connection:
        connection.execute(sa.text("INSERT INTO probe DEFAULT VALUES"))
"""

#: Matches logged statements that create or use session state.
SESSION_STATE = re.compile(
    r"^\s*(SET\s+(?!LOCAL\b|TRANSACTION\b)|RESET\b|LISTEN\b|UNLISTEN\b|PREPARE\b|DEALLOCATE\b|DISCARD\b|LOAD\b)"
    r"|\bWITH\s+HOLD\b|\bCREATE\s+(LOCAL\s+|GLOBAL\s+)?TEMP|\bpg_(try_)?advisory_(lock|unlock)\b"
    r"|\bset_config\((?!.*,\s*('t'|'on'|true)\s*\))",
    re.IGNORECASE,
)
#: Sent by PgBouncer for a client with a name.
HARMLESS = "SET application_name="
#: Sent by asyncpg for type introspection, and by PgBouncer to match asyncpg's spelling of the encoding.
ASYNCPG_INTERNAL = re.compile(r"set_config\('jit'|SET client_encoding=")


@pytest.fixture(scope="module")
def pooled() -> Iterator[PooledServer]:
    with pgbouncer() as pooled:
        yield pooled


@pytest.fixture
def engine(pooled: PooledServer) -> Iterator[Engine]:
    """A direct engine for setup and assertions, with an empty job table."""
    migrate(pooled.direct)
    engine = create_engine(pooled.direct)
    with engine.begin() as connection:
        connection.execute(text("TRUNCATE job; DROP TABLE IF EXISTS probe"))
    create_probe_table(engine)
    yield engine
    engine.dispose()


def assert_no_session_state(pooled: PooledServer, begin: int, kind: str = "psycopg") -> None:
    """Assert that no statement used session state, except those that asyncpg sends by itself."""
    statements = pooled.statements(begin)
    assert len(statements) > 100, "the log is incomplete"
    stateful = {statement for _, statement in statements if SESSION_STATE.search(statement)}
    stateful = {statement for statement in stateful if not statement.startswith(HARMLESS)}
    prepared = {protocol for protocol, _ in statements if protocol not in {"statement", "execute <unnamed>"}}
    if kind == "asyncpg":
        stateful = {statement for statement in stateful if not ASYNCPG_INTERNAL.search(statement)}
        prepared = {protocol for protocol in prepared if "__asyncpg_" not in protocol}
    assert (stateful, prepared) == (set(), set())


@pytest.fixture
def make_engine(pooled: PooledServer) -> Iterator[Callable[..., Any]]:
    """A factory for application engines that connect through the pooler."""
    made: list[Engine] = []

    def make(kind: str = "psycopg", **options: Any) -> Engine | AsyncEngine:
        url = pooled.url.set(drivername=f"postgresql+{kind}")
        if kind != "psycopg":
            return create_async_engine(url, **ASYNCPG)
        engine = create_engine(url, **(options or PSYCOPG))
        made.append(engine)
        return engine

    yield make
    for engine in made:
        engine.dispose()


def produce(engine: Engine | AsyncEngine, jobs: Callable[[], list[brooq.Job]]) -> None:
    """Enqueue jobs in five transactions, in bulk and through the session."""
    if isinstance(engine, Engine):
        for n in range(5):
            with Session(engine) as session, session.begin():
                brooq.enqueue_many(session, jobs())
                session.add(brooq.Job("sync", idempotency_key=f"key {n}"))
        return

    async def produce_async() -> None:
        for n in range(5):
            async with AsyncSession(engine) as session, session.begin():
                await brooq.aenqueue_many(session, jobs())
                session.add(brooq.Job("sync", idempotency_key=f"key {n}"))
        await engine.dispose()

    asyncio.run(produce_async())


def register_handlers(queue: brooq.Queue, engine: Engine | AsyncEngine) -> None:
    """Register handlers of every kind."""
    failed: set[object] = set()

    @queue.handler("sync", keep_result=True)
    def sync(claim: brooq.Claim) -> int:
        claim.on_success(lambda session: session.execute(text("INSERT INTO probe (note) VALUES ('called')")))
        return 1

    @queue.handler("asynchronous")
    async def asynchronous(claim: brooq.Claim) -> None:
        claim.chain(brooq.Job("chained"))

    @queue.handler("chained")
    def chained(claim: brooq.Claim) -> None: ...

    @queue.handler("again")
    def again(claim: brooq.Claim) -> None:
        if claim.id not in failed:
            failed.add(claim.id)
            raise brooq.RetryLater(timedelta(milliseconds=10))

    if isinstance(engine, Engine):

        @queue.handler("transactional", transactional=True)
        def transactional(claim: brooq.Claim, session: Session) -> None:
            session.execute(text("INSERT INTO probe (note) VALUES ('transactional')"))

    else:

        @queue.handler("transactional", transactional=True)
        async def atransactional(claim: brooq.Claim, session: AsyncSession) -> None:
            await session.execute(text("INSERT INTO probe (note) VALUES ('transactional')"))


def jobs() -> list[brooq.Job]:
    topics = {"sync": 20, "asynchronous": 10, "again": 5, "transactional": 10}
    return [brooq.Job(topic) for topic, number in topics.items() for _ in range(number)]


@pytest.mark.parametrize("kind", ["psycopg", "asyncpg"])
def test_worker_uses_no_session_state(
    make_queue: MakeQueue,
    pooled: PooledServer,
    engine: Engine,
    make_engine: Callable[..., Any],
    caplog: pytest.LogCaptureFixture,
    kind: str,
) -> None:
    worker_engine = make_engine(kind)
    registry = CollectorRegistry()
    queue = make_queue(worker_engine, registry=registry, workers=6, wakeup="poll", retention_ttl_canceled="1ms")
    register_handlers(queue, worker_engine)
    expired, old = insert_expired_job(engine), insert_old_canceled_job(engine)
    begin = len(pooled.server.log.read_text())

    with caplog.at_level(logging.WARNING), queue:
        producers = [threading.Thread(target=produce, args=(make_engine(kind), jobs)) for _ in range(2)]
        for producer in producers:
            producer.start()
        for producer in producers:
            producer.join()
        eventually(
            lambda: count_by_state(engine) == {"done": 2 * 5 * 45 + 5 + 100 + 1}, message="some jobs did not finish"
        )
        eventually(lambda: not exists(engine, old), message="retention deleted nothing")
        eventually(lambda: registry.get_sample_value("brooq_jobs", {"topic": "sync", "state": "pending"}) is not None)
        health = queue.health()
    queue.close()

    assert health is not None
    assert health.healthy, health
    assert [record.message for record in caplog.records if not record.message.startswith("JobFailed: again")] == []
    assert job_row(engine, expired)["requeues"] == 1
    with engine.connect() as connection:
        attempts = connection.execute(text("SELECT topic, max(attempts - requeues) FROM job GROUP BY topic"))
        assert dict(attempts.all()) == {"sync": 1, "asynchronous": 1, "chained": 1, "transactional": 1, "again": 2}
        notes = connection.execute(text("SELECT note, count(*) FROM probe GROUP BY note"))
        assert dict(notes.all()) == {"called": 206, "transactional": 100}
    assert_no_session_state(pooled, begin, kind)


def insert_expired_job(engine: Engine) -> Any:
    """Insert a job whose worker has died."""
    statement = """INSERT INTO job (topic, state, attempts, claimed_at, locked_by, locked_until)
    VALUES ('sync', 'processing', 1, now() - interval '1 h', 'gone', now() - interval '1 s') RETURNING id"""
    with engine.begin() as connection:
        return connection.scalar(text(statement))


def insert_old_canceled_job(engine: Engine) -> Any:
    """Insert a job that was canceled an hour ago."""
    statement = """INSERT INTO job (topic, state, updated_at) VALUES ('sync', 'canceled', now() - interval '1 h')
    RETURNING id"""
    with engine.begin() as connection:
        return connection.scalar(text(statement))


def exists(engine: Engine, job_id: Any) -> bool:
    with engine.connect() as connection:
        return bool(connection.scalar(text("SELECT count(*) FROM job WHERE id = :id"), {"id": job_id}))


def test_listen_falls_back_to_polling(
    make_queue: MakeQueue,
    pooled: PooledServer,
    engine: Engine,
    make_engine: Callable[..., Any],
    caplog: pytest.LogCaptureFixture,
) -> None:
    # The engine allows prepared statements, so the worker has to disable them itself.
    queue = make_queue(make_engine(poolclass=NullPool), workers=6)
    queue.handler("t")(lambda _: None)
    begin = len(pooled.server.log.read_text())

    with caplog.at_level(logging.WARNING), queue:
        for _ in range(20):
            with engine.begin() as connection:
                connection.execute(text("INSERT INTO job (topic) SELECT 't' FROM generate_series(1, 10)"))
            eventually(all_settled(engine))
        health = queue.health()
    queue.close()

    assert count_by_state(engine) == {"done": 200}
    assert health is not None
    assert health.healthy, health
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []
    assert_no_session_state(pooled, begin)
    assert "connected to a pooler, so it polls" in caplog.text


def test_backlog_of_a_fifo_limit(
    pooled: PooledServer, make_queue: MakeQueue, engine: Engine, make_engine: Callable[..., Any]
) -> None:
    begin = len(pooled.server.log.read_text())

    assert_members_run_in_order(engine, [make_queue(make_engine(), wakeup="poll") for _ in range(2)])

    assert_no_session_state(pooled, begin)


def test_read_only_server_is_retried(make_queue: MakeQueue, engine: Engine, make_engine: Callable[..., Any]) -> None:
    """Not every pooler reports that its server is read-only, so the worker must not blame the task."""
    queue = make_queue(make_engine())

    @queue.handler("t", transactional=True, max_attempts=2)
    def handle(claim: brooq.Claim, session: Session) -> None:
        if claim.attempt == 1:
            session.execute(text("SET TRANSACTION READ ONLY"))

    add_jobs(engine, brooq.Job("t"))
    with queue:
        eventually(all_settled(engine))

    assert count_by_state(engine) == {"done": 1}


def test_migration_uses_no_session_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(online, "SMALL_TABLE_BYTES", -1)
    with pgbouncer() as pooled:
        migrate(pooled.direct, to="brooq0001")
        begin = len(pooled.server.log.read_text())
        migrate(pooled.url)

        assert any("CONCURRENTLY" in statement for _, statement in pooled.statements(begin))
        assert [statement for _, statement in pooled.statements(begin) if SESSION_STATE.search(statement)] == []
        assert not migrate(pooled.direct, lock_timeout="1s").changed


def test_one_server_connection_is_enough_to_create_stamp_and_drop() -> None:
    with pgbouncer(sessions=1) as pooled, ThreadPoolExecutor(4) as threads:
        results = threads.map(migrate, [pooled.url] * 4)
        assert sorted(result.changed for result in results) == [False, False, False, True]
        stamp(pooled.url, to="base")
        assert migrate(pooled.url).managed_elsewhere
        stamp(pooled.url)

        with create_engine(pooled.direct, poolclass=NullPool).begin() as reader:
            reader.execute(text("SELECT FROM job"))
            with pytest.raises(MigrationBlocked, match="table job is in use"):
                migrate(pooled.url, to="base", lock_timeout="300ms")
        assert migrate(pooled.url, to="base").changed

        assert_no_session_state(pooled, 0)
        assert migrate(pooled.direct, lock_timeout="1s").before is None


def test_direct_worker_engine_receives_notifications(
    make_queue: MakeQueue,
    pooled: PooledServer,
    engine: Engine,
    make_engine: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(search, "FOLLOW_UP_DELAY", 0.0)  # otherwise the follow-up could find the second job
    pooled_engine = make_engine()
    queue = make_queue(pooled_engine, options={"worker_engine": engine}, poll_interval="1h")
    queue.handler("t")(lambda _: None)

    begin = len(pooled.server.log.read_text())

    with queue:
        eventually(lambda: "LISTEN" in pooled.server.log.read_text()[begin:])
        with Session(pooled_engine) as session, session.begin():
            session.add(brooq.Job("t"))
        eventually(lambda: count_by_state(engine) == {"done": 1})
        # Local commits wake the worker anyway, so simulate another process.
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO job (topic) VALUES ('t')"))
            connection.execute(text("SELECT pg_notify('brooq', 't')"))
        eventually(lambda: count_by_state(engine) == {"done": 2})


@pytest.fixture
def restarted(pooled: PooledServer) -> Iterator[None]:
    """Restore the shared pooler after a test that stops it."""
    yield
    pooled.stop()
    pooled.start()


@pytest.mark.usefixtures("restarted")
@pytest.mark.parametrize(
    ("fault", "driver"), [("read-only", "psycopg"), ("down", "psycopg"), ("down at startup", "psycopg2")]
)
def test_direct_worker_engine_claims_nothing_while_pooler_fails(
    pooled: PooledServer, engine: Engine, tmp_path: Path, fault: str, driver: str
) -> None:
    def start_delay() -> float:
        (job_id,) = add_jobs(engine, brooq.Job("write"))
        eventually(all_settled(engine))
        row = job_row(engine, job_id)
        return float((row["claimed_at"] - row["created_at"]).total_seconds())

    (tmp_path / "shop.py").write_text(SHOP)
    url, direct = render_url(pooled.url.set(drivername=f"postgresql+{driver}")), render_url(pooled.direct)
    if fault == "down at startup":
        pooled.stop()
    address = f"127.0.0.1:{free_port()}"
    health = f"http://{address}/healthz"
    with RunningWorker("shop:queue", "--listen", address, cwd=tmp_path, DATABASE_URL=url, DIRECT_URL=direct) as worker:
        if fault == "down at startup":
            eventually(lambda: "cannot reach the database" in worker.err)
        else:
            worker.announcement()
            eventually(lambda: http_get(health)[0] == 200)
            {"down": pooled.stop, "read-only": pooled.switch_to_standby}[fault]()
        add_jobs(engine, *(brooq.Job("write") for _ in range(10)))
        eventually(lambda: http_get(health)[0] == 503 or "dead" in count_by_state(engine))
        assert count_by_state(engine) == {"pending": 10}

        pooled.stop()
        pooled.start()
        eventually(lambda: all_settled(engine)() and http_get(health)[0] == 200)
        assert (count_by_state(engine), count_rows(engine)) == ({"done": 10}, 10)
        assert_faster(start_delay, 0.1)
        assert "polls instead" not in worker.err
        assert worker.end() == 0


@pytest.mark.usefixtures("restarted")
@pytest.mark.parametrize("obstacle", ["privileges", "driver"])
def test_worker_engine_claims_if_worker_cannot_use_pooler(
    make_queue: MakeQueue, pooled: PooledServer, engine: Engine, make_engine: Callable[..., Any], obstacle: str
) -> None:
    if obstacle == "privileges":
        run_sql(engine, "CREATE ROLE producer LOGIN; GRANT SELECT, INSERT ON job TO producer")
        pooled.stop()
        pooled.start(user="producer")
        application = make_engine()
    else:
        url = pooled.url.set(drivername="postgresql+asyncpg")
        application = create_async_engine(url, connect_args={"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)})
    queue = make_queue(application, options={"worker_engine": engine})
    queue.register("t", lambda _: None)
    add_jobs(engine, brooq.Job("t"))

    with queue:
        eventually(lambda: count_by_state(engine) == {"done": 1})


def test_every_feature(tmp_path: Path) -> None:
    with pgbouncer() as pooled:  # a separate server, because schedules are left behind
        migrate(pooled.direct)
        begin = len(pooled.server.log.read_text())

        run_every_feature(tmp_path, pooled.url)

        assert_no_session_state(pooled, begin)
        assert "ERROR:" not in pooled.server.log.read_text()[begin:]
