"""Virtual environments for the peers, created on demand and cached outside the repository."""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

HOME_VARIABLE: Final = "BROOQ_BENCH_HOME"
PYTHON_VARIABLE: Final = "BROOQ_BENCH_PYTHON"
CACHE_NAME: Final = "sqlalchemy-brooq-benchmark"
VERSIONS_FILE: Final = "complete.json"
"""Written last, so an environment without it is incomplete."""
PYTHON_NAMES: Final = ("python3.13", "python3.12", "python3.14", "python3")
COMMAND_TIMEOUT: Final = 600.0
_FAILED_INSTALLS: Final[dict[Path, str]] = {}
"""Error messages by directory, so that a failed installation is not retried for every measurement."""
_PRINT_VERSION: Final = "import sys; print(*sys.version_info[:3], sep='.')"


class InstallError(RuntimeError):
    """An environment could not be created."""


@dataclass(frozen=True)
class Environment:
    """A virtual environment with pinned requirements."""

    name: str
    requirements: tuple[str, ...]
    min_python: tuple[int, int] = (3, 11)

    def python(self) -> str:
        """Return the path of the interpreter, creating the environment if necessary. Raises `InstallError`."""
        directory = self.directory
        if directory in _FAILED_INSTALLS:
            raise InstallError(_FAILED_INSTALLS[directory])
        try:
            with _locked(directory):
                if not (directory / VERSIONS_FILE).exists():
                    self._create()
        except InstallError as error:
            _FAILED_INSTALLS[directory] = str(error)
            raise
        return str(self._interpreter)

    def versions(self) -> Mapping[str, str]:
        """Return the versions of Python and of all installed packages."""
        found: dict[str, str] = json.loads((self.directory / VERSIONS_FILE).read_text())
        return found

    @property
    def directory(self) -> Path:
        key = json.dumps([self.requirements, self.min_python, platform.python_version(), platform.machine()])
        return cache_directory() / f"{self.name}-{hashlib.sha256(key.encode()).hexdigest()[:12]}"

    @property
    def _interpreter(self) -> Path:
        return self.directory / "bin" / "python"

    def _create(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)
        _run(find_python(self.min_python), "-m", "venv", str(self.directory))
        pip = (str(self._interpreter), "-m", "pip", "--disable-pip-version-check")
        _run(*pip, "install", "--quiet", *self.requirements)
        installed = json.loads(_run(*pip, "list", "--format", "json"))
        versions = {package["name"].lower(): package["version"] for package in installed}
        versions["python"] = _run(str(self._interpreter), "-c", _PRINT_VERSION).strip()
        temporary = self.directory / f"{VERSIONS_FILE}.new"
        temporary.write_text(json.dumps(versions, indent=1) + "\n")
        temporary.rename(self.directory / VERSIONS_FILE)


def cache_directory() -> Path:
    if configured := os.environ.get(HOME_VARIABLE):
        return Path(configured)
    if sys.platform == "darwin":
        return Path.home() / "Library" / "Caches" / CACHE_NAME
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / CACHE_NAME


def find_python(min_python: tuple[int, int]) -> str:
    """Return a recent enough interpreter: this one, ``BROOQ_BENCH_PYTHON``, or one from ``PATH`` or pyenv."""
    if sys.version_info >= min_python:
        return sys.executable
    for candidate in _candidates():
        version = _version(candidate)
        if version >= min_python:
            return candidate
    needed = ".".join(map(str, min_python))
    raise InstallError(f"Python {needed} or newer is required; set {PYTHON_VARIABLE} to its path")


def _candidates() -> Iterator[str]:
    if configured := os.environ.get(PYTHON_VARIABLE):
        yield configured
    yield from filter(None, map(shutil.which, PYTHON_NAMES))
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    yield from map(str, sorted(pyenv.glob("versions/3.*/bin/python")))


def _version(python: str) -> tuple[int, ...]:
    try:
        return tuple(map(int, _run(python, "-c", _PRINT_VERSION).split(".")))
    except InstallError:
        return ()


def _run(*command: str) -> str:
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT, check=True)
    except subprocess.CalledProcessError as error:
        last = (error.stderr or error.stdout).strip().splitlines()[-1:]
        raise InstallError(f"{' '.join(command)} exited with code {error.returncode}: {''.join(last)}") from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise InstallError(f"{' '.join(command)}: {error}") from error
    return result.stdout


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    directory.parent.mkdir(parents=True, exist_ok=True)
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
