"""The ``migrate`` command. ``check`` is tested in tests/admin."""

from __future__ import annotations

from pathlib import Path
from secrets import token_hex

import pytest
from sqlalchemy import URL, NullPool, create_engine, text

from sqlalchemy_brooq.migrations.runner import LOCK_KEY
from sqlalchemy_brooq.models import REVISION, VERSION_MARK
from tests.support.catalogs import LIBRARY_TABLES, run_sql, tables
from tests.support.commands import SECRET, CommandResult, invoke, render_url


def migrate(*arguments: str, url: URL) -> CommandResult:
    return invoke("migrate", *arguments, url=url)


def test_migrate_is_idempotent(tmp_path: Path, empty_database_url: URL) -> None:
    first = invoke("migrate", cwd=tmp_path, DATABASE_URL=render_url(empty_database_url))
    again = invoke("migrate", cwd=tmp_path, DATABASE_URL=render_url(empty_database_url))

    assert (first.code, first.err) == (0, "")
    assert first.out == f"migrated the schema 'public' from base to {REVISION}\n"
    assert tables(empty_database_url) == {*LIBRARY_TABLES, "brooq_alembic_version"}
    assert (again.code, again.err) == (0, "")
    assert again.out.startswith("nothing to do: ")
    assert len(again.out.splitlines()) == 1


def test_url_from_option_file_or_dotenv(tmp_path: Path, empty_database_url: URL) -> None:
    url = render_url(empty_database_url.set(drivername="postgres"))
    (tmp_path / "url").write_text(f"{url}\n")
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / ".env").write_text(f"DATABASE_URL='{url}'\n")

    by_option = invoke("migrate", "--database-url", url, cwd=tmp_path, DATABASE_URL="mysql://")
    by_file = invoke("migrate", cwd=tmp_path, DATABASE_URL_FILE=str(tmp_path / "url"))
    by_dotenv = invoke("migrate", cwd=tmp_path / "project")

    assert [result.code for result in (by_option, by_file, by_dotenv)] == [0, 0, 0]
    assert by_option.out.startswith("migrated ")
    assert by_file.out.startswith("nothing to do: ")
    assert by_dotenv.out.startswith("nothing to do: ")


def test_sql_output_matches_migration(tmp_path: Path, empty_database_url: URL) -> None:
    result = invoke("migrate", "--sql", cwd=tmp_path)

    assert (result.code, result.err) == (0, "")
    run_sql(empty_database_url, result.out)
    assert migrate(url=empty_database_url).out.startswith("nothing to do: ")


def test_stamp_adopts_and_releases_table(database_url: URL) -> None:
    run_sql(database_url, "DROP TABLE IF EXISTS brooq_alembic_version")

    adopted = migrate("--stamp", url=database_url)
    current = migrate(url=database_url)
    released = migrate("--stamp", "--to", "base", url=database_url)

    assert [result.code for result in (adopted, current, released)] == [0, 0, 0]
    assert adopted.out.startswith(f"recorded {REVISION} in brooq_alembic_version: ")
    assert current.out.startswith("nothing to do: ")
    assert released.out.startswith("dropped brooq_alembic_version: ")
    assert tables(database_url) == LIBRARY_TABLES


# -- usage errors


def test_missing_url(tmp_path: Path) -> None:
    result = invoke("migrate", cwd=tmp_path)

    assert result.code == 2
    assert result.error == "no database URL: pass --database-url, or set DATABASE_URL or DATABASE_URL_FILE"


@pytest.mark.parametrize("arguments", [("--to", "brooq9999"), ("--sql", "--to", "brooq9999")])
def test_unknown_revision(server_url: URL, arguments: tuple[str, ...]) -> None:
    result = migrate(*arguments, url=server_url)

    assert result.code == 2
    assert (
        result.error
        == f"unknown revision 'brooq9999': expected head, brooq0001, brooq0002, brooq0003, {REVISION} or base"
    )


@pytest.mark.parametrize("options", [("--stamp",), ("--schema", "queue")])
def test_sql_conflicts_with_database_options(tmp_path: Path, options: tuple[str, ...]) -> None:
    result = invoke("migrate", "--sql", *options, cwd=tmp_path)

    assert result.code == 2
    assert "--sql cannot be combined with" in result.error
    assert options[0] in result.error


def test_lock_timeout_requires_unit(server_url: URL) -> None:
    result = migrate("--lock-timeout", "3", url=server_url)

    assert result.code == 2
    assert result.error.startswith("--lock-timeout: '3' has no unit")


# -- failures


def test_connection_error_hides_password(tmp_path: Path) -> None:
    result = invoke("migrate", cwd=tmp_path, DATABASE_URL=f"postgresql://shop:{SECRET}@127.0.0.1:1/shop")

    assert result.code == 1
    assert "refused" in result.error
    assert "S3cr" not in result.err


def test_newer_table_is_unchanged(database_url: URL) -> None:
    run_sql(database_url, f"COMMENT ON TABLE job IS '{VERSION_MARK}brooq9999'")

    result = migrate(url=database_url)

    assert result.code == 1
    assert "brooq9999" in result.error


def test_concurrent_migration_times_out(empty_database_url: URL) -> None:
    engine = create_engine(empty_database_url, poolclass=NullPool)
    with engine.connect() as connection:
        connection.execute(text("SELECT pg_advisory_lock(:key)"), {"key": LOCK_KEY})

        result = migrate("--lock-timeout", "200ms", url=empty_database_url)

    assert result.code == 1
    assert result.error.startswith("another migration is running")


def test_missing_create_privilege(empty_database_url: URL) -> None:
    role = f"brooq_test_{token_hex(6)}"  # roles are shared by all databases
    run_sql(empty_database_url, f"CREATE ROLE {role} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    try:
        result = migrate(url=empty_database_url.set(username=role))
    finally:
        run_sql(empty_database_url, f"DROP ROLE {role}")

    assert result.code == 1
    assert result.error == "database error: permission denied for schema public"


@pytest.mark.extended
def test_role_without_access_to_the_version_table_can_confirm_the_revision(empty_database_url: URL) -> None:
    role = f"brooq_test_{token_hex(6)}"
    migrate(url=empty_database_url)
    run_sql(empty_database_url, f"CREATE ROLE {role} LOGIN")
    try:
        current = migrate(url=empty_database_url.set(username=role))
        downgrade = migrate("--to", "base", url=empty_database_url.set(username=role))
    finally:
        run_sql(empty_database_url, f"DROP ROLE {role}")

    assert (current.code, current.out.startswith("nothing to do: ")) == (0, True)
    assert (downgrade.code, "permission denied" in downgrade.error) == (1, True)
