"""Runs the shipped revisions with an alembic environment and a version table of this package.

Under a lock, this module first decides whether the table may be migrated here. Alembic then runs the revisions on the
same connection.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from io import StringIO
from typing import TYPE_CHECKING, Final

from sqlalchemy import (
    BigInteger,
    Connection,
    Engine,
    MetaData,
    NullPool,
    Table,
    create_engine,
    event,
    func,
    literal,
    make_url,
    select,
    text,
)
from sqlalchemy.engine import URL
from sqlalchemy.exc import ArgumentError, DBAPIError

from sqlalchemy_brooq.db.connection import configure_session
from sqlalchemy_brooq.db.errors import LOCK_NOT_AVAILABLE, sqlstate
from sqlalchemy_brooq.db.schema import SchemaState, SchemaStatus, creation_schema, schema_state, translated_schema
from sqlalchemy_brooq.db.sql.catalog import visible_schema
from sqlalchemy_brooq.errors import BrooqError, ConfigError, SchemaMismatch
from sqlalchemy_brooq.migrations.operations import BASE, HEAD, alembic_config, rank, target
from sqlalchemy_brooq.models import REVISION
from sqlalchemy_brooq.util.durations import format_duration

# Converts the *database* argument of the migration functions to an engine.


def database_url(value: str | URL) -> URL:
    """Return *value* as a URL for psycopg, unless it names another driver. ``postgres://`` is accepted, too.

    Raises:
        ConfigError: The URL is invalid or isn't PostgreSQL's. The message doesn't contain the URL, which may contain a
            password.
    """
    try:
        url = make_url(value)
    except (ArgumentError, ValueError):
        raise ConfigError(
            ["the database URL can't be read: write it like postgresql://user:password@host:5432/database"]
        ) from None
    if url.drivername in ("postgres", "postgresql"):
        return url.set(drivername="postgresql+psycopg")
    if url.get_backend_name() != "postgresql":
        raise ConfigError([f"the database URL names {url.drivername!r}: sqlalchemy-brooq works on postgresql alone"])
    return url


def engine_of(database: Engine | URL | str) -> Engine:
    """Return *database* if it is an engine, otherwise an engine for the URL that keeps no connections open.

    Raises:
        ConfigError: It is neither, isn't PostgreSQL, or the driver is asynchronous.
    """
    if isinstance(database, Engine):
        if database.dialect.name != "postgresql":
            raise ConfigError([f"the engine's dialect is {database.dialect.name!r}: it has to be postgresql"])
        return database
    if not isinstance(database, URL | str):
        raise ConfigError([f"migrate takes an Engine or a URL, not {type(database).__name__}: give it engine.url"])
    engine = create_engine(database_url(database), poolclass=NullPool)
    if engine.dialect.is_async:
        raise ConfigError([f"the driver {engine.driver} is asynchronous: use postgresql+psycopg for migrations"])
    if engine.driver == "psycopg":
        event.listen(engine, "connect", configure_session, insert=True)  # before SQLAlchemy reads the version
    return engine


# Waiting of a migration: for another migration of the same database, and for transactions that use the table.
#
# A PostgreSQL advisory lock allows one migration at a time in a database.


LOCK_KEY: Final = int.from_bytes(b"brooqmig", "big")
"""The key of the advisory lock. All session locks of a database share one space of keys."""

_PAUSE: Final = timedelta(milliseconds=100)
#: While a migration waits for the table, everybody else waits behind it, workers and producers.
_LONGEST_SLICE: Final = timedelta(seconds=2)
_HOLDER: Final = text(
    "SELECT pid FROM pg_catalog.pg_locks WHERE locktype = 'advisory' AND granted AND objsubid = 1"
    " AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())"
    " AND (classid::bigint << 32) + objid::bigint = :key"
)
_USERS: Final = text(
    "SELECT DISTINCT pid FROM pg_catalog.pg_locks JOIN pg_catalog.pg_class ON pg_class.oid = relation"
    " WHERE database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())"
    " AND relname = 'job' AND granted AND pid <> pg_backend_pid() ORDER BY pid"
)


class MigrationBlocked(BrooqError, TimeoutError):  # noqa: N818 - names the caller's situation
    """Another migration, or a transaction that uses the table, didn't end in time. Nothing was changed."""


class Patience:
    """The time that a migration may spend waiting, counted from the creation of this object."""

    def __init__(self, total: timedelta) -> None:
        self.total = total
        self._deadline = time.monotonic() + total.total_seconds()

    @property
    def left(self) -> timedelta:
        """The remaining time."""
        return max(timedelta(seconds=self._deadline - time.monotonic()), timedelta(0))

    @property
    def slice(self) -> timedelta:
        """How long one statement may wait for a lock. Never zero, which would mean no limit."""
        return max(min(self.left, _LONGEST_SLICE), timedelta(milliseconds=1))

    def try_again(self, connection: Connection, attempt: Callable[[], None]) -> None:
        """Call *attempt* until it isn't stopped by another transaction's lock. Between the calls, other transactions
        can proceed.

        Raises:
            MigrationBlocked: The time is over.
        """
        while True:
            try:
                return attempt()
            except DBAPIError as error:
                if sqlstate(error) != LOCK_NOT_AVAILABLE:
                    raise
                if not self.left:
                    raise MigrationBlocked(_in_use(connection, self.total)) from error
            time.sleep(_PAUSE.total_seconds())


@contextmanager
def migration_lock(connection: Connection, patience: Patience) -> Iterator[None]:
    """Hold the advisory lock within the ``with`` block. The connection has no open transaction at its beginning and
    end.

    The lock is polled. A session that waits in ``pg_advisory_lock()`` has a snapshot, and a ``CREATE INDEX
    CONCURRENTLY`` of the lock's holder would wait for that snapshot: a deadlock, for which PostgreSQL ends one of the
    two.

    Raises:
        MigrationBlocked: Another session held the lock until the time was over.
    """
    while not _taken(connection):
        if not patience.left:
            raise MigrationBlocked(_blocked(connection, patience.total))
        time.sleep(_PAUSE.total_seconds())
    try:
        yield
    finally:
        _release(connection)


def _taken(connection: Connection) -> bool:
    with connection.begin():
        return bool(connection.scalar(select(func.pg_try_advisory_lock(literal(LOCK_KEY, BigInteger)))))


def _blocked(connection: Connection, timeout: timedelta) -> str:
    with connection.begin():
        pid = connection.scalar(_HOLDER.bindparams(key=LOCK_KEY))
    return (
        f"another migration of this database is under way (server process {pid or 'unknown'}) and didn't end within "
        f"{format_duration(timeout)}; nothing was changed here: wait for it, or end it with "
        f"SELECT pg_terminate_backend({pid or 'pid'})"
    )


def _in_use(connection: Connection, timeout: timedelta) -> str:
    with connection.begin():
        pids = [str(pid) for pid in connection.scalars(_USERS)]
    return (
        f"the table job is in use (server processes: {', '.join(pids) or 'unknown'}), and no moment without was found "
        f"within {format_duration(timeout)}; nothing was changed: try again when these transactions are over, or end "
        f"one with SELECT pg_terminate_backend({pids[0] if pids else 'pid'})"
    )


def _release(connection: Connection) -> None:
    """Release the lock. If that fails, close the session, which releases it too."""
    if connection.closed or connection.invalidated:
        return
    try:
        if connection.in_transaction():
            connection.rollback()
        with connection.begin():
            connection.scalar(select(func.pg_advisory_unlock(literal(LOCK_KEY, BigInteger))))
    except DBAPIError:
        connection.invalidate()


if TYPE_CHECKING:
    from alembic.config import Config

VERSION_TABLE: Final = "brooq_alembic_version"
"""The table in which `migrate` records the revision. Other alembic environments have their own."""

_LOCK_TIMEOUT: Final = timedelta(minutes=1)
#: Alembic's ``op`` and ``context`` are the process's: two migrations in two threads would share them.
_alembic_in_use = threading.Lock()


@dataclass(frozen=True, slots=True)
class MigrationResult:
    """The result of `migrate` or `stamp`."""

    before: str | None
    """The table's revision before the call; ``None`` if there was no table."""
    after: str | None
    """The table's revision now; ``None`` if there is no table."""
    message: str
    """The result in one line, for a user."""
    managed_elsewhere: bool = False
    """Whether nothing was done because other migrations manage the table."""

    @property
    def changed(self) -> bool:
        """Whether the table was changed."""
        return self.before != self.after


@dataclass(frozen=True, slots=True)
class _Found:
    """The state of the database before a migration."""

    state: SchemaState
    recorded: str | None
    """The revision in this package's version table; ``None`` if there is none."""


def migrate(
    database: Engine | URL | str, *, to: str = HEAD, lock_timeout: timedelta = _LOCK_TIMEOUT
) -> MigrationResult:
    """Upgrade or downgrade the table ``job`` to a revision, which is recorded in the table
    ``brooq_alembic_version``.

    If two processes call this at once, one waits for the other. A table that was created by an application's own
    alembic migrations is left unchanged, and the result says so. The table is created in the schema to which the
    engine's ``schema_translate_map`` or ``search_path`` leads; the schema has to exist. The lock needs a session:
    behind a connection pooler in transaction mode, pass the address of the server itself.

    Args:
        database: An ``Engine`` or a URL.
        to: ``"head"`` or a revision. ``"base"`` drops the table with all jobs.
        lock_timeout: A ``timedelta``: how long to wait for another migration of the same database, and for transactions
            that have the table locked. One minute by default.

    Raises:
        SchemaMismatch: The table ``job`` isn't this library's, is newer than this version, or differs from what the
            version table records; or a new table would hide the one that the ``search_path`` finds in another schema.
        MigrationBlocked: Another migration, or a transaction that uses the table, didn't end in time.
        ConfigError: There is no such revision, or *database* is not PostgreSQL.
    """
    end = target(to)
    patience = Patience(lock_timeout)
    with engine_of(database).connect() as connection:
        # An engine in AUTOCOMMIT would leave half a migration behind.
        connection.execution_options(isolation_level="READ COMMITTED")
        with migration_lock(connection, patience):
            return _migrate(connection, end, patience)


def stamp(database: Engine | URL | str, *, to: str = HEAD, lock_timeout: timedelta = _LOCK_TIMEOUT) -> MigrationResult:
    """Record the revision of an existing table ``job``, without changing that table, so that `migrate` manages it
    from now on.

    Args:
        database: As for `migrate`.
        to: The revision to record. ``"head"`` means the one that the table has; any other value has to be equal to it.
            ``"base"`` drops the version table, so that an application's own migrations can manage ``job``.
        lock_timeout: As for `migrate`.

    Raises:
        SchemaMismatch: There is no table ``job`` of this library, or it has another revision than *to*.
        MigrationBlocked: Another migration didn't end in time.
        ConfigError: There is no such revision, or *database* is not PostgreSQL.
    """
    target(to)
    patience = Patience(lock_timeout)
    with engine_of(database).connect() as connection:
        connection.execution_options(isolation_level="READ COMMITTED")
        with migration_lock(connection, patience):
            return _stamp(connection, to)


def migration_sql(to: str = HEAD) -> str:
    """Return the SQL that migrates an empty database to *to*; for ``"base"``, the SQL that removes the newest
    revision.

    The SQL also records the revision in ``brooq_alembic_version``, so `migrate` can continue from there.

    Args:
        to: ``"head"``, a revision, or ``"base"``.

    Raises:
        ConfigError: There is no such revision.
    """
    from alembic import command

    end = target(to)
    config = alembic_config()
    config.output_buffer = buffer = StringIO()
    with _alembic_in_use:
        if end == BASE:
            command.downgrade(config, f"{REVISION}:{BASE}", sql=True)
            # Some versions of alembic do that themselves, others leave the table empty.
            buffer.write(f"DROP TABLE IF EXISTS {VERSION_TABLE};\n")
        else:
            command.upgrade(config, end, sql=True)
    return buffer.getvalue()


def _migrate(connection: Connection, end: str, patience: Patience) -> MigrationResult:
    found = _look(connection)
    _refuse(found)
    state, before = found.state, found.state.revision
    if before is not None and found.recorded is None:
        return MigrationResult(before, before, _left_alone(state), managed_elsewhere=True)
    if end == (before or BASE):
        return MigrationResult(before, before, f"nothing to do: {state.found}")
    if before is None:
        _refuse_to_hide(connection, state)
    patience.try_again(connection, lambda: _run(connection, state, end, patience))
    after = None if end == BASE else end
    return MigrationResult(before, after, f"migrated the schema {state.schema!r} from {before or BASE} to {end}")


def _stamp(connection: Connection, to: str) -> MigrationResult:
    from alembic import command

    state = _look(connection).state
    before = state.revision
    if to == BASE:
        _drop_version_table(connection, state)
        text = f"{VERSION_TABLE} is gone from the schema {state.schema!r}, and job is left as it is"
        return MigrationResult(before, before, f"{text}: another chain of revisions manages it from now on")
    if before is None or state.verdict is SchemaStatus.NEWER:
        raise SchemaMismatch(f"{state.found}: there is nothing to record")
    if to not in (HEAD, before):
        raise SchemaMismatch(f"{state.found}, and not of {to}: leave out --to, to record what it is")
    with _alembic_in_use:
        command.stamp(_configured(connection, state), before, purge=True)
    return MigrationResult(
        before,
        before,
        f"recorded {before} in {VERSION_TABLE}: `brooq-worker migrate` manages the table job in the schema "
        f"{state.schema!r} from now on, so let no other chain of revisions do so",
    )


def _look(connection: Connection) -> _Found:
    from alembic.migration import MigrationContext

    with connection.begin():
        schema = creation_schema(connection)
        options = {"version_table": VERSION_TABLE, "version_table_schema": schema}
        recorded = MigrationContext.configure(connection, opts=options).get_current_revision()
        return _Found(schema_state(connection, schema), recorded)


def _refuse(found: _Found) -> None:
    """Raise `SchemaMismatch` if a migration could do harm."""
    state = found.state
    if found.recorded not in (None, state.revision):
        raise SchemaMismatch(
            f"{VERSION_TABLE} says {found.recorded}, but {state.found}: something else changed it; "
            f"restore what is recorded, or drop {VERSION_TABLE} and migrate again"
        )
    if state.verdict in (SchemaStatus.FOREIGN, SchemaStatus.NEWER):
        raise SchemaMismatch(str(state.problem))


def _refuse_to_hide(connection: Connection, state: SchemaState) -> None:
    """Raise `SchemaMismatch` if a new table would hide the one that the ``search_path`` finds now, with its waiting
    jobs.
    """
    with connection.begin():
        if translated_schema(connection) is not None:
            return  # somebody named the schema
        other = connection.scalar(visible_schema())
        if other is not None and schema_state(connection, other).revision is not None:
            raise SchemaMismatch(
                f"the search_path leads to the table job in the schema {other!r}, and a new one in {state.schema!r} "
                f"would hide it and its jobs: use `--schema {other}` to migrate that table, "
                f"or `--schema {state.schema}` to create a second one"
            )


def _left_alone(state: SchemaState) -> str:
    return (
        f"nothing was changed: {state.found}, and another chain of revisions manages it "
        f"({VERSION_TABLE} records nothing); migrate it there, with `alembic upgrade head`"
    )


def _run(connection: Connection, state: SchemaState, end: str, patience: Patience) -> None:
    from alembic import command

    config = _configured(connection, state)
    config.attributes["lock_timeout"] = patience.slice
    with _alembic_in_use:
        if rank(end) > rank(state.revision):
            command.upgrade(config, end)
        else:
            command.downgrade(config, end)
    if end == BASE:
        _drop_version_table(connection, state)


def _configured(connection: Connection, state: SchemaState) -> Config:
    config = alembic_config()
    config.attributes["connection"] = connection
    config.attributes["schema"] = state.schema
    return config


def _drop_version_table(connection: Connection, state: SchemaState) -> None:
    with connection.begin():
        Table(VERSION_TABLE, MetaData(), schema=state.schema).drop(connection, checkfirst=True)
