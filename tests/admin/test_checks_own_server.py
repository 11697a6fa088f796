"""The findings of ``brooq-worker check`` that need a server of their own."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, NullPool, create_engine, text

from sqlalchemy_brooq.admin import checks
from sqlalchemy_brooq.admin.checks import Level
from sqlalchemy_brooq.migrations import migrate
from tests.support.catalogs import run_sql
from tests.support.checks import ANY_AGE, findings_for, single_problem, wait_for_finding
from tests.support.local_postgres import LocalPostgres
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def primary() -> Iterator[LocalPostgres]:
    settings = {"max_prepared_transactions": "2", "autovacuum_naptime": "1h"}
    with LocalPostgres(durable=False, settings=settings) as primary:
        migrate(primary.url())
        yield primary


@pytest.fixture
def primary_engine(primary: LocalPostgres) -> Engine:
    return create_engine(primary.url(), poolclass=NullPool)


def test_old_prepared_transaction(primary_engine: Engine) -> None:
    run_sql(primary_engine, "BEGIN; INSERT INTO job (topic) VALUES ('t'); PREPARE TRANSACTION 'it''s mine'")

    problem = single_problem(primary_engine, "old transactions", old_transaction=ANY_AGE)
    assert re.search(r"prepared by postgres (0|\d+s)\b", problem.text)
    run_sql(primary_engine, problem.advice[0].partition(" or ")[2])

    assert findings_for(primary_engine, "old transactions", old_transaction=ANY_AGE) == []


def test_standby_and_inactive_slot(
    primary: LocalPostgres, primary_engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"max_prepared_transactions": "2", "hot_standby_feedback": "on", "wal_receiver_status_interval": "1s"}
    with LocalPostgres(durable=False, settings=settings, standby_of=primary) as standby:
        other_engine = create_engine(standby.url(), poolclass=NullPool)
        assert "is a read-only standby" in single_problem(other_engine, "database").text
        assert [finding.level for finding in findings_for(other_engine, topics=frozenset())] == [Level.PROBLEM]
        eventually(lambda: slot_has_xmin(primary_engine))
        assert findings_for(primary_engine, "old transactions", old_transaction=ANY_AGE) == []
        with monkeypatch.context() as strict:
            strict.setattr(checks, "MAX_STANDBY_LAG", 0)
            assert (
                "a query on the standby"
                in findings_for(primary_engine, "old transactions", old_transaction=ANY_AGE)[0].text
            )

    problem = wait_for_finding(primary_engine, "old transactions", old_transaction=ANY_AGE)
    assert "the inactive replication slot" in problem.text
    run_sql(primary_engine, problem.advice[1].partition(": ")[2])
    assert findings_for(primary_engine, "old transactions", old_transaction=ANY_AGE) == []


def slot_has_xmin(engine: Engine) -> bool:
    with engine.connect() as connection:
        return bool(connection.scalar(text("SELECT count(*) FROM pg_replication_slots WHERE xmin IS NOT NULL")))
