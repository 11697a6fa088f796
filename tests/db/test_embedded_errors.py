"""Servers that can't be started: one clear error, and nothing left over."""

from __future__ import annotations

import pwd
import signal
import time
from pathlib import Path

import pytest

from sqlalchemy_brooq.db.embedded import server
from sqlalchemy_brooq.db.embedded.server import LocalPostgres, PostgresUnavailable
from sqlalchemy_brooq.errors import ConfigError, LifecycleError
from tests.support.processes import needs_root, query_scalar


def test_settings_that_the_launcher_sets_are_refused() -> None:
    with pytest.raises(ConfigError, match="settings can't hold Port"):
        LocalPostgres(settings={"Port": "1"})


def test_starting_a_running_server_is_refused(postgres_server: LocalPostgres) -> None:
    with pytest.raises(LifecycleError, match=f"running already, with pid {postgres_server.pid}"):
        postgres_server.start()

    assert query_scalar(postgres_server.url(), "SELECT 1") == 1


def test_a_server_that_was_not_started_has_no_url() -> None:
    with pytest.raises(LifecycleError, match=r"call start\(\) first"):
        LocalPostgres().url()


def test_a_failed_start_tells_the_servers_last_words_and_leaves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    folders = record_folders(monkeypatch)

    with pytest.raises(PostgresUnavailable, match=r"didn't start.*(\n.*)*no_such_setting"):
        LocalPostgres(settings={"no_such_setting": "1"}).start()

    assert len(folders) == 1
    assert not folders[0].exists()


def test_a_start_that_takes_too_long_is_given_up_and_leaves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    folders = record_folders(monkeypatch)
    monkeypatch.setattr("sqlalchemy_brooq.db.embedded.server.START_TIMEOUT", 0.0)

    with pytest.raises(PostgresUnavailable, match="wasn't ready within 0 s"):
        LocalPostgres().start()

    assert len(folders) == 1
    assert not folders[0].exists()


def test_where_signals_are_ignored_a_start_that_is_given_up_ends_as_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.db.embedded.server.START_TIMEOUT", 0.0)
    before = signal.signal(signal.SIGQUIT, signal.SIG_IGN)  # as in the background of a shell script
    began = time.monotonic()
    try:
        with pytest.raises(PostgresUnavailable):
            LocalPostgres().start()
    finally:
        signal.signal(signal.SIGQUIT, before)

    assert time.monotonic() - began < 10


def test_a_failed_start_on_existing_data_keeps_the_data(
    postgres_server: LocalPostgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    query_scalar(postgres_server.url(), "CREATE TABLE kept ()")
    postgres_server.stop()
    with monkeypatch.context() as patch:
        patch.setattr("sqlalchemy_brooq.db.embedded.server.START_TIMEOUT", 0.0)
        with pytest.raises(PostgresUnavailable):
            postgres_server.start()

    postgres_server.start()

    assert query_scalar(postgres_server.url(), "SELECT to_regclass('kept') IS NOT NULL")


def record_folders(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Note the folders that servers make from now on."""
    folders: list[Path] = []
    find = server.find_binaries

    def noting(account: server.Account | None, directory: Path) -> Path:
        folders.append(directory)
        return find(account, directory)

    monkeypatch.setattr("sqlalchemy_brooq.db.embedded.server.find_binaries", noting)
    return folders


@pytest.mark.parametrize(
    ("value", "complaint"),
    [
        ("pg/bin", "must be an absolute path, not 'pg/bin'"),
        ("", "must be an absolute path, not ''"),
        ("~/pg/bin", "must be an absolute path, not '~/pg/bin'"),
        ("/no/such/folder", "/no/such/folder holds no initdb"),
        ("/dev/null", "/dev/null holds no initdb"),
    ],
)
def test_a_bad_pgbin_is_one_clear_error(value: str, complaint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BROOQ_PGBIN", value)

    with pytest.raises(PostgresUnavailable, match="BROOQ_PGBIN") as caught:
        LocalPostgres().start()

    assert complaint in str(caught.value)


@pytest.mark.parametrize(
    ("program", "mode", "complaint"),
    [
        ("#!/bin/sh\necho 'postgres (PostgreSQL) 13.22'\n", 0o755, "is PostgreSQL 13, and 14 is the oldest"),
        ("#!/bin/sh\necho 'libpq.so.5: not found' >&2; exit 127\n", 0o755, "(libpq.so.5: not found)"),
        ("#!/bin/sh\n", 0o755, "(exit code 0)"),
        ("not a program", 0o755, "(Exec format error)"),
        ("#!/bin/sh\n", 0o644, "(Permission denied)"),
    ],
)
def test_binaries_that_will_not_do_are_one_clear_error(
    program: str, mode: int, complaint: str, public_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("initdb", "postgres"):
        (public_directory / name).write_text(program)
        (public_directory / name).chmod(mode)
    monkeypatch.setenv("BROOQ_PGBIN", str(public_directory))

    with pytest.raises(PostgresUnavailable, match="BROOQ_PGBIN") as caught:
        LocalPostgres().start()

    assert complaint in str(caught.value)


def test_without_any_postgresql_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("BROOQ_PGBIN", raising=False)
    monkeypatch.setattr(server, "_candidates", lambda: iter(()))

    with pytest.raises(PostgresUnavailable, match=r"pip install 'sqlalchemy-brooq\[demo\]'.*BROOQ_PGBIN"):
        LocalPostgres().start()


def test_candidates_that_will_not_do_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("BROOQ_PGBIN", raising=False)
    monkeypatch.setattr(server, "_candidates", lambda: iter([tmp_path / "one" / "x" / "bin", tmp_path / "b" / "bin"]))

    with pytest.raises(PostgresUnavailable, match=r"one/x/bin holds no initdb; .*/b/bin holds no initdb"):
        LocalPostgres().start()


@needs_root
def test_root_with_nobody_to_run_as_is_told_so(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(_name: str) -> None:
        raise KeyError

    monkeypatch.setattr(pwd, "getpwnam", unknown)

    with pytest.raises(PostgresUnavailable, match="run this as an ordinary user"):
        LocalPostgres().start()
