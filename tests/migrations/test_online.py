"""The upgrade from brooq0002 runs while the tables are in use."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Final

import pytest
from alembic.util import CommandError
from sqlalchemy import Connection, Engine, NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq.db.schema import VERSIONS, schema_state
from sqlalchemy_brooq.migrations import MigrationBlocked, migrate, stamp
from sqlalchemy_brooq.migrations.online import SMALL_TABLE_ROWS
from tests.support.alembic_chains import CUSTOMER, MERGE, Chain
from tests.support.alembic_projects import LIBRARY_LOCATIONS, NEWEST, Project
from tests.support.catalogs import drift, run_sql
from tests.support.databases import has_lock_waiter
from tests.support.migration_steps import PATHS, MigrationPath, called, definition, init, revision
from tests.support.queues import count_rows
from tests.support.waiting import WAIT_TIMEOUT, eventually

PREVIOUS: Final = "brooq0002"
USE_TABLES: Final = "SELECT FROM job, brooq_dependency, brooq_schedule LIMIT 0"


@contextmanager
def long_transaction(engine: Engine, statement: str = USE_TABLES) -> Iterator[Connection]:
    with engine.connect() as connection:
        connection.execute(text(statement))
        yield connection


def current_revision(engine: Engine) -> str | None:
    with engine.connect() as connection:
        return schema_state(connection).revision


def assert_current(engine: Engine, schema: str | None = None) -> None:
    with engine.connect() as connection:
        assert drift(connection, schema) == []


@pytest.mark.parametrize(
    "path", [path if path is called else pytest.param(path, marks=pytest.mark.extended) for path in PATHS]
)
def test_waiting_upgrade_lets_queries_through(empty_engine: Engine, tmp_path: Path, path: MigrationPath) -> None:
    upgrade, _ = path(empty_engine, tmp_path, PREVIOUS)

    with ThreadPoolExecutor(1) as pool, long_transaction(empty_engine, "SELECT FROM brooq_schedule") as blocker:
        migration = pool.submit(upgrade)
        for _ in range(2):  # the first try, and a retry
            eventually(lambda: has_lock_waiter(empty_engine))
            run_sql(empty_engine, f"SET lock_timeout = '1s'; {USE_TABLES}")
        blocker.rollback()
        migration.result(timeout=WAIT_TIMEOUT)

    assert_current(empty_engine)


@pytest.mark.extended
def test_blocked_upgrade_changes_nothing_and_can_be_repeated(empty_engine: Engine) -> None:
    migrate(empty_engine, to=PREVIOUS)
    before = definition(empty_engine)

    with long_transaction(empty_engine, "SELECT FROM brooq_schedule") as blocker:
        pid = blocker.scalar(text("SELECT pg_backend_pid()"))
        with pytest.raises(MigrationBlocked, match=rf"backend pid {pid}\b"):
            migrate(empty_engine, lock_timeout=timedelta(milliseconds=100))

    assert definition(empty_engine) == before
    assert migrate(empty_engine).changed


def test_upgrade_is_part_of_the_callers_transaction(empty_engine: Engine, tmp_path: Path) -> None:
    Chain(tmp_path / "old", empty_engine).upgrade(PREVIOUS)
    before = definition(empty_engine)

    with empty_engine.connect() as connection:
        chain = Chain(tmp_path / "new", connection, CUSTOMER, MERGE)
        connection.execute(text("SET lock_timeout = '100ms'"))
        with long_transaction(empty_engine), pytest.raises(DBAPIError, match="kept using the tables"):
            chain.upgrade()
        connection.rollback()

        connection.execute(text("SET LOCAL lock_timeout = '7s'"))
        chain.upgrade()
        assert drift(connection) == []
        assert connection.scalar(text("SHOW lock_timeout")) == "7s"

    assert definition(empty_engine) == before


def fill_table(engine: Engine) -> None:
    """Make the table too large for building an index inside the migration's transaction."""
    run_sql(engine, f"INSERT INTO job (topic, state) SELECT 'old', 'done' FROM generate_series(0, {SMALL_TABLE_ROWS})")


@contextmanager
def old_snapshot(engine: Engine) -> Iterator[Connection]:
    """Hold a snapshot without a lock on any table. A concurrent index build waits for it."""
    with long_transaction(engine.execution_options(isolation_level="REPEATABLE READ"), "SELECT 1") as connection:
        yield connection


@pytest.mark.extended
@pytest.mark.parametrize("path", PATHS)
def test_interrupted_index_build_is_completed(empty_engine: Engine, tmp_path: Path, path: MigrationPath) -> None:
    upgrade, _ = path(empty_engine, tmp_path, PREVIOUS)
    fill_table(empty_engine)
    building = "pg_stat_progress_create_index WHERE datname = current_database() AND phase LIKE 'waiting for old%%'"

    with ThreadPoolExecutor(1) as pool, old_snapshot(empty_engine):
        migration = pool.submit(upgrade)
        eventually(lambda: count_rows(empty_engine, building))
        run_sql(empty_engine, "SET lock_timeout = '1s'; INSERT INTO job (topic) VALUES ('t')")
        run_sql(empty_engine, f"SELECT pg_terminate_backend(pid) FROM {building}")
        assert migration.exception(timeout=WAIT_TIMEOUT)
    assert current_revision(empty_engine) == PREVIOUS

    upgrade()

    assert_current(empty_engine)


@pytest.mark.extended
def test_index_build_respects_lock_timeout(empty_engine: Engine) -> None:
    migrate(empty_engine, to=PREVIOUS)
    run_sql(empty_engine, "ALTER TABLE job SET (autovacuum_enabled = false)")  # it would block the upgrade earlier
    fill_table(empty_engine)

    with old_snapshot(empty_engine) as blocker:
        pid = blocker.scalar(text("SELECT pg_backend_pid()"))
        with pytest.raises(MigrationBlocked, match=rf"older transactions \(backend pid {pid}\)"):
            migrate(empty_engine, lock_timeout="100ms")

    run_sql(empty_engine, "ALTER TABLE job RESET (autovacuum_enabled)")
    assert migrate(empty_engine).changed
    assert_current(empty_engine)
    with empty_engine.connect() as connection:
        assert connection.scalar(text("SHOW lock_timeout")) == "0"


@pytest.mark.extended
def test_large_table_is_not_upgraded_in_the_callers_transaction(empty_engine: Engine, tmp_path: Path) -> None:
    Chain(tmp_path / "old", empty_engine).upgrade(PREVIOUS)
    fill_table(empty_engine)
    before = definition(empty_engine)

    def upgrade(name: str) -> None:
        with empty_engine.begin() as connection:
            Chain(tmp_path / name, connection).upgrade()

    with pytest.raises(CommandError, match=r"engine\.connect\(\).*migrate --stamp"):
        upgrade("refused")
    assert definition(empty_engine) == before

    stamp(empty_engine)
    migrate(empty_engine)
    stamp(empty_engine, to="base")
    upgrade("after the alternative")
    assert_current(empty_engine)


@pytest.mark.extended
def test_upgrade_that_was_not_recorded_can_be_repeated(empty_engine: Engine, tmp_path: Path) -> None:
    chain = Chain(tmp_path, empty_engine.execution_options(isolation_level="AUTOCOMMIT"))
    chain.upgrade()
    chain.stamp(PREVIOUS)

    chain.upgrade()

    assert_current(empty_engine)


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_upgrade_in_another_schema(engine: Engine, driver: str) -> None:
    schema = "It's 100% :odd {}"
    other = create_engine(engine.url.set(drivername=f"postgresql+{driver}"), poolclass=NullPool)
    run_sql(engine, f'CREATE SCHEMA "{schema.replace("%", "%%")}"')
    translated = other.execution_options(schema_translate_map={None: schema})
    migrate(translated, to=PREVIOUS)

    migrate(translated)
    assert_current(engine, schema)
    migrate(translated, to=PREVIOUS)

    assert_current(engine)


@pytest.mark.extended
@pytest.mark.parametrize("locations", [(), (VERSIONS,), LIBRARY_LOCATIONS], ids=["called", "merged", "all listed"])
def test_init_adds_the_upgrade(project: Project, empty_engine: Engine, locations: tuple[str, ...]) -> None:
    project.init()
    if locations:
        project.add_library_revisions(locations)
        project.write("alembic/versions/a1.py", revision("a1", PREVIOUS))
    else:
        project.write("alembic/versions/a1.py", revision("a1", upgrade=f"migrations.upgrade(op, {PREVIOUS!r})"))
    project.alembic("upgrade a1")

    init(project.directory)

    assert NEWEST in project.alembic("upgrade a1:head --sql")
    project.alembic("upgrade head")
    assert_current(empty_engine)
    project.alembic(f"downgrade {PREVIOUS if locations else 'a1'}")
    assert current_revision(empty_engine) == PREVIOUS
