"""Derives a sync psycopg engine from an engine that is async or uses another driver.

Connection arguments and event listeners decide where, as whom and how securely the application connects. Each one is
carried over, known to be harmless, or an error.
"""

from __future__ import annotations

import inspect
import math
import re
import ssl
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from sqlalchemy import Engine, create_engine, event
from sqlalchemy.exc import DisconnectionError, OperationalError
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry

from sqlalchemy_brooq.db.connection import CONNECT_TIMEOUT
from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.errors import LifecycleError
from sqlalchemy_brooq.util import compat

_CLIENT_ARGUMENT: Final = re.compile(
    r"autocommit|command_timeout|context|loop|tcp_keepalive|\w+_(class|factory)"
    r"|statement_cache_size|prepared_statement_\w+|max_cache\w+"
)
"""Matches the connection arguments that only configure the driver's own behavior."""
_RENAMED_ARGUMENTS: Final = {"database": "dbname", "dsn": "conninfo", "ssl": "sslmode"}
_IGNORED_EXECUTION_OPTIONS: Final = frozenset({"isolation_level", "stream_results", "yield_per"})
_BUILTIN_LISTENER_MODULES: Final = ("sqlalchemy.engine.create", "sqlalchemy.engine.default", "sqlalchemy.util")
_EVENTS_WITH_RESULT: Final = frozenset({"before_execute", "before_cursor_execute"})


def sync_engine(engine: Engine | AsyncEngine) -> Engine:
    """Return *engine*, or the sync engine inside an async one."""
    return engine.sync_engine if isinstance(engine, AsyncEngine) else engine


def needs_psycopg_engine(engine: Engine | AsyncEngine) -> bool:
    """Return whether *engine* is async or uses a driver other than psycopg."""
    return engine.dialect.is_async or engine.dialect.driver != "psycopg"


def create_psycopg_engine(engine: Engine | AsyncEngine, *, pooler_mode: bool = False) -> Engine:
    """Create a sync psycopg engine that connects like *engine*. With *pooler_mode*, it does not prepare statements.

    Raises:
        LifecycleError: *engine* has a setting that psycopg cannot reproduce. A listener that needs its own driver
            raises this later, when it is called.
    """
    source = sync_engine(engine)
    # The test helpers replace the pool temporarily.
    arguments = compat.connect_arguments(getattr(source.pool, "original", source.pool))
    if arguments is None:
        raise _unsupported("creator, async_creator or pool argument")
    _translate(arguments[1])  # fail before connecting

    def connect(record: ConnectionPoolEntry) -> Any:
        _, own = derived.dialect.create_connect_args(derived.url)
        defaults = {"context": own.get("context"), "connect_timeout": CONNECT_TIMEOUT}
        options = defaults | _connect_options(source, record, list(arguments[0]), dict(arguments[1]))
        if pooler_mode:
            options["prepare_threshold"] = None
        return derived.dialect.connect(**options)

    derived = create_engine(
        source.url.set(drivername="postgresql+psycopg").difference_update_query(["password", "sslpassword", "dsn"]),
        creator=connect,
        json_serializer=compat.json_serializer(source.dialect),
        json_deserializer=compat.json_deserializer(source.dialect),
        hide_parameters=source.hide_parameters,
    )
    inherited = source.get_execution_options().items()
    derived.update_execution_options(**{k: v for k, v in inherited if k not in _IGNORED_EXECUTION_OPTIONS})
    class_level = compat.event_listeners(derived)
    for name, listener in compat.event_listeners(source):
        is_builtin = (getattr(listener, "__module__", None) or "").startswith(_BUILTIN_LISTENER_MODULES)
        if not is_builtin and (name, listener) not in class_level:
            modifiers = {"retval": True} if name in _EVENTS_WITH_RESULT else {}
            event.listen(derived, name, partial(_call_listener, name, listener), **modifiers)
    return derived


def _connect_options(
    source: Engine, record: ConnectionPoolEntry, args: list[Any], options: dict[str, Any]
) -> dict[str, Any]:
    """Return psycopg's arguments for one connection. Listeners and password functions may issue short-lived tokens."""
    for listener in source.dialect.dispatch.do_connect:
        if (connection := _call_listener("do_connect", listener, source.dialect, record, args, options)) is not None:
            connection.close()
            raise _unsupported("do_connect listener, which opens the connection itself")
    if callable(options.get("password")):
        options["password"] = options["password"]()
        if inspect.iscoroutine(options["password"]):
            options["password"].close()
            raise _unsupported("async password function")
    return _translate({"dsn": args[0], **options} if args else options)


def _translate(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the connection arguments of any driver to psycopg's."""
    from psycopg.pq import Conninfo  # importing the library must not import a driver

    known = {"conninfo", "prepare_threshold", *(option.keyword.decode() for option in Conninfo.get_defaults())}
    result: dict[str, Any] = {}
    for name, value in options.items():
        match _RENAMED_ARGUMENTS.get(name, name), value:
            case "sslmode", True:  # asyncpg verifies the server with the system's certificates
                result.update(sslmode="verify-full", sslrootcert=ssl.get_default_verify_paths().cafile or "system")
            case "sslmode", False:
                result["sslmode"] = "disable"
            case "server_settings", {**settings}:
                if "application_name" in settings:  # a pooler may reject "options"
                    result["application_name"] = settings.pop("application_name")
                escaped = (re.sub(r"[\s\\]", r"\\\g<0>", f"{key}={setting}") for key, setting in settings.items())
                result["options"] = " ".join(f"-c {setting}" for setting in escaped)
            case "timeout", _ if value:
                result["connect_timeout"] = math.ceil(float(value))
            case "host" | "port", [*items]:
                result[name] = ",".join(map(str, items))
            case keyword, _ if keyword in known and not isinstance(value, ssl.SSLContext):
                result[keyword] = value
            case _ if value and not _CLIENT_ARGUMENT.fullmatch(name):
                raise _unsupported(f"connection argument {name!r} ({type(value).__name__})")
    return result


def _call_listener(name: str, listener: Callable[..., Any], *args: Any) -> Any:
    import psycopg

    try:
        return listener(*args)
    except (DisconnectionError, OperationalError, psycopg.OperationalError):
        raise  # an outage, not an incompatibility
    except Exception as error:
        if name == "connect":
            args[0].close()  # SQLAlchemy 2.0.40 leaves it open
        raise _unsupported(f"{name} listener, which raised {format_error(error)}") from error


def _unsupported(setting: str) -> LifecycleError:
    return LifecycleError(
        f"the worker connects with sync psycopg and cannot use the engine's {setting}: pass an equivalent"
        ' worker_engine=create_engine("postgresql+psycopg://...") to the queue'
    )
