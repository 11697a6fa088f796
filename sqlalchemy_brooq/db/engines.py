"""The engines of a queue, and the sessions that they are used with.

The engine that the consumer has given is never closed; one that was made here is. Nothing connects before it is used.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import URL, Engine, StaticPool, create_engine, event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from sqlalchemy_brooq.db.connection import READ_COMMITTED, commit_after_connect
from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.errors import LifecycleError
from sqlalchemy_brooq.models import BIND_ARGUMENTS
from sqlalchemy_brooq.payload import Serializer
from sqlalchemy_brooq.util.compat import json_deserializer, json_serializer

# Makes a psycopg engine for the worker if the consumer's engine is async or has another driver.


DRIVER: Final = "psycopg"
CARRIED: Final = ("schema_translate_map",)
"""The execution options that the new engine gets as well."""


def needs_psycopg_engine(engine: Engine) -> bool:
    """Return whether *engine* has another driver than psycopg."""
    return engine.dialect.driver != DRIVER


def create_psycopg_engine(engine: Engine | AsyncEngine, *, plain: bool = False) -> Engine:
    """Return a new psycopg engine for the database of *engine*, made from its URL.

    It has the same JSON functions, but not the ``connect_args``, event listeners and pool settings of *engine*.

    Args:
        engine: The consumer's engine.
        plain: Don't use prepared statements, since a pooler in transaction mode may be in between.
    """
    source = engine.sync_engine if isinstance(engine, AsyncEngine) else engine
    options: dict[str, Any] = {
        "json_serializer": json_serializer(source.dialect),
        "json_deserializer": json_deserializer(source.dialect),
    }
    if plain:
        options["connect_args"] = {"prepare_threshold": None}
    derived = create_engine(_for_psycopg(source.url), **options)
    carried = {name: value for name, value in source.get_execution_options().items() if name in CARRIED}
    return derived.execution_options(**carried) if carried else derived


def _for_psycopg(url: URL) -> URL:
    """Return *url* for psycopg, without the options that only another driver knows."""
    from psycopg.pq import Conninfo  # not at the top: importing the library imports no driver

    known = {option.keyword.decode() for option in Conninfo.get_defaults()}
    # asyncpg's name for the same.
    query = {"sslmode" if name == "ssl" else name: value for name, value in url.query.items()}
    query = {name: value for name, value in query.items() if name in known}
    return url.set(drivername=f"postgresql+{DRIVER}", query=query)


@dataclass(frozen=True, slots=True)
class Sources:
    """Where a worker gets its connections and sessions from."""

    engine: Engine
    """An engine with psycopg, for the worker's own connections."""
    sessions: Callable[[], Session]
    """Makes the sessions of plain handlers."""
    async_sessions: Callable[[], AsyncSession] | None
    """Makes the sessions of async handlers; ``None`` if the consumer's engine is a plain one."""

    @property
    def serializer(self) -> Serializer | None:
        """The engine's ``json_serializer``; ``None`` means the standard library's."""
        return json_serializer(self.engine.dialect)

    @property
    def deserializer(self) -> Callable[[str], Any] | None:
        """The engine's ``json_deserializer``; ``None`` means the standard library's."""
        return json_deserializer(self.engine.dialect)


class Database:
    """The engines and the session factory of a queue.

    Args:
        engine: The consumer's engine.
        session_factory: The consumer's sessionmaker, sync or async like *engine*; ``None`` means plain sessions.
        worker_engine: The engine that the consumer has given for the worker's own connections, if any.

    Raises:
        TypeError: *engine* is not an engine, or not on PostgreSQL.
    """

    def __init__(
        self,
        engine: Engine | AsyncEngine,
        session_factory: Callable[[], Any] | None = None,
        worker_engine: Engine | None = None,
    ) -> None:
        _check_engine(engine)
        self.engine = engine
        self._session_factory = session_factory
        self._worker_engine = worker_engine
        self._derived: Engine | None = None

    # -- for the methods of the queue

    def plain(self, name: str, other: str) -> Engine:
        """Return the consumer's engine for a method that needs an ``Engine``.

        Args:
            name: The name of the method, for the error.
            other: The name of its async variant.

        Raises:
            LifecycleError: The queue has an ``AsyncEngine``.
        """
        if isinstance(self.engine, AsyncEngine):
            raise LifecycleError(f"queue.{name}() needs an Engine; this queue has an AsyncEngine: await {other}()")
        return self.engine

    def require_async(self, name: str, other: str) -> AsyncEngine:
        """`plain` for a method that needs an ``AsyncEngine``."""
        if not isinstance(self.engine, AsyncEngine):
            raise LifecycleError(f"queue.{name}() needs an AsyncEngine; this queue has an Engine: use {other}()")
        return self.engine

    @contextlib.contextmanager
    def begin(self) -> Iterator[Session]:
        """Yield a session in a transaction, which commits at the end."""
        with self.sessions(self.plain("begin", "abegin"))() as session:
            _in_a_transaction(session)
            try:
                yield session
                session.commit()
            except BaseException:
                session.rollback()
                raise

    @contextlib.asynccontextmanager
    async def abegin(self) -> AsyncIterator[AsyncSession]:
        """`begin` for an async engine."""
        async with self._async_sessions(self.require_async("abegin", "begin"))() as session:
            await session.run_sync(_in_a_transaction)
            try:
                yield session
                await session.commit()
            except BaseException:
                await session.rollback()
                raise

    # -- for the worker

    def sources(self, source: Engine) -> Sources:
        """Return the connections and sessions for a worker. *source* is the engine for its own connections."""
        return Sources(source, self.sessions(source), self.async_sessions())

    def sessions(self, plain: Engine) -> Callable[[], Session]:
        """Return what makes the sessions of plain handlers. If the consumer's engine is async, they use the engine
        *plain*.
        """
        if isinstance(self.engine, AsyncEngine):
            return sessionmaker(plain)
        return self._session_factory or sessionmaker(self.engine)

    def async_sessions(self) -> Callable[[], AsyncSession] | None:
        """Return what makes the sessions of ``async def`` handlers; ``None`` if the consumer's engine is a plain
        one.
        """
        return self._async_sessions(self.engine) if isinstance(self.engine, AsyncEngine) else None

    def worker_engine(self, *, plain: bool = False) -> Engine:
        """Return the psycopg engine for the worker's own connections, and make it if the consumer's engine can't be
        used.

        Args:
            plain: As for `origin.derived_engine`.
        """
        for given in (self.engine, self._worker_engine):
            engine = given.sync_engine if isinstance(given, AsyncEngine) else given
            if engine is not None and not event.contains(engine, "connect", commit_after_connect):
                event.listen(engine, "connect", commit_after_connect)
        if self._worker_engine is not None:
            return self._worker_engine
        if isinstance(self.engine, Engine) and not needs_psycopg_engine(self.engine):
            return self.engine
        if self._derived is None:
            self._derived = create_psycopg_engine(self.engine, plain=plain)
        return self._derived

    def check_pool(self) -> None:
        """Raise `LifecycleError` if the engine's pool gives the same connection to all threads.

        One handler would then commit what another one has written.
        """
        pool = (self.engine.sync_engine if isinstance(self.engine, AsyncEngine) else self.engine).pool
        if isinstance(pool, StaticPool):
            raise LifecycleError(
                f"the engine's {type(pool).__name__} gives all threads the same connection, so that one handler would"
                " commit what another one wrote: build the engine with another poolclass, such as QueuePool"
            )

    @contextlib.contextmanager
    def connecting(self) -> Iterator[None]:
        """Explain errors in the block if they come from an engine that was made here: its URL may not be enough to
        connect.
        """
        try:
            yield
        except SQLAlchemyError as error:
            if self._derived is None:
                raise
            raise LifecycleError(
                f"the worker's engine, made from {self._derived.url!r}, can't connect ({format_error(error)}): see that"
                " the server can be reached; if your own engine needs more than its URL, such as connect_args, give the"
                " queue worker_engine=create_engine(...)"
            ) from error

    # -- its end

    def detach_after_fork(self) -> None:
        """Let the engines make new connections in a forked child process. Those of the parent are not closed."""
        for engine in (self.engine, self._worker_engine, self._derived):
            if engine is not None:
                (engine.sync_engine if isinstance(engine, AsyncEngine) else engine).dispose(close=False)

    def close(self) -> None:
        """Close the engine that was made here, if any."""
        if self._derived is not None:
            self._derived.dispose()

    def _async_sessions(self, engine: AsyncEngine) -> Callable[[], AsyncSession]:
        return self._session_factory or async_sessionmaker(engine)


def _check_engine(engine: object) -> None:
    if not isinstance(engine, Engine | AsyncEngine):
        raise TypeError(f"Queue takes an Engine or an AsyncEngine, not {type(engine).__name__}")
    if engine.dialect.name != "postgresql":
        raise TypeError(f"Queue needs PostgreSQL; this engine's dialect is {engine.dialect.name}")


def begin_read_committed(session: Session) -> None:
    """Begin a transaction with the isolation level READ COMMITTED, whatever the engine's default is."""
    session.connection(bind_arguments=BIND_ARGUMENTS, execution_options={"isolation_level": READ_COMMITTED})


def _in_a_transaction(session: Session) -> None:
    """Begin a transaction, even if the engine is in autocommit mode."""
    _begin(session)
    connection = session.connection(bind_arguments=BIND_ARGUMENTS)
    if getattr(connection.connection.dbapi_connection, "autocommit", False):
        session.rollback()
        _begin(session)
        begin_read_committed(session)


def _begin(session: Session) -> None:
    if not session.in_transaction():
        session.begin()  # a sessionmaker may have autobegin=False
