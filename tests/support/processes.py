"""Inspect processes, and run Python as another user."""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import psutil
import psycopg
import pytest
from sqlalchemy import URL

ROOT = Path(__file__).parents[2]
IS_ROOT = os.geteuid() == 0
needs_root = pytest.mark.skipif(not IS_ROOT, reason="only root can become another user")


def is_alive(pid: int) -> bool:
    """Return whether *pid* is running. A zombie is not."""
    if sys.platform != "linux":
        with suppress(ProcessLookupError):
            os.kill(pid, 0)
            return True
        return False
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def kill_with_workers(command: subprocess.Popen[Any]) -> None:
    """Send SIGKILL to *command* and to the workers that it supervises, which would otherwise stop gracefully."""
    if command.poll() is not None:
        return
    with suppress(psutil.NoSuchProcess):
        supervisor = psutil.Process(command.pid)
        supervisor.suspend()  # so that it starts no replacement
        for child in supervisor.children():
            with suppress(psutil.NoSuchProcess, psutil.AccessDenied, ProcessLookupError):
                if "BROOQ_SUPERVISOR" in child.environ():
                    os.killpg(child.pid, signal.SIGKILL)
    command.kill()
    command.wait()


def as_nobody() -> dict[str, Any]:
    """Return the arguments with which `subprocess` runs a command as an ordinary user; needs root."""
    entry = pwd.getpwnam("nobody")
    return {"user": entry.pw_uid, "group": entry.pw_gid, "extra_groups": [], "cwd": "/"}


@cache
def python_for_nobody() -> str | None:
    """Return an interpreter with which the user ``nobody`` can import this checkout, if there is one.

    The current interpreter may be in a private home directory.
    """
    version = f"python3.{sys.version_info.minor}"
    for python in (sys.executable, shutil.which(version, path="/usr/bin:/usr/local/bin")):
        if python and _succeeds([python, "-c", "import psycopg, sqlalchemy_brooq.db.embedded"]):
            return python
    return None


def checkout_environment() -> dict[str, str]:
    """Return an environment in which another interpreter finds this checkout and its dependencies."""
    paths = [
        str(ROOT),
        str(ROOT / "sqlalchemy_brooq/plugins"),
        *(path for path in sys.path if path.endswith("-packages")),
    ]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths), "PYTHONDONTWRITEBYTECODE": "1"}


def _succeeds(command: list[str]) -> bool:
    try:
        result = subprocess.run(command, env=checkout_environment(), capture_output=True, check=False, **as_nobody())
    except OSError:
        return False
    return result.returncode == 0


def query_scalar(url: URL, statement: str) -> Any:
    conninfo = url.set(drivername="postgresql").render_as_string(hide_password=False)
    with psycopg.connect(conninfo, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None  # type: ignore[index]
