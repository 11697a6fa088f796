"""Running a function in a forked child."""

from __future__ import annotations

import os
import signal
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from tests.support.waiting import eventually


@contextmanager
def forked(body: Callable[[], object]) -> Iterator[int]:
    """Run *body* in a forked child, and check that it exits successfully after the block."""
    pid = os.fork()
    if not pid:
        try:
            body()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    try:
        yield pid
        _, status = eventually(lambda: (result := os.waitpid(pid, os.WNOHANG)) != (0, 0) and result) or (0, -1)
        assert status == 0
    finally:
        with suppress(ProcessLookupError, ChildProcessError):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
