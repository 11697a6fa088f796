"""Print the versions under test at the end of a compatibility run, for ``docs/reference/compatibility.md``."""

from __future__ import annotations

import os
import platform
from datetime import UTC, datetime
from importlib.metadata import version

import pytest

from tests.support.postgres import get_server_url
from tests.support.processes import query_scalar

PACKAGES = ("sqlalchemy", "alembic", "psycopg", "prometheus-client", "click")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    environment = os.environ.get("TOX_ENV_NAME", "")
    if exitstatus == 0 and environment.startswith("py3"):
        postgres = query_scalar(get_server_url(config), "SHOW server_version").split()[0]
        versions = [platform.python_version(), *map(version, PACKAGES), postgres]
        terminalreporter.line(f"| `{environment}` | {' | '.join(versions)} | {datetime.now(UTC):%Y-%m-%d} |")
