"""Helpers for testing ``brooq-worker check``."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from itertools import groupby
from operator import attrgetter
from secrets import token_hex
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine

from sqlalchemy_brooq.admin.checks import Finding, Level, run_checks
from tests.support.catalogs import run_sql
from tests.support.waiting import eventually

ANY_AGE = timedelta(0)


def findings_for(engine: Engine, check: str | None = None, **options: Any) -> list[Finding]:
    """Return the findings that are not OK, for one *check* or for all."""
    findings = run_checks(engine, **options)
    if check is not None:  # the checks run lazily, so this skips the later ones
        findings = next(group for name, group in groupby(findings, attrgetter("check")) if name == check)
    return [finding for finding in findings if finding.level is not Level.OK]


def single_problem(engine: Engine, check: str, **options: Any) -> Finding:
    """Assert that *check* reports exactly one problem, with advice, and return it."""
    __tracebackhide__ = True
    (finding,) = findings_for(engine, check, **options)
    assert finding.level is Level.PROBLEM, finding
    assert finding.advice, finding
    return finding


def wait_for_finding(engine: Engine, check: str, **options: Any) -> Finding:
    """Wait until *check* reports something, and return its first finding."""
    return eventually(lambda: findings_for(engine, check, **options))[0]


@pytest.fixture
def other_role(engine: Engine, database_url: URL) -> Iterator[Engine]:
    """An engine whose role may only select and insert jobs."""
    role = f"brooq_test_{token_hex(6)}"  # roles are shared by all databases
    run_sql(engine, f"CREATE ROLE {role} LOGIN; GRANT SELECT, INSERT ON job TO {role}")
    yield create_engine(database_url.set(username=role), poolclass=NullPool)
    run_sql(engine, f"DROP OWNED BY {role}; DROP ROLE {role}")
