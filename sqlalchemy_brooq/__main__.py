"""Entry point of ``brooq-worker`` and ``python -m sqlalchemy_brooq``."""

from __future__ import annotations

import atexit
import threading
from typing import Final

from sqlalchemy_brooq import cli
from sqlalchemy_brooq.util.compat import run_exit_functions
from sqlalchemy_brooq.util.forks import exit_process
from sqlalchemy_brooq.util.log import log

_THREAD_EXIT_TIMEOUT: Final = 3.0


def main() -> None:
    """Run the command, and exit within a few seconds even if threads are still running.

    At exit, Python waits for the threads that handlers have started, for example with ``asyncio.to_thread``.
    """
    try:
        cli.main(prog_name="brooq-worker")
    finally:
        if threading.active_count() > 1:
            _schedule_forced_exit()


def _schedule_forced_exit() -> None:
    def abandon_threads() -> None:
        names = {thread.name for thread in threading.enumerate() if thread is not threading.main_thread()}
        running = sorted(name for name in names if not name.startswith("brooq-"))
        log.error("exiting with threads still running: %s", ", ".join(running))
        atexit.unregister(fallback.cancel)
        try:
            run_exit_functions()
        finally:
            exit_process(SystemExit(1))

    # The application's atexit functions may wait for the same threads.
    fallback = threading.Timer(2 * _THREAD_EXIT_TIMEOUT, exit_process, [SystemExit(1)])
    for timer in (threading.Timer(_THREAD_EXIT_TIMEOUT, abandon_threads), fallback):
        timer.name, timer.daemon = "brooq-exit", True
        timer.start()
        atexit.register(timer.cancel)  # registered last, so called as soon as all threads have finished


if __name__ == "__main__":
    main()
