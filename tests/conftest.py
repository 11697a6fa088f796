"""Common fixtures. Each test gets its own database on a shared server (see `tests.support.postgres`)."""

from __future__ import annotations

import compileall
import gc
import os
import re
import signal
import tempfile
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, settings
from sqlalchemy import URL, Engine, NullPool, create_engine
from sqlalchemy.orm import Session

from tests.support.commands import environment
from tests.support.databases import Admin, fresh_database
from tests.support.engines import make_engine
from tests.support.local_postgres import LocalPostgres
from tests.support.processes import ROOT

# For subprocesses. In this process, pytest's "filterwarnings" turns every warning into an error.
DEPRECATIONS_ARE_ERRORS: Final = "error::DeprecationWarning,error::PendingDeprecationWarning"
EXCLUDED_TIERS: Final = {
    "not extended and not slow": ("extended", "slow"),
    "extended and not slow": ("slow",),
    "not slow": ("slow",),
}
"""The tiers that each ``-m`` option in tox.ini leaves out."""
TIER_OF_FILE: Final = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.(extended|slow)\b", re.MULTILINE)

if TYPE_CHECKING:  # the module differs between versions of pytest-postgresql
    from pytest_postgresql.executors import NoopExecutor


def pytest_configure(config: pytest.Config) -> None:
    """Configure Hypothesis and the subprocesses that tests start.

    Subprocesses inherit ignored signals (under nohup, or in a background job), so these are reset. They write no
    bytecode, so the package is compiled once here.
    """
    gc.set_threshold(20_000)  # with the default, garbage collection takes a seventh of the time
    os.environ["PYTHONWARNINGS"] = DEPRECATIONS_ARE_ERRORS
    # Deadlines would measure the load on the machine.
    settings.register_profile("brooq", deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.load_profile("brooq")
    for number in (signal.SIGHUP, signal.SIGINT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    if signal.getsignal(signal.SIGQUIT) is signal.SIG_IGN:
        signal.signal(signal.SIGQUIT, signal.SIG_DFL)
    if not hasattr(config, "workerinput"):
        compileall.compile_dir(ROOT / "sqlalchemy_brooq", quiet=2)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the files of a tier that ``-m`` excludes, which each pytest-xdist process would have to do.

    The browser tests are also left out if the dependency group ``slow`` is not installed.
    """
    excluded = EXCLUDED_TIERS.get(config.getoption("markexpr"), ())
    if collection_path == ROOT / "tests/web/browser" and ("slow" in excluded or not find_spec("playwright")):
        return True
    if collection_path.match("test_*.py"):
        tier = TIER_OF_FILE.search(collection_path.read_text(encoding="utf-8"))
        if tier and tier[1] in excluded:
            return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Keep tests that share a module-scoped fixture in one pytest-xdist process."""
    for item in items:
        if any(fixtures[-1].scope == "module" for fixtures in item._fixtureinfo.name2fixturedefs.values()):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))


def pytest_collection_finish() -> None:
    """Exclude the collected tests from garbage collection."""
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _commands_share_compiled_statements() -> Iterator[None]:
    with patch("sqlalchemy_brooq.cli.options.create_engine", make_engine):
        yield


@pytest.fixture
def database_url(server_url: URL, admin: Admin, migrated: NoopExecutor) -> Iterator[URL]:
    """A new, migrated database."""
    with fresh_database(admin, server_url, template=migrated.template_dbname) as url:
        yield url


@pytest.fixture
def empty_database_url(server_url: URL, admin: Admin) -> Iterator[URL]:
    """A new, empty database."""
    with fresh_database(admin, server_url, template="template0") as url:
        yield url


@pytest.fixture
def empty_engine(empty_database_url: URL) -> Engine:
    """An engine without a pool for the empty database."""
    return create_engine(empty_database_url, poolclass=NullPool)


@pytest.fixture
def engine(database_url: URL) -> Iterator[Engine]:
    """An engine for the migrated database."""
    engine = make_engine(database_url)
    yield engine
    engine.dispose()


@pytest.fixture
def session(engine: Engine) -> Iterator[Session]:
    """A session for the migrated database."""
    with Session(engine) as session:
        yield session


@pytest.fixture
def async_engine_url(database_url: URL) -> URL:
    """The URL for an `AsyncEngine`, which the test must create and dispose of in its event loop."""
    return database_url.set(drivername="postgresql+psycopg_async")


@pytest.fixture
def postgres_server() -> Iterator[LocalPostgres]:
    """A separate, empty server that the test may stop, kill and restart."""
    with LocalPostgres(durable=False) as server:
        yield server


@pytest.fixture
def clean_environment() -> Iterator[None]:
    """Unset the library's environment variables, and restore the environment afterwards."""
    with patch.dict(os.environ, environment({"QUEUE_LISTEN_ADDRESS": ""}), clear=True):
        yield


@pytest.fixture
def public_directory() -> Iterator[Path]:
    """A temporary directory that, unlike ``tmp_path``, every user can read."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        Path(directory).chmod(0o755)
        yield Path(directory)


pytest_plugins = [
    "tests.support.clocks",
    "tests.support.host",
    "tests.support.producer_app",
    "tests.support.entry_points",
    "tests.support.postgres",
    "tests.support.checks",
    "tests.support.history",
    "tests.support.testing_app",
    "tests.support.networks",
    "tests.support.alembic_projects",
    "tests.support.queues",
    "tests.support.scripts",
    "tests.support.metrics",
    "tests.support.sync_async",
    "tests.support.spans",
    "tests.support.stores",
    "tests.support.health",
    "tests.support.versions",
]
