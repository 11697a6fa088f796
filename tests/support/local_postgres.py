"""The embedded server, extended for tests with in-memory data, standbys and crashes."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from sqlalchemy_brooq.db.embedded import EmbeddedPostgres
from tests.support.processes import is_alive

#: synchronous_commit stays on: it is nearly free without fsync, and lets commits survive `LocalPostgres.kill`.
NON_DURABLE_SETTINGS = {"fsync": "off", "full_page_writes": "off", "max_wal_size": "128MB"}
#: Creating a database takes 7 ms in memory and up to 300 ms on disk, even without fsync.
RAM_DISK = "/dev/shm"  # noqa: S108
MIN_FREE_BYTES = 1 << 30
#: Seconds that backends get to notice that the postmaster has died.
BACKEND_EXIT_TIMEOUT = 1.0


class LocalPostgres(EmbeddedPostgres):
    """A PostgreSQL server for tests.

    Args:
        durable: If false, disable ``fsync`` and keep the data in memory if there is room.
        settings: Server settings.
        listen_addresses: TCP addresses to listen on in addition to the socket.
        port: The port.
        standby_of: A running server to replicate. The standby is read-only until ``pg_promote()`` is called.
    """

    def __init__(
        self,
        *,
        durable: bool = True,
        settings: Mapping[str, str] | None = None,
        listen_addresses: str = "",
        port: int = 5432,
        standby_of: EmbeddedPostgres | None = None,
    ) -> None:
        defaults = {} if durable else NON_DURABLE_SETTINGS
        super().__init__(settings={**defaults, **(settings or {}), "listen_addresses": listen_addresses}, port=port)
        self._durable = durable
        self._primary = standby_of

    @property
    def pid(self) -> int:
        """The process ID of the postmaster."""
        assert self.running
        return int(self._read_pid_file().split()[0])

    def kill(self) -> None:
        """Send SIGKILL to the postmaster and wait for its backends to exit, so that the server can be restarted."""
        postmaster = self.pid
        os.kill(postmaster, signal.SIGSTOP)  # no new backends while they are being listed
        backends = _child_pids(postmaster)
        os.kill(postmaster, signal.SIGKILL)
        deadline = time.monotonic() + BACKEND_EXIT_TIMEOUT
        while backends := [pid for pid in backends if is_alive(pid)]:
            if time.monotonic() > deadline:
                with suppress(ProcessLookupError):
                    os.kill(backends[0], signal.SIGKILL)
            time.sleep(0.01)
        self.stop()

    def _create_data_directory(self) -> Path:
        if not self._durable and os.access(RAM_DISK, os.W_OK) and shutil.disk_usage(RAM_DISK).free >= MIN_FREE_BYTES:
            return self._create_temp_directory(RAM_DISK)
        return super()._create_data_directory()

    def _init_command(self) -> list[str]:
        if self._primary is None:
            return super()._init_command()
        return [
            f"{self._bin_directory}/pg_basebackup",
            f"--dbname=host={self._primary.directory} port={self._primary.port} user=postgres",
            f"--slot={self.directory.name.replace('-', '_')}",
            "--create-slot",
            "--checkpoint=fast",
            "--write-recovery-conf",
            "--no-sync",
        ]


@contextmanager
def frozen(server: LocalPostgres) -> Iterator[None]:
    """Freeze all processes of *server*."""
    postmaster = server.pid
    os.kill(postmaster, signal.SIGSTOP)  # no new backends while they are being listed
    backends = _child_pids(postmaster)
    try:
        _signal_all(backends, signal.SIGSTOP)
        yield
    finally:
        _signal_all([*backends, postmaster], signal.SIGCONT)


def _signal_all(pids: list[int], signum: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):  # a backend may have been about to exit
            os.kill(pid, signum)


def _child_pids(pid: int) -> list[int]:
    if sys.platform == "linux":
        output = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    else:
        output = subprocess.check_output(["pgrep", "-P", str(pid)], text=True)
    return [int(child) for child in output.split()]
