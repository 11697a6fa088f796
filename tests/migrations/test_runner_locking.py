"""Migrations run one at a time, and do not block other transactions for long."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta

import pytest
from sqlalchemy import URL, Connection, Engine, NullPool, create_engine, inspect, text

from sqlalchemy_brooq.db.schema import check_schema
from sqlalchemy_brooq.migrations import MigrationBlocked, migrate
from sqlalchemy_brooq.migrations.runner import LOCK_KEY
from tests.support.alembic_chains import add_jobs
from tests.support.catalogs import list_objects, run_sql
from tests.support.databases import Admin, fresh_database
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


@contextmanager
def lock_owned(engine: Engine) -> Iterator[Connection]:
    with engine.connect() as connection:
        connection.execute(text("SELECT pg_advisory_lock(:key)"), {"key": LOCK_KEY})
        connection.commit()
        yield connection


MIGRATE_SCRIPT = "import sys; from sqlalchemy_brooq.migrations import migrate; print(migrate(sys.argv[1]).changed)"


def test_only_one_of_concurrent_processes_migrates(empty_engine: Engine, admin: Admin) -> None:
    url = empty_engine.url.update_query_dict({"application_name": "migrating"}).render_as_string(hide_password=False)
    sessions = "SELECT count(*) AS n FROM pg_stat_activity WHERE application_name = 'migrating' AND datname = %s"

    def all_wait() -> bool:
        row = admin.execute(sessions, [empty_engine.url.database]).fetchone()
        return row is not None and row["n"] == len(processes)

    with lock_owned(empty_engine):
        processes = [
            subprocess.Popen([sys.executable, "-c", MIGRATE_SCRIPT, url], cwd=ROOT, stdout=subprocess.PIPE, text=True)
            for _ in range(2)
        ]
        eventually(all_wait, timeout=60, message="the processes never connected")
        assert not inspect(empty_engine).has_table("job")
    outputs = [process.communicate(timeout=WAIT_TIMEOUT)[0].strip() for process in processes]

    assert [process.returncode for process in processes] == [0, 0]
    assert sorted(outputs) == ["False", "True"]


@contextmanager
def jobs_in_use(engine: Engine) -> Iterator[Connection]:
    """Lock a job in an open transaction."""
    with engine.connect() as connection:
        connection.execute(text("SELECT FROM job LIMIT 1 FOR UPDATE"))
        yield connection


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_busy_table_times_out_and_reports_backends(empty_database_url: URL, driver: str) -> None:
    url = empty_database_url.set(drivername=f"postgresql+{driver}")
    empty_engine = create_engine(url, poolclass=NullPool)
    migrate(empty_engine)
    add_jobs(empty_engine, 3)
    before = list_objects(empty_engine)

    with jobs_in_use(empty_engine) as user:
        pid = user.scalar(text("SELECT pg_backend_pid()"))
        with pytest.raises(MigrationBlocked, match=rf"in use \(backend pid {pid}\).* after 200ms") as raised:
            migrate(empty_engine, to="base", lock_timeout=timedelta(milliseconds=200))

    assert "\n" not in str(raised.value)
    assert list_objects(empty_engine) == before
    assert migrate(empty_engine, to="base", lock_timeout=timedelta(0)).changed


def test_waiting_migration_lets_other_transactions_proceed(
    empty_engine: Engine, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.migrations.runner._MAX_TABLE_WAIT_SECONDS", 0.3)
    migrate(empty_engine)
    add_jobs(empty_engine, 3)

    def count_waiters() -> int:
        row = admin.execute(
            "SELECT count(*) AS n FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = %s",
            [empty_engine.url.database],
        ).fetchone()
        assert row is not None
        return int(row["n"])

    with ThreadPoolExecutor(1) as pool, jobs_in_use(empty_engine) as user:
        migration = pool.submit(migrate, empty_engine, to="base")
        eventually(count_waiters)
        # Blocks behind the migration until that backs off.
        run_sql(empty_engine, "INSERT INTO job (topic) VALUES ('a')")
        assert not migration.done()
        user.rollback()
        assert migration.result(timeout=WAIT_TIMEOUT).changed


def test_threads_can_migrate_different_databases(empty_engine: Engine, admin: Admin, server_url: URL) -> None:
    def second_has_its_lock() -> bool:
        locks = "SELECT 1 FROM pg_locks JOIN pg_database d ON d.oid = database"
        cursor = admin.execute(f"{locks} WHERE locktype = 'advisory' AND datname = %s", [other_url.database])
        return second.done() or cursor.fetchone() is not None

    with fresh_database(admin, server_url, template="template1") as other_url, ThreadPoolExecutor(2) as pool:
        other = create_engine(other_url, poolclass=NullPool)
        with empty_engine.connect() as blocker:
            # The uncommitted table is invisible, but blocks CREATE TABLE.
            blocker.exec_driver_sql("CREATE TABLE job (id int)")
            first = pool.submit(migrate, empty_engine)
            eventually(lambda: blocked(admin, empty_engine))
            second = pool.submit(migrate, other)
            eventually(second_has_its_lock)
            blocker.rollback()

        assert first.result(timeout=WAIT_TIMEOUT).changed
        assert second.result(timeout=WAIT_TIMEOUT).changed
        for engine in (empty_engine, other):
            with engine.connect() as connection:
                check_schema(connection)


def blocked(admin: Admin, engine: Engine) -> bool:
    waiting = (
        "SELECT FROM pg_stat_activity WHERE datname = %s AND wait_event_type = 'Lock' AND query ~ 'CREATE TABLE job'"
    )
    return admin.execute(waiting, [engine.url.database]).fetchone() is not None
