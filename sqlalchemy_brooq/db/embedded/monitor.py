"""Runs PostgreSQL on behalf of the parent process, and cleans up when the parent exits.

This is a separate script for two reasons: running code between fork and exec is only safe in a single-threaded process,
and Linux sends the parent-death signal when the *thread* that forked exits. It may only import the standard library.
"""

from __future__ import annotations

import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from typing import Any, Final

PARENT_CHECK_INTERVAL: Final = 0.2
FAST_SHUTDOWN_TIMEOUT: Final = 10.0
_PR_SET_PDEATHSIG: Final = 1


@dataclass
class Monitor:
    """Runs commands in order and forwards shutdown signals to them.

    Args:
        parent_pid: The process whose exit shuts the server down.
        commands: The commands to run. The last one is the server.
        directories: Directories to remove if the parent has exited.
        options: The `subprocess` arguments that select the user and the inherited descriptors.
    """

    parent_pid: int
    commands: list[list[str]]
    directories: list[str]
    options: dict[str, Any]
    _child: subprocess.Popen[bytes] | None = None
    _stop_signal: int | None = None
    _orphaned_at: float | None = None

    def run(self) -> None:
        """Run the commands until one fails or a shutdown is requested."""
        self._install_signal_handlers()
        for command in self.commands:
            # preexec_fn runs after the change of user, which would clear the parent-death signal.
            self._child = subprocess.Popen(command, preexec_fn=_exit_with_monitor, **self.options)  # noqa: S603, PLW1509
            if self._stop_signal:
                self._forward(self._stop_signal)
            if self._child.wait() or self._stop_signal:
                break
        if os.getppid() != self.parent_pid:
            for directory in self.directories:
                shutil.rmtree(directory, ignore_errors=True)

    def _install_signal_handlers(self) -> None:
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
            signal.signal(signum, self._forward)
        signal.signal(signal.SIGALRM, self._check_parent)
        signal.setitimer(signal.ITIMER_REAL, PARENT_CHECK_INTERVAL, PARENT_CHECK_INTERVAL)
        # The signal mask is inherited from the thread that started this process.
        signal.pthread_sigmask(signal.SIG_SETMASK, [])

    def _check_parent(self, _signum: int, _frame: object) -> None:
        if os.getppid() != self.parent_pid:
            self._orphaned_at = self._orphaned_at or time.monotonic()
            timed_out = time.monotonic() - self._orphaned_at > FAST_SHUTDOWN_TIMEOUT
            self._forward(signal.SIGQUIT if timed_out else signal.SIGINT)

    def _forward(self, signum: int, _frame: object = None) -> None:
        self._stop_signal = signum
        if self._child is not None:
            self._child.send_signal(signum)


def _exit_with_monitor() -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGINT)


if __name__ == "__main__":
    Monitor(**json.loads(sys.argv[1])).run()
