"""The worker connects to the same place, as the same role and as securely as the application."""

from __future__ import annotations

import asyncio
import itertools
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, event, func, select, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.engines import create_psycopg_engine
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.testing import rolled_back
from sqlalchemy_brooq.util.compat import event_listeners
from sqlalchemy_brooq.web import Role, create_app
from tests.support.proxies import without_tls
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually

STAGING = {"options": "-c search_path=staging"}
ASYNCPG_STAGING = {"server_settings": {"search_path": "staging, public", "application_name": "the shop"}}


def make_engine(url: URL, driver: str, **options: Any) -> Any:
    create = create_async_engine if "async" in driver else create_engine
    return create(url.set(drivername=f"postgresql+{driver}"), poolclass=NullPool, **options)


def listen(engine: Any, name: str, listener: Any) -> None:
    event.listen(getattr(engine, "sync_engine", engine), name, listener)


def assert_serves_staging(queue: brooq.Queue, public: Engine) -> None:
    with public.begin() as connection:
        connection.execute(text("CREATE SCHEMA staging"))
    staging = make_engine(public.url, "psycopg", connect_args=STAGING)
    migrate(staging)
    add_jobs(public, brooq.Job("t"))
    add_jobs(staging, brooq.Job("t"))
    schemas = []

    def record(session: Session) -> None:
        schemas.append(session.scalar(text("SELECT current_schema()")))

    queue.register("t", lambda claim: claim.on_success(record))
    with queue:
        eventually(lambda: all_settled(staging)() or count_by_state(public) != {"pending": 1})
    assert (count_by_state(public), count_by_state(staging), schemas) == ({"pending": 1}, {"done": 1}, ["staging"])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("driver", "arguments"),
    [
        ("psycopg2", STAGING),
        ("psycopg_async", {**STAGING, "prepare_threshold": None}),
        ("asyncpg", {**ASYNCPG_STAGING, "ssl": False, "timeout": 30.5, "statement_cache_size": 0, "password": str}),
    ],
)
def test_connect_args_apply(engine: Engine, make_queue: MakeQueue, driver: str, arguments: Any) -> None:
    assert_serves_staging(make_queue(make_engine(engine.url, driver, connect_args=arguments)), engine)


def set_search_path(connection: Any, *_: object) -> None:
    connection.cursor().execute("SET search_path = staging")


LISTENERS = {
    "do_connect": lambda *args: args[3].update(ASYNCPG_STAGING),
    "connect": set_search_path,
    "checkout": set_search_path,
    "begin": lambda connection: connection.exec_driver_sql("SET LOCAL search_path = staging"),
    "before_cursor_execute": lambda connection, *_: set_search_path(connection.connection),
}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("driver", "name"), [*(("asyncpg", name) for name in LISTENERS), ("psycopg", "checkout"), ("psycopg", "begin")]
)
def test_listeners_apply(engine: Engine, make_queue: MakeQueue, driver: str, name: str) -> None:
    source = make_engine(engine.url, driver)
    queue = make_queue(source)
    create_app(queue)  # needs an engine before the listener exists
    listen(source, name, LISTENERS[name])

    assert_serves_staging(queue, engine)


def test_derived_engine_keeps_arguments_listeners_and_schema(database_url: URL) -> None:
    source = make_engine(database_url, "psycopg2", connect_args={"options": "-c role=pg_monitor"})
    listen(source, "do_connect", lambda *args: args[3].update(application_name="shop"))
    listen(source, "connect", set_search_path)

    derived = create_psycopg_engine(source.execution_options(schema_translate_map={None: "tenant"}))

    with derived.connect() as connection:
        settings = connection.execute(select(*map(func.current_setting, ["role", "application_name", "search_path"])))
        assert settings.all() == [("pg_monitor", "shop", "staging")]
        assert connection.get_execution_options()["schema_translate_map"][None] == "tenant"
    derived.dispose()


@pytest.mark.parametrize(
    ("driver", "arguments"),
    [pytest.param("psycopg2", {"sslmode": "verify-full"}, marks=pytest.mark.extended), ("asyncpg", {"ssl": True})],
)
def test_tls_is_not_dropped(make_queue: MakeQueue, driver: str, arguments: Any) -> None:
    with without_tls() as port, pytest.raises(brooq.LifecycleError, match=r"SSL.*worker_engine"):
        make_queue(make_engine(URL.create("", host="127.0.0.1", port=port), driver, connect_args=arguments)).start()


@pytest.mark.parametrize(
    ("driver", "options"),
    [
        pytest.param("psycopg2", {"creator": lambda: None}, marks=pytest.mark.extended),
        pytest.param("asyncpg", {"async_creator": lambda: None}, marks=pytest.mark.extended),
        ("asyncpg", {"connect_args": {"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}}),
        pytest.param("asyncpg", {"connect_args": {"direct_tls": True}}, marks=pytest.mark.extended),
    ],
)
def test_unsupported_option_needs_worker_engine(
    engine: Engine, make_queue: MakeQueue, driver: str, options: Any
) -> None:
    source = make_engine(engine.url, driver, **options)
    queue = make_queue(source)

    for start in (queue.start, queue.run, lambda: asyncio.run(queue.astart()), lambda: create_app(source)):
        with pytest.raises(brooq.LifecycleError, match="worker_engine"):
            start()
    make_queue(source, options={"worker_engine": engine}).start()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("driver", "name", "listener"),
    [
        ("asyncpg", "connect", lambda connection, _: connection.run_async(print)),
        ("psycopg2", "do_connect", lambda dialect, _, args, options: dialect.connect(*args, **options)),
    ],
)
def test_driver_specific_listener_needs_worker_engine(
    database_url: URL, make_queue: MakeQueue, driver: str, name: str, listener: Any
) -> None:
    source = make_engine(database_url, driver)
    listen(source, name, listener)

    with pytest.raises(brooq.LifecycleError, match=f"{name} listener.*worker_engine"):
        make_queue(source).start()


@pytest.mark.extended
def test_dashboard_can_be_created_in_rolled_back_test(database_url: URL, make_queue: MakeQueue) -> None:
    queue = make_queue(make_engine(database_url, "psycopg2"))

    with rolled_back(queue):
        client = create_app(queue, anonymous=Role.READ).test_client()
        assert client.get("/jobs").status_code == 200


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["psycopg2", "psycopg_async"])
def test_each_connection_gets_a_new_token(database_url: URL, driver: str) -> None:
    source = make_engine(database_url, driver)
    tokens = itertools.count()
    listen(source, "do_connect", lambda *args: args[3].update(application_name=f"token {next(tokens)}"))
    derived = create_psycopg_engine(source)

    with derived.connect() as first, derived.connect() as second:
        names = [each.scalar(text("SHOW application_name")) for each in (first, second)]
    derived.dispose()

    assert names == ["token 0", "token 1"]


def test_queue_adds_no_listeners_to_the_engine(engine: Engine, make_queue: MakeQueue) -> None:
    """SQLAlchemy does not allow that while another thread is calling them."""
    before = event_listeners(engine)
    queue = make_queue(engine)
    queue.register("t", lambda claim, session: None, transactional=True)

    with queue:
        queue.enqueue(brooq.Job("t"))
        with engine.begin() as connection:
            brooq.enqueue(connection, brooq.Job("t"))
        eventually(all_settled(engine))

        assert event_listeners(engine) == before


@pytest.mark.extended
@pytest.mark.parametrize(("driver", "name"), [("psycopg", "do_connect"), ("psycopg2", "connect")])
def test_start_and_close_do_not_disturb_running_listener(
    database_url: URL, make_queue: MakeQueue, driver: str, name: str
) -> None:
    source = make_engine(database_url, driver)
    entered, proceed = threading.Event(), threading.Event()

    def block(*_: object) -> None:
        if threading.current_thread().name.startswith("application"):
            entered.set()
            proceed.wait(WAIT_TIMEOUT)

    listen(source, name, block)
    source.connect().close()  # the first connection holds a lock
    with ThreadPoolExecutor(thread_name_prefix="application") as threads:
        connecting = threads.submit(source.connect)
        assert entered.wait(WAIT_TIMEOUT)
        with make_queue(source) as queue:
            create_app(queue)
        proceed.set()
        connecting.result().close()


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["psycopg2", "asyncpg"])
def test_engine_with_execution_options_keeps_listeners(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    source = make_engine(engine.url, driver)
    listen(source, "begin", LISTENERS["begin"])

    assert_serves_staging(make_queue(source.execution_options(schema_translate_map={None: "staging"})), engine)
