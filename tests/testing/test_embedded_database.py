"""The fixtures of the pytest plugin that start a PostgreSQL server."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.pytest_projects import Project

pytestmark = pytest.mark.slow


def test_embedded_database_fixtures(tmp_path: Path, installed: Path) -> None:
    project = Project(tmp_path, installed)
    project.write(
        test_it="""
import pytest
import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import run_job

brooq.set_schema("queue")
queue = brooq.Queue()

@queue.task
def greet(name: str): ...

@pytest.fixture
def brooq_queue(brooq_engine):
    queue.bind(brooq_engine)
    return queue

def test_it(brooq_session, brooq_database_url):
    assert "%" not in brooq_database_url
    assert run_job(brooq_session, queue, greet.job("Ada")).outcome == "done"
"""
    )

    output = project.pytest("-q")

    assert output.endswith("exit code 0"), output
