"""The private names of SQLAlchemy, alembic and Python that we use for lack of a public API.

No other module uses such names. Tests check that they exist in the installed versions.
"""

from __future__ import annotations

import atexit
import inspect
import json
import sys
import traceback
from _json import encode_basestring, make_encoder
from _queue import SimpleQueue
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from sqlalchemy import Connection, Dialect, Engine, Executable, MetaData, Pool, Table
from sqlalchemy.orm import InstanceState, Session
from sqlalchemy.util import concurrency

INSTANCE_STATE: Final = "_sa_instance_state"
"""The key in an object's ``__dict__`` under which SQLAlchemy keeps its own state."""

DRIVER_CONNECTION: Final = "_connection"
"""The attribute of an async dialect's DBAPI adapter that holds the driver's connection."""

OBJECT_FILTERS: Final = "_object_filters"
"""The attribute of alembic's `AutogenContext` with the filters that exclude objects from a comparison."""

in_greenlet: Final = concurrency.in_greenlet
"""Returns whether the caller runs inside ``run_sync``, where ``await_only`` works."""

NativeQueue = SimpleQueue
"""The original ``queue.SimpleQueue``. Even with ``thread=False``, gevent replaces it with one that hangs in threads."""

_reject_type: Final = json.JSONEncoder().default


def dump_json(value: Any) -> str:
    """Return compact JSON, without ASCII escapes or NaN. For small values, ``json.dumps()`` takes twice as long."""
    return "".join(make_encoder({}, _reject_type, encode_basestring, None, ":", ",", False, False, False)(value, 0))


def is_flushing(session: Session) -> bool:
    """Return whether *session* is flushing, in which case it cannot start another flush."""
    return session._flushing  # noqa: SLF001


def add_quietly(session: Session, instance: object) -> None:
    """Add *instance* to *session*, without SQLAlchemy's warning about objects that are added while a flush executes."""
    session.add(instance, _warn=False)


def execute_with_listener(
    session: Session, statement: Executable, listener: Callable[..., Any], **options: Any
) -> None:
    """Execute *statement* with one more ``do_orm_execute`` listener, which runs last.

    ``event.listen`` cannot be used while the session is calling these listeners.
    """
    session.execute(statement, _add_event=listener, **options)


def fire_after_begin(session: Session, connection: Connection) -> None:
    """Call the ``after_begin`` listeners of *session* for a transaction that was begun on *connection* directly."""
    session.dispatch.after_begin(session, session.get_transaction(), connection)


def register_persistent(session: Session, state: InstanceState[Any], primary_key: Any) -> None:
    """Make a pending object persistent: a faster ``expunge()``, ``make_transient_to_detached()`` and ``add()``."""
    values = state.dict
    del session._new[state]  # noqa: SLF001
    state.key = state.mapper.identity_key_from_primary_key((primary_key,), state.identity_token)
    state._commit_all(values)  # noqa: SLF001
    state.expired_attributes.update(state.mapper.column_attrs.keys() - values.keys())
    session.identity_map.add(state)
    session.dispatch.detached_to_persistent(session, state)


def add_table(metadata: MetaData, table: Table) -> None:
    """Register *table* under its current schema and name, after ``metadata.remove(table)``."""
    metadata._add_table(table.name, table.schema, table)  # noqa: SLF001


def json_serializer(dialect: Dialect) -> Callable[[Any], str] | None:
    """Return the ``json_serializer`` of the engine with this *dialect*; ``None`` if it has none."""
    return getattr(dialect, "_json_serializer", None)


def json_deserializer(dialect: Dialect) -> Callable[[Any], Any] | None:
    """Return the ``json_deserializer`` of the engine with this *dialect*; ``None`` if it has none."""
    return getattr(dialect, "_json_deserializer", None)


def connect_arguments(pool: Pool) -> tuple[Sequence[Any], Mapping[str, Any]] | None:
    """Return the driver's arguments from the URL and ``connect_args``; ``None`` if *pool* has a custom creator."""
    creator = pool._creator  # noqa: SLF001
    if not inspect.isfunction(creator) or creator.__module__ != "sqlalchemy.engine.create":
        return None
    variables = inspect.getclosurevars(creator).nonlocals
    return variables["cargs" if "cargs" in variables else "cargs_tup"], variables["cparams"]


def event_listeners(engine: Engine) -> list[tuple[str, Callable[..., Any]]]:
    """Return the event name and function of each listener of *engine* and its pool."""
    # The dispatcher of an engine made by execution_options() cannot list its events, so ask the class.
    targets: list[tuple[Any, Any]] = [(engine, Engine), (engine.pool, Pool)]
    return [
        (name, listener)
        for target, cls in targets
        for name in cls.dispatch._event_names  # noqa: SLF001
        for listener in getattr(target.dispatch, name)
    ]


def invalidate_pool(connection: Connection) -> None:
    """Invalidate *connection* and all others that its pool has opened so far, as SQLAlchemy does on a disconnect."""
    pooled = connection.connection
    connection.invalidate()
    connection.engine.pool._invalidate(pooled)  # noqa: SLF001


def socket_of(driver_connection: Any) -> Any:
    """Return the object that has the ``fileno()`` of a psycopg, psycopg2 or asyncpg connection."""
    transport = getattr(driver_connection, "_transport", None)
    return driver_connection if transport is None else transport.get_extra_info("socket")


def format_stack(thread_id: int) -> str:
    """Return the current stack of a thread like that of a traceback; empty if it has exited."""
    frame = sys._current_frames().get(thread_id)  # noqa: SLF001
    return "" if frame is None else "".join(traceback.format_stack(frame))


def run_exit_functions() -> None:
    """Call the functions registered with `atexit`, as the interpreter does on exit."""
    atexit._run_exitfuncs()  # noqa: SLF001
