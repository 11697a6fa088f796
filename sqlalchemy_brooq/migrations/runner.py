"""Run the revisions with this package's own alembic environment and version table.

An advisory lock allows one migration per database at a time. While it is held, the table is checked, and alembic runs
the revisions on the same connection.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from io import StringIO
from typing import Final

import sqlalchemy as sa
from sqlalchemy import URL, Connection, Engine
from sqlalchemy.dialects import postgresql
from sqlalchemy.exc import ArgumentError, DBAPIError
from sqlalchemy.schema import DropTable

from sqlalchemy_brooq.config import server_timeout
from sqlalchemy_brooq.db.errors import INSUFFICIENT_PRIVILEGE, LOCK_NOT_AVAILABLE, sqlstate, standard_errors
from sqlalchemy_brooq.db.schema import (
    REVISIONS,
    SchemaState,
    SchemaStatus,
    creation_schema,
    schema_state,
    translated_schema,
)
from sqlalchemy_brooq.db.settings import adapt_to_pooler, configure_session, is_direct
from sqlalchemy_brooq.db.sql import catalog as catalog_sql
from sqlalchemy_brooq.db.sql.common import set_lock_timeout
from sqlalchemy_brooq.db.transactions import READ_COMMITTED
from sqlalchemy_brooq.errors import BrooqError, ConfigError, SchemaMismatch
from sqlalchemy_brooq.migrations.operations import BASE, HEAD, alembic_config, revision_index
from sqlalchemy_brooq.models import JOB, VERSION_MARK
from sqlalchemy_brooq.util.durations import DurationLike, format_duration, parse_bounded_duration

VERSION_TABLE: Final = "brooq_alembic_version"
"""The table in which `migrate` records the revision. Other alembic environments have their own."""
LOCK_KEY: Final = int.from_bytes(b"brooqmig", "big")
"""The key of the advisory lock that allows one migration per database at a time."""

_LOCK_TIMEOUT: Final = timedelta(minutes=1)
_RETRY_SECONDS: Final = 0.1
_MAX_TABLE_WAIT_SECONDS: Final = 2.0
"""The longest single wait for the table lock. Workers and producers queue up behind a waiting migration."""


# Alembic's `op` and `context` are global, so only one thread can migrate at a time.
_alembic_lock = threading.Lock()


class MigrationBlocked(BrooqError, TimeoutError):  # noqa: N818
    """Another migration, or a transaction that uses the table, did not finish in time. The call can be repeated."""


@dataclass(frozen=True, slots=True)
class MigrationResult:
    """The result of `migrate` or `stamp`."""

    before: str | None
    """The table's revision before the call; ``None`` if there was no table."""
    after: str | None
    """The table's revision now; ``None`` if there is no table."""
    message: str
    """A one-line summary for the user."""
    managed_elsewhere: bool = False
    """Whether nothing was done because other migrations manage the table."""

    @property
    def changed(self) -> bool:
        """Whether the table was changed."""
        return self.before != self.after


def migrate(
    database: Engine | URL | str, *, to: str = HEAD, lock_timeout: DurationLike = _LOCK_TIMEOUT
) -> MigrationResult:
    """Upgrade or downgrade the ``job`` table, and record its revision in ``brooq_alembic_version``.

    Concurrent calls wait for each other. A table that the application's own alembic migrations created is left
    unchanged, and the result says so. The same goes for a newer table that is compatible with this version. The table
    is created in the schema that ``set_schema``, the engine's ``schema_translate_map`` or its ``search_path`` selects,
    which must exist. Behind a pooler, the upgrade of an existing table needs two connections.

    Args:
        database: An ``Engine`` or a URL.
        to: ``"head"`` or a revision. ``"base"`` drops the table with all jobs.
        lock_timeout: How long to wait for another migration of the same database, and for transactions that hold locks
            on the table: a ``timedelta``, or a string such as ``"30s"``. One minute by default.

    Raises:
        SchemaMismatch: The ``job`` table does not belong to this library, is newer than this version, or differs from
            the version table; or a new table would hide one in another schema of the ``search_path``.
        MigrationBlocked: Another migration, or a transaction that uses the table, did not finish in time.
        ConfigError: There is no such revision, or *database* is not PostgreSQL.
    """
    target = _resolve_revision(to)
    lock_timeout = parse_bounded_duration(lock_timeout)
    deadline = time.monotonic() + lock_timeout.total_seconds()
    with _connect_and_lock(database, lock_timeout) as connection:
        state = _read_state(connection)
        before = state.revision
        try:
            recorded = _read_recorded_revision(connection, state)
        except Exception as error:
            # A worker's role needs no access to the version table, and may run this before each start.
            is_current = target == before or (state.compatible and to == HEAD)
            if sqlstate(error) != INSUFFICIENT_PRIVILEGE or not is_current:
                raise
            return MigrationResult(before, before, f"nothing to do: {state.found}")
        if state.compatible and to == HEAD:
            return MigrationResult(before, before, f"nothing to do: {state.found}", managed_elsewhere=recorded is None)
        _check_state(state, recorded)
        if before is not None and recorded is None:
            message = f"nothing was changed: {state.found} and is managed by other migrations"
            return MigrationResult(before, before, f"{message}; run `alembic upgrade head`", managed_elsewhere=True)
        if target == (before or BASE):
            return MigrationResult(before, before, f"nothing to do: {state.found}")
        if before is None:
            _check_no_table_is_hidden(connection, state)
        while blocked := _try_migrate(connection, state, target, deadline):
            if time.monotonic() >= deadline:
                if "CONCURRENTLY" in str(blocked):  # it also waits for transactions that do not use the table
                    reason = "an index build is waiting for older transactions"
                    raise _blocked_error(connection, reason, catalog_sql.old_sessions(lock_timeout), lock_timeout)
                raise _blocked_error(connection, "table job is in use", catalog_sql.table_lock_holders(), lock_timeout)
            time.sleep(_RETRY_SECONDS)
    after = None if target == BASE else target
    return MigrationResult(before, after, f"migrated the schema {state.schema!r} from {before or BASE} to {target}")


def stamp(
    database: Engine | URL | str, *, to: str = HEAD, lock_timeout: DurationLike = _LOCK_TIMEOUT
) -> MigrationResult:
    """Record the revision of an existing ``job`` table without changing it, so that `migrate` manages it from now on.

    Args:
        database: As for `migrate`.
        to: The revision to record, which must be the one that the table has; ``"head"`` accepts any. ``"base"`` drops
            the version table, so that the application's own migrations can manage ``job``.
        lock_timeout: As for `migrate`.

    Raises:
        SchemaMismatch: This library's ``job`` table does not exist, or its revision is not *to*.
        MigrationBlocked: Another migration did not finish in time.
        ConfigError: There is no such revision, or *database* is not PostgreSQL.
    """
    from alembic import command

    _resolve_revision(to)
    with _connect_and_lock(database, parse_bounded_duration(lock_timeout)) as connection:
        state = _read_state(connection)
        revision, table = state.revision, f"table job in the schema {state.schema!r}"
        if to == BASE:
            _drop_version_table(connection, state)
            return MigrationResult(revision, revision, f"dropped {VERSION_TABLE}: other migrations can manage {table}")
        if revision is None or state.status is SchemaStatus.NEWER:
            raise SchemaMismatch(f"{state.found}: there is nothing to record")
        if to not in (HEAD, revision):
            raise SchemaMismatch(f"{state.found}, not {to}; omit --to to record its actual revision")
        with _alembic_lock:
            command.stamp(alembic_config(connection=connection, schema=state.schema), revision, purge=True)
    message = f"recorded {revision} in {VERSION_TABLE}: from now on, use only `brooq-worker migrate` for {table}"
    return MigrationResult(revision, revision, message)


def migration_sql(to: str = HEAD, since: str | None = None) -> str:
    """Return the SQL that upgrades or downgrades a database to *to*.

    The SQL also records the revision in ``brooq_alembic_version``, so `migrate` can continue from there.

    Args:
        to: ``"head"``, a revision, or ``"base"``, which drops the tables.
        since: The database's current revision. By default it is empty, or at the newest revision if *to* is ``"base"``.

    Raises:
        ConfigError: There is no such revision.
    """
    from alembic import command

    config = alembic_config(schema=JOB.schema)
    config.output_buffer = buffer = StringIO()
    start, target = _resolve_revision(since or (HEAD if to == BASE else BASE)), _resolve_revision(to)
    run = command.downgrade if revision_index(target) < revision_index(start) else command.upgrade
    with _alembic_lock:
        run(config, f"{start}:{target}", sql=True)
    if to == BASE:
        # Some versions of alembic drop it themselves; others leave it empty.
        drop = DropTable(sa.Table(VERSION_TABLE, sa.MetaData(), schema=JOB.schema), if_exists=True)
        dialect = postgresql.dialect(paramstyle="named")  # type: ignore[no-untyped-call]
        buffer.write(f"{drop.compile(dialect=dialect)};\n".lstrip())
    return buffer.getvalue()


def database_url(value: str | URL) -> URL:
    """Return *value* as a URL for psycopg, unless it names another driver. ``postgres://`` is accepted too.

    Raises:
        ConfigError: The URL is invalid or is not for PostgreSQL. The message omits the URL, which may hold a password.
    """
    try:
        url = sa.make_url(value)
    except (ArgumentError, ValueError):
        raise ConfigError(["invalid database URL: expected postgresql://user:password@host:5432/database"]) from None
    if url.drivername in ("postgres", "postgresql"):
        return url.set(drivername="postgresql+psycopg")
    if url.get_backend_name() != "postgresql":
        raise ConfigError([f"the database URL names {url.drivername!r}, but sqlalchemy-brooq requires postgresql"])
    return url


def _resolve_revision(to: str) -> str:
    if to not in (HEAD, BASE, *REVISIONS):
        raise ConfigError([f"unknown revision {to!r}: expected {HEAD}, {', '.join(REVISIONS)} or {BASE}"])
    return REVISIONS[-1] if to == HEAD else to


def _get_engine(database: Engine | URL | str) -> Engine:
    if isinstance(database, Engine):
        if database.dialect.name != "postgresql":
            raise ConfigError([f"the engine's dialect must be postgresql, got {database.dialect.name!r}"])
        return database
    if not isinstance(database, URL | str):
        raise ConfigError([f"database must be an Engine or a URL, got {type(database).__name__}; pass engine.url"])
    engine = sa.create_engine(database_url(database), poolclass=sa.NullPool)
    if engine.dialect.is_async:
        raise ConfigError([f"the driver {engine.driver} is asynchronous: use postgresql+psycopg for migrations"])
    if engine.driver == "psycopg":
        sa.event.listen(engine, "connect", configure_session, insert=True)  # before SQLAlchemy reads the server version
        sa.event.listen(engine, "connect", adapt_to_pooler)
    return engine


@contextmanager
def _connect_and_lock(database: Engine | URL | str, timeout: timedelta) -> Iterator[Connection]:
    """Yield a connection, and hold the advisory lock until the block ends.

    Behind a pooler, a session-level lock would pass to other clients, so a transaction holds the lock. That is the
    transaction of the yielded connection, which commits after the block. An upgrade may have to commit earlier, to
    build indexes concurrently, so a second connection holds its lock. Then, and without a pooler, the yielded
    connection has no open transaction.

    The lock is polled. A session that waits in ``pg_advisory_lock()`` holds a snapshot, and would deadlock with a
    ``CREATE INDEX CONCURRENTLY`` in the running migration.
    """
    engine = _get_engine(database)
    with standard_errors(engine.dialect), engine.connect() as connection:
        connection.execution_options(isolation_level=READ_COMMITTED)  # AUTOCOMMIT could leave half a migration
        if not is_direct(connection):
            connection.commit()
            is_upgrade = _read_state(connection).status is SchemaStatus.OLDER
            with engine.connect() if is_upgrade else nullcontext(connection) as holder:
                holder.execution_options(isolation_level=READ_COMMITTED)
                _wait_for_lock(holder, timeout, local=True)
                # Unlike a SELECT, a SET leaves no snapshot for CREATE INDEX CONCURRENTLY to wait for.
                holder.exec_driver_sql("SET LOCAL idle_in_transaction_session_timeout = 0")
                yield connection
                holder.commit()
            return
        _wait_for_lock(connection, timeout, local=False)
        # Limit the lock waits of statements outside the migration's transaction too. Zero would disable the timeout.
        limit = f"{max(server_timeout(timeout), 1)}ms"
        original = connection.scalar(set_lock_timeout(local=False), {"limit": limit})
        try:
            connection.commit()
            yield connection
        finally:
            try:
                if not connection.invalidated:
                    with standard_errors(engine.dialect):
                        connection.rollback()
                        connection.scalar(catalog_sql.advisory_unlock(LOCK_KEY))
                        connection.execute(set_lock_timeout(local=False), {"limit": original})
                        connection.commit()
            except DBAPIError:
                connection.invalidate()  # disconnecting releases the lock too


def _wait_for_lock(connection: Connection, timeout: timedelta, *, local: bool) -> None:
    deadline = time.monotonic() + timeout.total_seconds()
    while not connection.scalar(catalog_sql.try_advisory_lock(LOCK_KEY, local=local)):
        connection.commit()
        if time.monotonic() >= deadline:
            holders = catalog_sql.advisory_lock_holders(LOCK_KEY)
            raise _blocked_error(connection, "another migration is running", holders, timeout)
        time.sleep(_RETRY_SECONDS)


def _blocked_error(connection: Connection, reason: str, holders: sa.Executable, timeout: timedelta) -> MigrationBlocked:
    pids = connection.scalars(holders).all()
    return MigrationBlocked(
        f"{reason} (backend pid {', '.join(map(str, pids)) or 'unknown'}); timed out after {format_duration(timeout)} "
        f"at the old revision. Try again later, or run SELECT pg_terminate_backend({pids[0] if pids else 'pid'})"
    )


def _begin(connection: Connection) -> sa.Transaction:
    """Begin a transaction, or a savepoint if *connection* is in the transaction that holds the advisory lock."""
    return connection.begin_nested() if connection.in_transaction() else connection.begin()


def _read_state(connection: Connection) -> SchemaState:
    with _begin(connection):
        return schema_state(connection, creation_schema(connection))


def _read_recorded_revision(connection: Connection, state: SchemaState) -> str | None:
    """Return the revision in the version table."""
    from alembic.migration import MigrationContext

    with _begin(connection):
        options = {"version_table": VERSION_TABLE, "version_table_schema": state.schema}
        return MigrationContext.configure(connection, opts=options).get_current_revision()


def _check_state(state: SchemaState, recorded: str | None) -> None:
    if recorded not in (None, state.revision):
        lost = f"its comment '{VERSION_MARK}{recorded}'" if state.status is SchemaStatus.FOREIGN else recorded
        raise SchemaMismatch(
            f"{VERSION_TABLE} records {recorded}, but {state.found}; "
            f"restore {lost}, or drop {VERSION_TABLE} and migrate again"
        )
    if state.status in (SchemaStatus.FOREIGN, SchemaStatus.NEWER):
        raise SchemaMismatch(str(state.mismatch))


def _check_no_table_is_hidden(connection: Connection, state: SchemaState) -> None:
    if translated_schema(connection) is not None:
        return  # the schema was chosen explicitly
    with _begin(connection):
        other = connection.scalar(catalog_sql.visible_schema())
        if other is not None and schema_state(connection, other).revision is not None:
            raise SchemaMismatch(
                f"a new job table in the schema {state.schema!r} would hide the one in {other!r} on the search_path: "
                f"use `--schema {other}` to migrate that table, or `--schema {state.schema}` to create a second one"
            )


def _try_migrate(connection: Connection, state: SchemaState, target: str, deadline: float) -> Exception | None:
    """Run the revisions. Return the error if a statement has timed out waiting for a lock."""
    from alembic import command

    wait = max(min(deadline - time.monotonic(), _MAX_TABLE_WAIT_SECONDS), 0.001)  # zero would disable the timeout
    config = alembic_config(connection=connection, schema=state.schema, lock_timeout=timedelta(seconds=wait))
    run = command.upgrade if revision_index(target) > revision_index(state.revision) else command.downgrade
    try:
        # If the connection's transaction holds the advisory lock, a savepoint keeps a lock timeout from aborting it.
        # Otherwise alembic has to begin the transaction itself, so that it can commit before an index build.
        with _alembic_lock, connection.begin_nested() if connection.in_transaction() else nullcontext():
            run(config, target)
        if target == BASE:
            _drop_version_table(connection, state)
    except Exception as error:
        if sqlstate(error) != LOCK_NOT_AVAILABLE:
            raise
        return error
    return None


def _drop_version_table(connection: Connection, state: SchemaState) -> None:
    with _begin(connection):
        sa.Table(VERSION_TABLE, sa.MetaData(), schema=state.schema).drop(connection, checkfirst=True)
