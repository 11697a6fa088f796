"""The pytest plugin provides its fixtures without slowing down unrelated test runs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import URL, Engine

from tests.support.commands import environment, render_url
from tests.support.processes import ROOT
from tests.support.queues import count_rows
from tests.support.waiting import WAIT_TIMEOUT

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


class Project:
    """A directory with an application's tests."""

    def __init__(self, directory: Path, installed: Path, database: URL | None = None) -> None:
        self._directory = directory
        self._variables = {"PYTHONPATH": f"{installed}:{ROOT}"}
        # Load only our entry point: the other installed plugins take seconds to import.
        self._variables |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "-p brooq"}
        if database is not None:
            self._variables["DATABASE_URL"] = render_url(database)

    def write(self, **files: str) -> None:
        for name, content in files.items():
            (self._directory / f"{name}.py").write_text(content)

    def python(self, *arguments: str) -> str:
        """Run Python, and return what it prints, its exit code last."""
        result = subprocess.run(
            [sys.executable, "-W", "error", *arguments],
            cwd=self._directory,
            env=environment(self._variables),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
        return f"{result.stdout}exit code {result.returncode}"

    def pytest(self, *arguments: str) -> str:
        """Run pytest without any configuration file."""
        return self.python("-m", "pytest", "-c", os.devnull, "--rootdir=.", "-p", "no:cacheprovider", *arguments)


@pytest.fixture
def project(tmp_path: Path, installed: Path) -> Project:
    return Project(tmp_path, installed)


def test_plugins_do_not_import_the_package() -> None:
    script = "import sys, alembic_brooq, pytest_brooq; assert 'sqlalchemy_brooq' not in sys.modules"

    subprocess.run([sys.executable, "-c", script], check=True, timeout=WAIT_TIMEOUT)


@pytest.mark.extended
def test_project_without_queue(project: Project) -> None:
    project.write(test_a=UNRELATED_TESTS, test_b="def test_needs_queue(brooq_session): ...")

    output = project.pytest("-q")

    assert "1 passed, 1 error" in output
    assert "define a fixture brooq_queue in your conftest.py that returns it" in output
    assert "Traceback" not in output


@pytest.mark.extended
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


@pytest.mark.slow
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
