"""Private connections: transactions, error handling and waiting for the server."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest
from sqlalchemy import URL, Engine, create_engine, event, func, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import create_async_engine

from sqlalchemy_brooq.db.engines import create_psycopg_engine
from sqlalchemy_brooq.db.errors import sqlstate
from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.db.transactions import wait_for_database
from sqlalchemy_brooq.util.compat import wrap_error
from tests.support.proxies import without_tls
from tests.support.queues import MakeQueue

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


def test_exhausted_pool_does_not_block_a_private_connection(database_url: URL) -> None:
    engine = create_engine(database_url, pool_size=1, max_overflow=0, pool_timeout=0.01)

    with engine.connect(), closing(PrivateConnection(engine)) as connection:
        assert connection.fetch_all(select(1), {}, timeout=TIMEOUT) == [(1,)]
    engine.dispose()


def test_server_ends_a_statement_that_nobody_waits_for(connection: PrivateConnection) -> None:
    settings = select(*map(func.current_setting, ["statement_timeout", "client_connection_check_interval"]))

    assert connection.fetch_all(settings, {}, timeout=10) == [("9s", "250ms")]
    with connection.transaction(timeout=20) as transaction:
        assert transaction.execute(settings).all() == [("18s", "250ms")]


def test_begin_listener_applies_to_single_statements(engine: Engine) -> None:
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("SET LOCAL search_path = tenant"))

    with closing(PrivateConnection(engine)) as connection:
        assert connection.fetch_all(text("SHOW search_path"), {}, timeout=TIMEOUT) == [("tenant",)]


def test_error_listener_does_not_change_the_classification(engine: Engine) -> None:
    @event.listens_for(engine, "handle_error")
    def translate(_: object) -> None:
        raise LookupError

    failing = text("SELECT 1 / 0")
    with closing(PrivateConnection(engine)) as private, pytest.raises(DBAPIError) as own:
        private.fetch_all(failing, {}, timeout=TIMEOUT)
    with engine.connect() as pooled, pytest.raises(LookupError) as translated:
        pooled.execute(failing)

    assert sqlstate(own.value) == sqlstate(translated.value) == psycopg.errors.DivisionByZero.sqlstate


def test_connection_to_a_read_only_server_is_replaced(connection: PrivateConnection) -> None:
    connection.fetch_all(select(func.set_config("default_transaction_read_only", "on", False)), {}, timeout=TIMEOUT)

    assert connection.fetch_all(text("SHOW transaction_read_only"), {}, timeout=TIMEOUT) == [("off",)]


@pytest.mark.parametrize(
    "name",
    [
        "connect",
        pytest.param("engine_connect", marks=pytest.mark.extended),
        pytest.param("begin", marks=pytest.mark.extended),
    ],
)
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


@pytest.mark.parametrize(
    ("error_class", "text"),
    [
        (psycopg.errors.AdminShutdown, "FATAL:  die Verbindung wird auf Anweisung des Administrators abgebrochen"),
        pytest.param(
            psycopg.errors.TooManyConnections,
            "FATAL:  tut mir leid, schon zu viele Verbindungen",
            marks=pytest.mark.extended,
        ),
        pytest.param(
            psycopg.errors.InternalError_,
            "FATAL:  Unable to check out process from the pool due to timeout",
            marks=pytest.mark.extended,
        ),
    ],
)
def test_wait_retries_by_sqlstate_in_any_language(
    database_url: URL, monkeypatch: pytest.MonkeyPatch, error_class: type[psycopg.Error], text: str
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.db.connecting.MIN_RECONNECT_DELAY", 0.01)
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
        "FATAL:  server login has been failing, cached error: password authentication failed (server_login_retry)",
        "FATAL:  client_login_timeout (server down)",
        "FATAL:  Authentication query failed: Connection to database not available",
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
        monkeypatch.setattr("sqlalchemy_brooq.db.private.CONNECT_TIMEOUT", 0)
        for waiter in [pool.submit(connection.fetch_all, select(1), {}, timeout=0.01) for _ in range(3)]:
            assert isinstance(waiter.exception(TIMEOUT), OperationalError)
        assert transaction.scalar(select(1)) == 1
