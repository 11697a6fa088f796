"""Private connections: transactions, error handling and waiting for the server."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psycopg
import pytest
from sqlalchemy import URL, Engine, create_engine, event, func, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.connection import PrivateConnection, wait_for_database
from sqlalchemy_brooq.db.engines import create_psycopg_engine
from sqlalchemy_brooq.util.compat import wrap_error
from tests.support.proxies import without_tls
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.sync_async import MakeHarness, write_effect
from tests.support.waiting import eventually, job_row

TIMEOUT = 10.0


@pytest.fixture
def connection(engine: Engine) -> Iterator[PrivateConnection]:
    connection = PrivateConnection(engine)
    yield connection
    connection.close()


def test_statements_and_transactions_can_alternate(connection: PrivateConnection) -> None:
    in_transaction = select(func.pg_current_xact_id_if_assigned().is_not(None), func.pg_backend_pid())
    assign_xid = text("SELECT pg_current_xact_id()")
    found = []

    for _ in range(2):
        connection.fetch_all(assign_xid, {}, timeout=TIMEOUT)
        found.append(connection.fetch_all(in_transaction, {}, timeout=TIMEOUT)[0])
        with connection.transaction(timeout=TIMEOUT) as transaction:
            transaction.execute(assign_xid)
            found.append(transaction.execute(in_transaction).one())

    # Outside transaction(), each statement commits by itself.
    assert [row[0] for row in found] == [False, True, False, True]
    assert len({row[1] for row in found}) == 1  # always the same backend


def test_autocommit_is_restored_after_constraint_violation(connection: PrivateConnection, engine: Engine) -> None:
    with engine.begin() as other:
        other.execute(text("CREATE TABLE probe (n int PRIMARY KEY)"))
    insert = text("INSERT INTO probe VALUES (1) RETURNING n")
    with pytest.raises(IntegrityError), connection.transaction(timeout=TIMEOUT) as transaction:
        for _ in range(2):
            transaction.execute(insert)

    connection.fetch_all(insert, {}, timeout=TIMEOUT)

    with engine.connect() as other:
        assert other.scalar(text("SELECT count(*) FROM probe")) == 1


def test_connection_survives_error_in_database_function(connection: PrivateConnection) -> None:
    backend_pid, failing = select(func.pg_backend_pid()), text("DO $$ BEGIN RAISE EXCEPTION 'no'; END $$")
    before = connection.fetch_all(backend_pid, {}, timeout=TIMEOUT)

    with pytest.raises(DBAPIError):
        connection.fetch_all(failing, {}, timeout=TIMEOUT)
    with pytest.raises(DBAPIError), connection.transaction(timeout=TIMEOUT) as transaction:
        transaction.execute(failing)

    assert connection.fetch_all(backend_pid, {}, timeout=TIMEOUT) == before


@pytest.mark.parametrize("name", ["connect", "checkout", "engine_connect", "begin"])
def test_connection_is_closed_if_its_setup_fails(database_url: URL, name: str) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("no application context")

    engine = create_engine(database_url)
    opened: list[psycopg.Connection] = []
    event.listen(engine, "connect", lambda driver, _: opened.append(driver))
    event.listen(engine, name, fail)

    with closing(PrivateConnection(engine)) as connection:
        with pytest.raises(RuntimeError):
            connection.fetch_all(select(1), {}, timeout=TIMEOUT)

        assert [driver.closed for driver in opened] == [True]


def test_connect_error_is_wrapped() -> None:
    engine = create_engine("postgresql+psycopg://nobody@127.0.0.1:1/nowhere")
    connection = PrivateConnection(engine)

    with pytest.raises(OperationalError) as caught:
        connection.fetch_all(select(1), {}, timeout=TIMEOUT)

    assert isinstance(caught.value.orig, psycopg.OperationalError)
    connection.close()


@pytest.mark.parametrize(
    ("error_class", "text"),
    [
        (psycopg.errors.AdminShutdown, "FATAL:  die Verbindung wird auf Anweisung des Administrators abgebrochen"),
        (psycopg.errors.CannotConnectNow, "FATAL:  das Datenbanksystem startet"),
        (psycopg.errors.TooManyConnections, "FATAL:  tut mir leid, schon zu viele Verbindungen"),
        (psycopg.errors.InternalError_, "FATAL:  Unable to check out process from the pool due to timeout"),
    ],
)
def test_wait_retries_by_sqlstate_in_any_language(
    database_url: URL, monkeypatch: pytest.MonkeyPatch, error_class: type[psycopg.Error], text: str
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.db.connection.MIN_RECONNECT_DELAY", 0.01)
    engine = create_engine(database_url)
    calls = []

    def check(_: object) -> None:
        calls.append(1)
        if len(calls) == 1:
            raise wrap_error(error_class(text), engine.dialect)

    wait_for_database(engine, check, threading.Event())

    assert len(calls) == 2
    engine.dispose()


def is_rejected_login(message: str) -> bool:
    def refuse() -> None:
        raise psycopg.OperationalError(f'connection failed: connection to server at "password" failed: {message}')

    with closing(PrivateConnection(create_engine("postgresql+psycopg://", creator=refuse))) as connection:
        with pytest.raises(OperationalError):
            connection.fetch_all(select(1), {}, timeout=TIMEOUT)
        return connection.logins.rejected_for(0) is not None


@pytest.mark.parametrize(
    "message",
    [
        "FATAL:  no more connections allowed (max_client_conn)",
        "FATAL:  server login has been failing, try again later (server_login_retry)",
        "FATAL:  server login has been failing, cached error: password authentication failed (server_login_retry)",
        "FATAL:  Max client connections reached",
        "FATAL:  client_login_timeout (server down)",
        "FATAL:  Authentication query failed: Connection to database not available",
        "FATAL:  invalid server state",
        "FATAL:  das Datenbanksystem startet",
        'FATAL:  database "shop" is not currently accepting connections',
        "FATAL:  Max client connections reached\nconnection to server failed: FATAL:  SSL connection is required",
    ],
)
def test_unknown_refusal_is_an_outage(message: str) -> None:
    assert not is_rejected_login(message)


@pytest.mark.parametrize(
    "message",
    [
        'FATAL:  password authentication failed for user "shop"',
        "ERROR:  password authentication failed for user 'shop'",
        "FATAL:  Passwort-Authentifizierung für Benutzer »shop« fehlgeschlagen",
        "FATAL:  SASL authentication failed",
        'FATAL:  role "shop" does not exist',
        'FATAL:  role "shop" is not permitted to log in',
        'FATAL:  database "shop" does not exist',
        "FATAL:  no such database: shop",
        "FATAL:  Tenant or user not found",
        "Connection refused\nconnection to server failed: FATAL:  Wrong password",
        'FATAL:  password authentication failed\nconnection failed: FATAL:  no pg_hba.conf entry for host "::1"',
    ],
)
def test_known_refusal_is_a_rejected_login(message: str) -> None:
    assert is_rejected_login(message)


def test_wait_raises_permanent_error(database_url: URL) -> None:
    engine = create_engine(database_url)

    def check(_: object) -> None:
        raise OperationalError("SELECT", None, psycopg.errors.InvalidPassword("unrecognized message"))

    with pytest.raises(OperationalError):
        wait_for_database(engine, check, threading.Event())
    engine.dispose()


@pytest.mark.slow
def test_slow_connect_does_not_lose_lease(engine: Engine, make_queue: MakeQueue) -> None:
    @event.listens_for(engine, "do_connect")
    def delay_connect(*_: object) -> None:
        if threading.current_thread().name in {"brooq-dispatcher", "brooq-heartbeat"}:
            time.sleep(2.2)

    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, lease="2s")
    queue.register("t", lambda claim: claim.wait(2.5))
    queue.start()
    eventually(all_settled(engine))

    found = job_row(engine, job_id)
    assert (found["state"], found["attempts"], found["requeues"]) == ("done", 1, 0)


def test_psycopg_engine_drops_options_of_other_drivers(database_url: URL) -> None:
    options = {"ssl": "disable", "prepared_statement_cache_size": "0", "application_name": "shop"}
    async_engine = create_async_engine(database_url.set(drivername="postgresql+asyncpg").update_query_dict(options))

    derived = create_psycopg_engine(async_engine)

    with derived.connect() as connection:
        parameters = connection.connection.driver_connection.info.get_parameters()  # type: ignore[union-attr]
    derived.dispose()
    assert derived.driver == "psycopg"
    assert parameters.items() >= {"sslmode": "disable", "application_name": "shop"}.items()


@pytest.mark.parametrize(
    "query", ["", "sslmode=require", "sslmode=typo", "service=missing", "channel_binding=require", "keepalives=x"]
)
def test_run_raises_client_side_error(make_queue: MakeQueue, query: str) -> None:
    with without_tls() as port:
        engine = create_engine(f"postgresql+psycopg://shop@127.0.0.1:{port}/shop?{query}")
        tries = [None]
        event.listen(engine, "do_connect", lambda *_: tries.pop())  # a retry raises IndexError

        with pytest.raises(OperationalError):
            make_queue(engine).run()


def fill_with_dead_connections(pooled: Engine, other: Engine) -> None:
    with ExitStack() as stack:
        pids = [stack.enter_context(pooled.connect()).scalar(select(func.pg_backend_pid())) for _ in range(3)]
    with other.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(select(*map(func.pg_terminate_backend, pids)))
        alive = text("SELECT count(*) FROM pg_stat_activity WHERE pid = ANY(:pids)")
        eventually(lambda: not connection.scalar(alive, {"pids": pids}))


@pytest.mark.parametrize("kind", ["chain", "on_success", "transactional"])
def test_dead_pooled_connections_cost_no_attempt(make_harness: MakeHarness, kind: str) -> None:
    harness = make_harness()
    harness.ordinary("chain", lambda claim: claim.chain(brooq.Job("next")))
    harness.ordinary("on_success", lambda claim: claim.on_success(harness.callback(lambda _: None)))
    harness.transactional("transactional", lambda _, session: write_effect(session, 1))
    harness.start()
    if harness.kind == "async":
        harness.run(greenlet_spawn(fill_with_dead_connections, harness.sync_engine, harness.engine))
    else:
        fill_with_dead_connections(harness.sync_engine, harness.engine)

    (job_id,) = add_jobs(harness.engine, brooq.Job(kind))

    assert harness.wait_for_state(job_id, "done")["attempts"] == 1


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_queue_replaces_dead_pooled_connections(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    pooled = create_engine(engine.url.set(drivername=f"postgresql+{driver}"))
    queue, job = make_queue(pooled), brooq.Job("t")

    for call in (lambda: queue.enqueue(job), lambda: queue.cancel(job.id), queue.start):
        fill_with_dead_connections(pooled, engine)
        call()

    assert job_row(engine, job.id)["state"] == "canceled"
    pooled.dispose()


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_async_queue_replaces_dead_pooled_connections(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    pooled = create_async_engine(engine.url.set(drivername=f"postgresql+{driver}"), pool_use_lifo=True)
    queue = make_queue(pooled)

    async def main() -> None:
        for _ in range(2):
            await greenlet_spawn(fill_with_dead_connections, pooled.sync_engine, engine)
            enqueued = await queue.aenqueue(brooq.Job("t"))
        await greenlet_spawn(fill_with_dead_connections, pooled.sync_engine, engine)
        assert await queue.acancel(enqueued.id)
        await pooled.dispose()

    asyncio.run(main())


def test_close_leaves_busy_connection_to_its_thread(connection: PrivateConnection) -> None:
    with connection.driver(timeout=TIMEOUT) as driver:
        closer = threading.Thread(target=connection.close)
        closer.start()
        closer.join()

        assert driver.pgconn.pgconn_ptr is not None  # libpq's memory has not been freed

    assert driver.pgconn.pgconn_ptr is None


def test_expire_does_not_call_driver(connection: PrivateConnection, monkeypatch: pytest.MonkeyPatch) -> None:
    with connection.driver(timeout=TIMEOUT) as driver:
        with monkeypatch.context() as patch:
            patch.setattr(driver, "pgconn", None)
            assert connection.expire(float("inf"))

        with pytest.raises(psycopg.OperationalError):
            driver.execute("SELECT 1")


def test_wait_for_busy_connection_is_limited(connection: PrivateConnection, monkeypatch: pytest.MonkeyPatch) -> None:
    with ThreadPoolExecutor() as pool, connection.transaction(timeout=TIMEOUT) as transaction:
        monkeypatch.setattr("sqlalchemy_brooq.db.connection.CONNECT_TIMEOUT", 0)
        for waiter in [pool.submit(connection.fetch_all, select(1), {}, timeout=0.01) for _ in range(3)]:
            assert isinstance(waiter.exception(TIMEOUT), OperationalError)
        assert transaction.scalar(select(1)) == 1
