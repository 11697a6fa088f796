"""The program ``brooq-worker``, which is also ``python -m sqlalchemy_brooq``.

At its end, Python waits for threads, such as those of ``asyncio.to_thread``. Handlers may have started some that run
for long, but a worker has to end in time.
"""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable
from typing import Final

from sqlalchemy_brooq.cli import main
from sqlalchemy_brooq.util.compat import run_exit_functions
from sqlalchemy_brooq.util.forks import exit_process
from sqlalchemy_brooq.util.log import log

PATIENCE: Final = 3.0
"""Seconds that the threads have to end after the command."""


def program() -> None:
    """Run the command, and end the process a few seconds later at most if threads still run."""
    try:
        main(prog_name="brooq-worker")
    finally:
        if threading.active_count() > 1:  # Python may wait for any of them: also for daemons, if they are a pool's
            _limit_the_end()


def _limit_the_end() -> None:
    waited = threading.Event()
    atexit.register(waited.set)  # registered last, it is called first, as soon as all threads have ended

    def leave_threads() -> None:
        names = {thread.name for thread in threading.enumerate() if thread is not threading.main_thread()}
        theirs = ", ".join(sorted(name for name in names if not name.startswith("brooq-")))
        log.error("the process ends, although these threads still run: %s", theirs)
        atexit.unregister(waited.set)
        run_exit_functions()

    # One of the program's functions for the exit may wait for the same threads.
    for patience, last in ((PATIENCE, leave_threads), (2 * PATIENCE, lambda: None)):
        threading.Thread(target=_end_after, args=[waited, patience, last], name="brooq-end", daemon=True).start()


def _end_after(waited: threading.Event, patience: float, last: Callable[[], None]) -> None:
    if not waited.wait(patience):
        try:
            last()
        finally:
            exit_process(SystemExit(1))


if __name__ == "__main__":
    program()
