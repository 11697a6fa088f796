"""Alembic projects that are created with ``alembic init``, edited as a user would, and run through alembic's CLI."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from contextlib import chdir, redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import pytest
from alembic.config import Config, main
from alembic.util import CommandError
from sqlalchemy import URL

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.schema import REVISIONS, version_location
from tests.support.commands import environment, render_url
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT

NEWEST: Final = REVISIONS[-1]
NEXT: Final = f"brooq{len(REVISIONS) + 1:04}"
"""The name of a simulated future revision."""
LIBRARY_LOCATIONS: Final = tuple(sorted(set(map(version_location, REVISIONS))))
PROJECT_LOCATION: Final = "%(here)s/alembic/versions"
PLUGIN: Final = "alembic.autogenerate.brooq"
PLUGIN_DISABLED: Final = {"autogenerate_plugins": ["alembic.autogenerate.*", f"~{PLUGIN}"]}

_MODELS: Final = """\
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customer"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
"""
_ENV_SETUP: Final = """\
import os

import sqlalchemy_brooq as brooq
from models import Base

config = context.config
config.set_main_option("sqlalchemy.url", os.environ["DATABASE_URL"].replace("%", "%%"))
"""
_RUN_COMMANDS: Final = """\
import sys
from alembic.config import main

for command in sys.argv[1:]:
    main(command.split())
"""


def run_alembic(command: str, directory: Path, url: str | None = None) -> str:
    """Run an alembic command line in this process. Return its output, or raise ``CommandError``."""
    output = StringIO()
    with (
        chdir(directory),
        redirect_stdout(output),
        patch.object(Config, "print_stdout", lambda _, text, *args: print(text % args if args else text, file=output)),
        patch.dict(os.environ, environment({} if url is None else {"DATABASE_URL": url}), clear=True),
        patch.multiple(sys, path=[str(directory), *sys.path], dont_write_bytecode=True),
        patch.dict(sys.path_importer_cache, clear=True),  # its entry for "." is tied to one directory
        patch("logging.config.fileConfig"),  # env.py would disable the loggers of this process
    ):
        try:
            main(["--raiseerr", *command.split()])
        finally:
            sys.modules.pop("models", None)
    return output.getvalue()


class Project:
    """An application directory with an alembic project."""

    def __init__(self, directory: Path, database: URL) -> None:
        self.directory = directory
        self.database = database
        self.library = ROOT
        """The directory from which the project imports ``sqlalchemy_brooq``."""

    def init(self, template: str = "generic") -> None:
        """Create the alembic project, with one model and without the library's revisions."""
        self.alembic(f"init --template {template} alembic")
        self.write("models.py", _MODELS)
        self._substitute("alembic/env.py", r"^config = context.config\n", _ENV_SETUP)
        self.set_targets("Base.metadata")

    def set_targets(self, expression: str) -> None:
        self._substitute("alembic/env.py", r"^target_metadata = .*", f"target_metadata = {expression}")

    def add_library_revisions(self, library: tuple[str, ...] = LIBRARY_LOCATIONS) -> None:
        locations = [PROJECT_LOCATION, *library]
        if (self.directory / "pyproject.toml").exists():
            self._substitute("pyproject.toml", r"^script_location = .*", rf"\g<0>\nversion_locations = {locations}")
        else:
            options = "\n    ".join(["path_separator = newline\nversion_locations =", *locations])
            self._substitute("alembic.ini", r"^path_separator = .*", options)

    def alembic(self, *commands: str) -> str:
        """Run alembic command lines. Return their output, or raise ``CommandError``."""
        if self.library == ROOT:
            return "".join(run_alembic(command, self.directory, render_url(self.database)) for command in commands)
        # Another version of the library needs its own process.
        process = self._run_python("-c", _RUN_COMMANDS, *commands)
        assert "Traceback" not in process.stderr, process.stderr
        if process.returncode:
            raise CommandError(process.stderr.splitlines()[-1])
        return process.stdout

    def brooq_worker(self, *arguments: str) -> str:
        """Run ``brooq-worker``, which must succeed, and return its output."""
        process = self._run_python("-m", "sqlalchemy_brooq", *arguments)
        assert process.returncode == 0, process.stderr
        return process.stdout

    def autogenerate(self, message: str) -> str:
        """Autogenerate a revision and return its source."""
        before = self.revisions
        self.alembic(f"revision --autogenerate -m {message}")
        (path,) = self.revisions - before
        return path.read_text()

    @property
    def revisions(self) -> set[Path]:
        return set((self.directory / "alembic/versions").glob("*.py"))

    def write(self, file: str, text: str) -> None:
        (self.directory / file).write_text(text)

    def _substitute(self, file: str, pattern: str, replacement: str) -> None:
        text, count = re.subn(pattern, replacement, (self.directory / file).read_text(), flags=re.MULTILINE)
        assert count, f"{pattern} not found in {file}"
        self.write(file, text)

    def _run_python(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-W", "error", *arguments],
            cwd=self.directory,
            env=environment({"DATABASE_URL": render_url(self.database), "PYTHONPATH": str(self.library)}),
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )


@pytest.fixture(scope="session")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with what pip installs beside the package: the plugins and their entry points."""
    groups = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]
    directory = tmp_path_factory.mktemp("installed")
    shutil.copytree(ROOT / "sqlalchemy_brooq/plugins", directory, dirs_exist_ok=True)
    dist_info = directory / "sqlalchemy_brooq-0.dist-info"
    dist_info.mkdir()
    (dist_info / "METADATA").write_text("Metadata-Version: 2.1\nName: sqlalchemy-brooq\nVersion: 0\n")
    sections = ("\n".join([f"[{group}]", *(f"{k} = {v}" for k, v in names.items())]) for group, names in groups.items())
    (dist_info / "entry_points.txt").write_text("\n".join(sections))
    return directory


@pytest.fixture
def project(tmp_path: Path, empty_database_url: URL) -> Project:
    """An empty project directory with an empty database."""
    return Project(tmp_path, empty_database_url)


@pytest.fixture(params=["plugin", "include_object"])
def protection(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Options for ``context.configure()``, for each way of protecting the job table from autogenerate."""
    if request.param == "plugin":
        return {}
    return {"include_object": brooq.include_object, **PLUGIN_DISABLED}
