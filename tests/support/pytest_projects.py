"""An application's own test suite, which runs in a subprocess with the pytest plugin."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from sqlalchemy import URL

from tests.support.commands import environment, render_url
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT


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
