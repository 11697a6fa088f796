"""The pytest plugin provides its fixtures without slowing down unrelated test runs."""

from __future__ import annotations

from pathlib import Path

import pytest
from sqlalchemy import URL, Engine

from tests.support.pytest_projects import Project
from tests.support.queues import count_rows

pytestmark = pytest.mark.extended

SHOP = """\
import os
import sqlalchemy_brooq as brooq
from sqlalchemy import create_engine

engine = create_engine(os.environ["DATABASE_URL"])
queue = brooq.Queue(engine)

@queue.handler("greet")
def greet(claim):
    queue.enqueue(brooq.Job("greeted"))
"""
CONFTEST = """\
import pytest
import shop

@pytest.fixture
def brooq_queue():
    return shop.queue
"""
TESTS = """\
import shop
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import assert_enqueued, drain, enqueued

def test_it_greets(brooq_session):
    shop.queue.enqueue(Job("greet"))
    drain(brooq_session, shop.queue)
    assert_enqueued(brooq_session, "greeted")

def test_it_finds_nothing(brooq_session):
    assert enqueued(brooq_session) == []
    assert_enqueued(brooq_session, "greeted")
"""
UNRELATED_TESTS = """\
import sys

def test_only_plugin_is_imported():
    assert "pytest_brooq" in sys.modules
    assert not {"sqlalchemy", "sqlalchemy_brooq", "alembic"} & sys.modules.keys()
"""


@pytest.fixture
def project(tmp_path: Path, installed: Path) -> Project:
    return Project(tmp_path, installed)


def test_project_without_queue(project: Project) -> None:
    project.write(test_a=UNRELATED_TESTS, test_b="def test_needs_queue(brooq_session): ...")

    output = project.pytest("-q")

    assert "1 passed, 1 error" in output
    assert "define a fixture brooq_queue in your conftest.py that returns it" in output
    assert "Traceback" not in output


def test_session_fixture_rolls_back(tmp_path: Path, installed: Path, engine: Engine, database_url: URL) -> None:
    project = Project(tmp_path, installed, database_url)
    project.write(shop=SHOP, conftest=CONFTEST, test_shop=TESTS)

    output = project.pytest("-q")

    assert "1 failed, 1 passed" in output
    # The traceback points at the test's assertion and hides the helper's frames.
    assert (
        '>       assert_enqueued(brooq_session, "greeted")\nE       AssertionError: expected a job with topic' in output
    )
    assert "E       no jobs were enqueued\n" in output
    assert "assertions.py" not in output
    assert count_rows(engine, "job") == 0
