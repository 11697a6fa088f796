"""The demo's worker processes.

A worker reads the database URL from stdin, because other users can see its arguments. It exits when stdin is closed, so
it never outlives the demo.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from typing import Final

from sqlalchemy import URL, create_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.demo import shop

#: All intervals are much shorter than the defaults, to keep the demo short.
LEASE_SECONDS: Final = 2
CONFIG: Final = brooq.Config(
    workers=4, lease=f"{LEASE_SECONDS}s", reaper_period="250ms", poll_interval="200ms", backoff_base="250ms"
)


class WorkerProcess:
    """Starts a process that runs the shop's jobs."""

    def __init__(self, name: str, url: URL) -> None:
        self.name = name
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 - closed by kill()
        self._killed = False
        self._process = subprocess.Popen(  # noqa: S603
            [sys.executable, "-P", "-m", __name__],  # -P: files in the current directory must not shadow modules
            bufsize=0,
            stdin=subprocess.PIPE,
            stderr=self._log,
            start_new_session=True,  # Ctrl-C goes to the demo only
        )
        self.pid = self._process.pid
        if self._process.stdin:
            self._process.stdin.write(f"{url.render_as_string(hide_password=False)}\n".encode())

    def check(self) -> None:
        """Raise `BrooqError` if the process has exited unexpectedly."""
        if not self._killed and (code := self._process.poll()) is not None:
            self._log.seek(0)
            last_line = self._log.read().decode(errors="replace").strip().rpartition("\n")[2]
            raise brooq.BrooqError(f"{self.name} exited unexpectedly with code {code}. {last_line}")

    def kill(self) -> None:
        """Send SIGKILL to the process and wait for it to exit."""
        self._killed = True
        with self._process:
            self._process.kill()
        self._log.close()


if __name__ == "__main__":
    shop.create_queue(create_engine(input()), CONFIG).start()
    sys.stdin.read()
    os._exit(1)
