"""What the doctor finds in a test's database."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from secrets import token_hex
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine

from sqlalchemy_brooq.admin import checks
from sqlalchemy_brooq.admin.checks import Finding, Level, run_checks
from tests.support.catalogs import run_sql
from tests.support.waiting import eventually

NOW = timedelta(0)


@pytest.fixture
def quick_echo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "ECHO", 0.5)


def found(engine: Engine, check: str | None = None, **expected: Any) -> list[Finding]:
    """Return what the doctor finds, but for what is fine; of one *check*, or of all."""
    findings = list(run_checks(engine, **expected))
    return [one for one in findings if one.level is not Level.OK and check in (None, one.check)]


def the_problem(engine: Engine, check: str, **expected: Any) -> Finding:
    """Return the one thing that the doctor finds about *check*; it must be a problem."""
    __tracebackhide__ = True
    (one,) = found(engine, check, **expected)
    assert one.level is Level.PROBLEM, one
    assert one.advice, one
    return one


def soon(engine: Engine, check: str, **expected: Any) -> Finding:
    """Wait until the doctor finds something about *check*, and return it."""
    return eventually(lambda: found(engine, check, **expected))[0]


@pytest.fixture
def other_role(engine: Engine, database_url: URL) -> Iterator[Engine]:
    """Somebody who may do next to nothing."""
    role = f"brooq_test_{token_hex(6)}"  # roles are the whole server's
    run_sql(engine, f"CREATE ROLE {role} LOGIN; GRANT SELECT, INSERT ON job TO {role}")
    yield create_engine(database_url.set(username=role), poolclass=NullPool)
    run_sql(engine, f"DROP OWNED BY {role}; DROP ROLE {role}")
