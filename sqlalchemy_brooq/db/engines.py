"""The engines and sessions of a queue.

The application's engine is never disposed; one that is created here is. Nothing connects until it is used.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final

from sqlalchemy import URL, Engine, StaticPool, create_engine, event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from sqlalchemy_brooq.db.connection import READ_COMMITTED, commit_after_connect
from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.errors import LifecycleError
from sqlalchemy_brooq.models import BIND_ARGUMENTS
from sqlalchemy_brooq.util.compat import json_deserializer, json_serializer

DRIVER: Final = "psycopg"


class Database:
    """The engines and the session factory of a queue.

    Args:
        engine: The application's engine.
        session_factory: The application's sessionmaker, sync or async to match *engine*.
        worker_engine: An engine for the worker's own connections.

    Raises:
        TypeError: *engine* is not a PostgreSQL engine.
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

    def require_sync(self, name: str, alternative: str) -> Engine:
        """Return the ``Engine`` for the queue method *name*, or raise `LifecycleError` suggesting *alternative*."""
        if isinstance(self.engine, AsyncEngine):
            raise LifecycleError(
                f"queue.{name}() needs an Engine; this queue has an AsyncEngine: await {alternative}()"
            )
        return self.engine

    def require_async(self, name: str, alternative: str) -> AsyncEngine:
        """Like `require_sync`, for a method that needs an ``AsyncEngine``."""
        if not isinstance(self.engine, AsyncEngine):
            raise LifecycleError(f"queue.{name}() needs an AsyncEngine; this queue has an Engine: use {alternative}()")
        return self.engine

    @contextlib.contextmanager
    def begin(self) -> Iterator[Session]:
        """Yield a session in a transaction, which commits at the end."""
        with self.sessions(self.require_sync("begin", "abegin"))() as session:
            _ensure_transaction(session)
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
            await session.run_sync(_ensure_transaction)
            try:
                yield session
                await session.commit()
            except BaseException:
                await session.rollback()
                raise

    def sessions(self, sync_engine: Engine) -> Callable[[], Session]:
        """Return the session factory for sync handlers. It uses *sync_engine* if the application's engine is async."""
        if isinstance(self.engine, AsyncEngine):
            return sessionmaker(sync_engine)
        return self._session_factory or sessionmaker(self.engine)

    def async_sessions(self) -> Callable[[], AsyncSession] | None:
        """Return the session factory for async handlers, or ``None`` if the application's engine is sync."""
        return self._async_sessions(self.engine) if isinstance(self.engine, AsyncEngine) else None

    def worker_engine(self, *, pooler_mode: bool = False) -> Engine:
        """Return the psycopg engine for the worker's own connections, creating one if necessary."""
        for engine in map(_sync_engine, filter(None, (self.engine, self._worker_engine))):
            if not event.contains(engine, "connect", commit_after_connect):
                event.listen(engine, "connect", commit_after_connect)
        if self._worker_engine is not None:
            return self._worker_engine
        if isinstance(self.engine, Engine) and not needs_psycopg_engine(self.engine):
            return self.engine
        if self._derived is None:
            self._derived = create_psycopg_engine(self.engine, pooler_mode=pooler_mode)
        return self._derived

    def check_pool(self) -> None:
        """Raise `LifecycleError` if the engine's pool shares one connection between all threads."""
        pool = _sync_engine(self.engine).pool
        if isinstance(pool, StaticPool):
            raise LifecycleError(
                f"the engine's {type(pool).__name__} gives all threads the same connection, so handlers would commit"
                " each other's work: use another poolclass, such as QueuePool"
            )

    @contextlib.contextmanager
    def explain_connect_errors(self) -> Iterator[None]:
        """Add a hint to errors in the block if the worker's engine was created from a URL, which may not be enough."""
        try:
            yield
        except SQLAlchemyError as error:
            if self._derived is None:
                raise
            raise LifecycleError(
                f"the worker cannot connect to {self._derived.url!r} ({format_error(error)}): check that the server is"
                " reachable; if your engine needs more than its URL, such as connect_args, pass"
                " worker_engine=create_engine(...) to the queue"
            ) from error

    def detach_after_fork(self) -> None:
        """Make the engines open new connections in a forked child, without closing the parent's."""
        for engine in (self.engine, self._worker_engine, self._derived):
            if engine is not None:
                _sync_engine(engine).dispose(close=False)

    def close(self) -> None:
        """Dispose of the engine that was created here, if any."""
        if self._derived is not None:
            self._derived.dispose()

    def _async_sessions(self, engine: AsyncEngine) -> Callable[[], AsyncSession]:
        return self._session_factory or async_sessionmaker(engine)


def needs_psycopg_engine(engine: Engine) -> bool:
    """Return whether *engine* uses a driver other than psycopg."""
    return engine.dialect.driver != DRIVER


def create_psycopg_engine(engine: Engine | AsyncEngine, *, pooler_mode: bool = False) -> Engine:
    """Create a sync psycopg engine from the URL of *engine*. With *pooler_mode*, it does not prepare statements.

    It inherits the JSON functions and ``schema_translate_map``, but not ``connect_args``, listeners or pool settings.
    """
    source = _sync_engine(engine)
    options: dict[str, Any] = {
        "json_serializer": json_serializer(source.dialect),
        "json_deserializer": json_deserializer(source.dialect),
    }
    if pooler_mode:
        options["connect_args"] = {"prepare_threshold": None}
    derived = create_engine(_psycopg_url(source.url), **options)
    translation = source.get_execution_options().get("schema_translate_map")
    return derived.execution_options(schema_translate_map=translation) if translation else derived


def begin_read_committed(session: Session) -> None:
    """Begin a transaction with the isolation level READ COMMITTED, whatever the engine's default is."""
    session.connection(bind_arguments=BIND_ARGUMENTS, execution_options={"isolation_level": READ_COMMITTED})


def _sync_engine(engine: Engine | AsyncEngine) -> Engine:
    return engine.sync_engine if isinstance(engine, AsyncEngine) else engine


def _psycopg_url(url: URL) -> URL:
    """Return *url* for psycopg, without the options that only another driver knows."""
    from psycopg.pq import Conninfo  # importing the library must not import a driver

    known = {option.keyword.decode() for option in Conninfo.get_defaults()}
    # asyncpg calls sslmode "ssl".
    query = {"sslmode" if name == "ssl" else name: value for name, value in url.query.items()}
    query = {name: value for name, value in query.items() if name in known}
    return url.set(drivername=f"postgresql+{DRIVER}", query=query)


def _check_engine(engine: object) -> None:
    if not isinstance(engine, Engine | AsyncEngine):
        raise TypeError(f"Queue takes an Engine or an AsyncEngine, not {type(engine).__name__}")
    if engine.dialect.name != "postgresql":
        raise TypeError(f"Queue needs PostgreSQL; this engine's dialect is {engine.dialect.name}")


def _ensure_transaction(session: Session) -> None:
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
