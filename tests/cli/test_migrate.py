from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from io import StringIO
from pathlib import Path
from secrets import token_hex
from typing import Any

import psycopg
import pytest
from psycopg import sql
from sqlalchemy import URL, Engine, NullPool, create_engine, text

from sqlalchemy_brooq.cli.output import index_progress
from sqlalchemy_brooq.db.sql.catalog import index_build_progress
from sqlalchemy_brooq.migrations.runner import LOCK_KEY
from sqlalchemy_brooq.models import REVISION, VERSION_MARK
from tests.support.catalogs import run_sql, tables
from tests.support.commands import COMMAND, SECRET, CommandResult, brooq_worker, free_port, invoke, render_url
from tests.support.local_postgres import LocalPostgres
from tests.support.waiting import eventually


def migrate(*arguments: str, url: URL) -> CommandResult:
    return invoke("migrate", *arguments, url=url)


@pytest.mark.slow
def test_migrate_makes_the_table_once_and_says_what_it_did(tmp_path: Path, empty_database_url: URL) -> None:
    first = brooq_worker("migrate", cwd=tmp_path, DATABASE_URL=render_url(empty_database_url))
    again = brooq_worker("migrate", cwd=tmp_path, DATABASE_URL=render_url(empty_database_url))

    assert (first.code, first.err) == (0, "")
    assert first.out == f"migrated the schema 'public' from base to {REVISION}\n"
    assert tables(empty_database_url) == {"job", "brooq_alembic_version"}
    assert (again.code, again.err) == (0, "")
    assert again.out.startswith("nothing to do: ")
    assert len(again.out.splitlines()) == 1


def test_migrate_to_base_takes_everything_away(empty_database_url: URL) -> None:
    migrate("--to", REVISION, url=empty_database_url)

    answer = migrate("--to", "base", url=empty_database_url)

    assert (answer.code, answer.err) == (0, "")
    assert tables(empty_database_url) == set()


def test_the_database_can_be_an_option_or_stand_in_a_file_or_in_dotenv(tmp_path: Path, empty_database_url: URL) -> None:
    address = render_url(empty_database_url.set(drivername="postgres"))
    (tmp_path / "address").write_text(f"{address}\n")
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / ".env").write_text(f"DATABASE_URL='{address}'\n")

    by_option = invoke("migrate", "--database-url", address, cwd=tmp_path, DATABASE_URL="mysql://")
    by_file = invoke("migrate", cwd=tmp_path, DATABASE_URL_FILE=str(tmp_path / "address"))
    by_dotenv = invoke("migrate", cwd=tmp_path / "project")

    assert [answer.code for answer in (by_option, by_file, by_dotenv)] == [0, 0, 0]
    assert by_option.out.startswith("migrated ")
    assert by_file.out.startswith("nothing to do: ")
    assert by_dotenv.out.startswith("nothing to do: ")


def test_the_sql_makes_what_migrate_makes_and_needs_no_database(tmp_path: Path, empty_database_url: URL) -> None:
    answer = invoke("migrate", "--sql", cwd=tmp_path)

    assert (answer.code, answer.err) == (0, "")
    run_sql(empty_database_url, answer.out)
    assert migrate(url=empty_database_url).out.startswith("nothing to do: ")


@pytest.mark.slow
def test_sql_into_a_pipe_that_nobody_reads_ends_without_a_traceback(tmp_path: Path) -> None:
    answer = brooq_worker(
        "-c",
        'set -o pipefail; "$0" -m sqlalchemy_brooq migrate --sql | true',
        COMMAND[0],
        cwd=tmp_path,
        command=("bash",),
    )

    assert answer.err == ""


def test_stamp_makes_a_table_of_another_chains_its_own_and_gives_it_away_again(database_url: URL) -> None:
    run_sql(database_url, "DROP TABLE IF EXISTS brooq_alembic_version")

    taken = migrate("--stamp", url=database_url)
    current = migrate(url=database_url)
    given = migrate("--stamp", "--to", "base", url=database_url)

    assert [answer.code for answer in (taken, current, given)] == [0, 0, 0]
    assert taken.out.startswith(f"recorded {REVISION} in brooq_alembic_version: ")
    assert current.out.startswith("nothing to do: ")
    assert given.out.startswith("dropped brooq_alembic_version: ")
    assert tables(database_url) == {"job"}


class Screen(StringIO):
    def isatty(self) -> bool:
        return True


def test_an_index_that_a_migration_builds_is_shown_as_it_grows(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    screen = Screen()
    monkeypatch.setattr("sys.stderr", screen)
    monkeypatch.setattr("sqlalchemy_brooq.cli.output.LOOK", 0.02)
    build = "CREATE INDEX CONCURRENTLY mine ON job (created_at)"

    with engine.connect() as producer, ThreadPoolExecutor(1) as pool:
        producer.execute(text("INSERT INTO job (topic) VALUES ('t')"))
        with index_progress(engine):
            building = pool.submit(run_sql, engine, build)
            eventually(lambda: "building an index (waiting for writers before build)" in screen.getvalue())
            producer.commit()
            building.result()


HOLD = """
    CREATE FUNCTION hold(text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$
    BEGIN IF $1 = 'stop' THEN PERFORM pg_advisory_xact_lock(1); END IF; RETURN $1; END $$
"""


def test_the_progress_of_an_index_is_counted_in_what_was_read_of_the_table(engine: Engine) -> None:
    insert = text("INSERT INTO job (topic) SELECT :topic FROM generate_series(1, :count)")
    with engine.begin() as connection:
        connection.execute(text(HOLD))
        connection.execute(insert, [{"topic": t, "count": n} for t, n in (("t", 500), ("stop", 1), ("t", 500))])
        blocks = connection.scalar(text("SELECT pg_relation_size('job') / current_setting('block_size')::int"))

    with engine.connect() as connection, ThreadPoolExecutor(1) as pool:
        connection.execution_options(isolation_level="AUTOCOMMIT")
        connection.execute(text("SELECT pg_advisory_lock(1)"))
        building = pool.submit(run_sql, engine, "CREATE INDEX mine ON job (hold(topic))")

        def half_way() -> Any:
            row = connection.execute(index_build_progress(None)).first()
            # While PostgreSQL reads the first block, it says that all are done.
            return row is not None and row.total // 3 < row.done < row.total and row

        found = eventually(half_way, message="it never came so far")
        assert connection.execute(index_build_progress("pg_catalog")).all() == []
        connection.execute(text("SELECT pg_advisory_unlock(1)"))
        building.result()

    assert (found.phase, found.total) == ("building index: scanning table", blocks)


def test_nothing_is_shown_where_nobody_looks(engine: Engine, capsys: pytest.CaptureFixture[str]) -> None:
    with index_progress(engine):
        assert [thread.name for thread in threading.enumerate() if "_watch" in thread.name] == []
    assert capsys.readouterr().err == ""


# -- what a user can do wrong


def test_no_database_is_wrong_usage(tmp_path: Path) -> None:
    answer = invoke("migrate", cwd=tmp_path)

    assert answer.code == 2
    assert (
        answer.error == "there is no database to work on: give --database-url, or set DATABASE_URL or DATABASE_URL_FILE"
    )


@pytest.mark.parametrize("arguments", [("--to", "brooq9999"), ("--sql", "--to", "brooq9999")])
def test_an_unknown_revision_is_wrong_usage(server_url: URL, arguments: tuple[str, ...]) -> None:
    answer = migrate(*arguments, url=server_url)

    assert answer.code == 2
    assert answer.error == f"unknown revision 'brooq9999': expected head, {REVISION} or base"


@pytest.mark.parametrize("unwanted", [("--database-url", "postgresql://db/shop"), ("--stamp",), ("--schema", "queue")])
def test_sql_that_would_need_a_database_is_wrong_usage(tmp_path: Path, unwanted: tuple[str, ...]) -> None:
    answer = invoke("migrate", "--sql", *unwanted, cwd=tmp_path)

    assert answer.code == 2
    assert f"leave out {unwanted[0]}" in answer.err


def test_a_lock_timeout_without_a_unit_is_wrong_usage(server_url: URL) -> None:
    answer = migrate("--lock-timeout", "3", url=server_url)

    assert answer.code == 2
    assert answer.error.startswith("--lock-timeout: '3' has no unit")


@pytest.mark.parametrize(
    "address",
    [f"mysql://shop:{SECRET}@db/shop", f"postgresql//shop:{SECRET}@db", f"postgres://shop:{SECRET}@db:x/shop"],
)
def test_a_wrong_address_is_one_error_without_its_password(tmp_path: Path, address: str) -> None:
    answer = invoke("migrate", cwd=tmp_path, DATABASE_URL=address)

    assert answer.code == 2
    assert answer.error.startswith("DATABASE_URL: the database URL ")
    assert "S3cr" not in answer.err


# -- what can fail


def test_a_refused_connection_is_one_error_without_the_password(tmp_path: Path) -> None:
    answer = invoke("migrate", cwd=tmp_path, DATABASE_URL=f"postgresql://shop:{SECRET}@127.0.0.1:1/shop")

    assert answer.code == 1
    assert "refused" in answer.error
    assert "S3cr" not in answer.err


@pytest.fixture
def guarded_server() -> Iterator[URL]:
    """A server that asks for a password over TCP."""
    port = free_port()
    with LocalPostgres(durable=False, listen_addresses="127.0.0.1", port=port) as server:
        url = server.url()
        with psycopg.connect(render_url(url.set(drivername="postgresql")), autocommit=True) as connection:
            rules = connection.execute("SHOW hba_file").fetchone()
            assert rules is not None
            rule = "SELECT 'host all all all scram-sha-256' UNION ALL SELECT 'local all all trust'"
            connection.execute(sql.SQL("COPY ({}) TO {}").format(sql.SQL(rule), sql.Literal(rules[0])))
            connection.execute("CREATE ROLE shop LOGIN PASSWORD 'right'")
            connection.execute("SELECT pg_reload_conf()")
        yield URL.create("postgresql", "shop", "S3cr@t!%", "127.0.0.1", port, "postgres")


def test_a_wrong_password_is_one_error_that_does_not_show_it(guarded_server: URL) -> None:
    answer = migrate(url=guarded_server)

    assert answer.code == 1
    assert 'password authentication failed for user "shop"' in answer.error
    assert "S3cr" not in answer.err


def test_a_database_that_does_not_exist_is_one_error(server_url: URL) -> None:
    answer = migrate(url=server_url.set(database="brooq_nowhere"))

    assert answer.code == 1
    assert 'database "brooq_nowhere" does not exist' in answer.error


def test_a_table_of_somebody_elses_is_left_alone(empty_database_url: URL) -> None:
    run_sql(empty_database_url, "CREATE TABLE job (mine int)")

    answer = migrate(url=empty_database_url)

    assert answer.code == 1
    assert "does not belong to sqlalchemy-brooq" in answer.error
    assert tables(empty_database_url) == {"job"}


def test_a_table_of_a_newer_version_is_left_alone(database_url: URL) -> None:
    run_sql(database_url, f"COMMENT ON TABLE job IS '{VERSION_MARK}brooq9999'")

    answer = migrate(url=database_url)

    assert answer.code == 1
    assert "brooq9999" in answer.error


def test_a_table_that_another_chain_manages_is_left_alone_and_that_is_no_failure(database_url: URL) -> None:
    run_sql(database_url, "DROP TABLE IF EXISTS brooq_alembic_version")

    answer = migrate(url=database_url)

    assert (answer.code, answer.err) == (0, "")
    assert answer.out.startswith("nothing was changed: ")
    assert len(answer.out.splitlines()) == 1


def test_another_migration_under_way_is_waited_for_and_then_reported(empty_database_url: URL) -> None:
    engine = create_engine(empty_database_url, poolclass=NullPool)
    with engine.connect() as connection:
        connection.execute(text("SELECT pg_advisory_lock(:key)"), {"key": LOCK_KEY})

        answer = migrate("--lock-timeout", "200ms", url=empty_database_url)

    assert answer.code == 1
    assert answer.error.startswith("another migration is running")


def test_a_role_that_may_not_make_tables_is_told_so(empty_database_url: URL) -> None:
    role = f"brooq_test_{token_hex(6)}"  # roles are the whole server's
    run_sql(empty_database_url, f"CREATE ROLE {role} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    try:
        answer = migrate(url=empty_database_url.set(username=role))
    finally:
        run_sql(empty_database_url, f"DROP ROLE {role}")

    assert answer.code == 1
    assert answer.error == "database error: permission denied for schema public"
