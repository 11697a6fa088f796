"""The doctor looks at vacuum, and at what holds it back."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq.admin import checks
from sqlalchemy_brooq.admin.checks import Level
from sqlalchemy_brooq.migrations import migrate
from tests.support.catalogs import run_sql
from tests.support.checks import NOW, found, soon, the_problem
from tests.support.commands import invoke
from tests.support.local_postgres import LocalPostgres
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("quick_echo")


# -- vacuum


def test_an_old_transaction_that_holds_vacuum_back(engine: Engine, database_url: URL) -> None:
    named = create_engine(database_url.update_query_dict({"application_name": "report"}), poolclass=NullPool)
    with named.execution_options(isolation_level="REPEATABLE READ").connect() as reader, engine.connect() as idle:
        idle.execute(text("SELECT 1"))  # neither a snapshot nor an id: it holds nothing back
        pid = reader.scalar(text("SELECT pg_backend_pid()"))
        problem = the_problem(engine, "old transactions", old=NOW)
        said = rf"server process {pid}, of postgres \(report\), has had a transaction open for (0|\d+s)\b"
        assert re.match(said, problem.text)
        assert found(engine, "old transactions", old=timedelta(minutes=1)) == []
        with suppress(DBAPIError):
            run_sql(engine, problem.advice[1].partition(": ")[2])
        reader.invalidate()

    eventually(lambda: found(engine, "old transactions", old=NOW) == [])


def test_the_age_of_an_old_transaction_is_an_option(engine: Engine, database_url: URL) -> None:
    with engine.begin() as writer:
        writer.execute(text("INSERT INTO job (topic) VALUES ('t')"))

        assert invoke("check", url=database_url).code == 0
        answer = invoke("check", "--old-transaction", "0", url=database_url)

    assert answer.code == 1
    assert "and is idle in transaction: no row that died since is vacuumed" in answer.out
    assert invoke("check", "--old-transaction", "5", url=database_url).code == 2


def test_sessions_that_may_not_be_looked_at_are_noted(engine: Engine, other_role: Engine) -> None:
    with engine.begin() as writer:
        writer.execute(text("INSERT INTO job (topic) VALUES ('t')"))
        (finding,) = found(other_role, "old transactions", old=NOW)

    assert finding.level is Level.NOTE
    assert finding.advice == ("GRANT pg_read_all_stats TO the role",)


def test_dead_rows_that_nobody_removes(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "DEAD", 2_000)
    run_sql(engine, "ALTER TABLE job SET (autovacuum_enabled = off)")
    insert_jobs(engine, "done", count=1_500)
    for _ in range(2):
        run_sql(engine, "UPDATE job SET updated_at = now()")

    problem = soon(engine, "dead rows")
    assert re.match(r"[23],\d{3} dead rows beside 1,500 live ones \(6\d%\); it was never vacuumed", problem.text)
    switched_off = the_problem(engine, "autovacuum")
    for step in (*switched_off.advice, problem.advice[1]):
        run_sql(engine, step)

    eventually(lambda: found(engine, topics=frozenset()) == [])


def test_counts_that_are_off(engine: Engine, database_url: URL) -> None:
    run_sql(engine, f'ALTER DATABASE "{database_url.database}" SET track_counts = off')

    assert "track_counts is off" in the_problem(create_engine(database_url, poolclass=NullPool), "autovacuum").text


# -- servers of the tests' own


@pytest.fixture(scope="module")
def primary() -> Iterator[LocalPostgres]:
    settings = {"max_prepared_transactions": "2", "autovacuum_naptime": "1h"}
    with LocalPostgres(durable=False, settings=settings) as primary:
        migrate(primary.url())
        yield primary


@pytest.fixture
def alone(primary: LocalPostgres) -> Engine:
    return create_engine(primary.url(), poolclass=NullPool)


@pytest.mark.slow
def test_a_prepared_transaction_that_nobody_commits(alone: Engine) -> None:
    run_sql(alone, "BEGIN; INSERT INTO job (topic) VALUES ('t'); PREPARE TRANSACTION 'it''s mine'")

    problem = the_problem(alone, "old transactions", old=NOW)
    assert re.search(r"prepared by postgres, has been waiting for (0|\d+s)\b", problem.text)
    run_sql(alone, problem.advice[0].partition(" or ")[2])

    assert found(alone, "old transactions", old=NOW) == []


def test_autovacuum_that_is_off(alone: Engine) -> None:
    run_sql(alone, "ALTER SYSTEM SET autovacuum = off")
    run_sql(alone, "SELECT pg_reload_conf()")

    problem = soon(alone, "autovacuum")
    assert problem.text == "it is off in the whole server"
    for step in problem.advice[0].split(", then "):
        run_sql(alone, step)

    eventually(lambda: found(alone, "autovacuum") == [])


@pytest.mark.slow
def test_a_standby_is_told_from_its_primary_and_holds_vacuum_back_while_it_is_away(
    primary: LocalPostgres, alone: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"max_prepared_transactions": "2", "hot_standby_feedback": "on", "wal_receiver_status_interval": "1s"}
    with LocalPostgres(durable=False, settings=settings, standby_of=primary) as standby:
        there = create_engine(standby.url(), poolclass=NullPool)
        assert "is on a standby, which takes no writes" in the_problem(there, "database").text
        assert [one.level for one in found(there, topics=frozenset())] == [Level.PROBLEM]
        eventually(lambda: slot_remembers(alone))
        assert found(alone, "old transactions", old=NOW) == []
        with monkeypatch.context() as strict:
            strict.setattr(checks, "BEHIND", 0)
            assert "reports a query that is" in found(alone, "old transactions", old=NOW)[0].text

    problem = soon(alone, "old transactions", old=NOW)
    assert "is kept for a standby that is away" in problem.text
    run_sql(alone, problem.advice[1].partition(": ")[2])
    assert found(alone, "old transactions", old=NOW) == []


def slot_remembers(engine: Engine) -> bool:
    with engine.connect() as connection:
        return bool(connection.scalar(text("SELECT count(*) FROM pg_replication_slots WHERE xmin IS NOT NULL")))
