"""Lists the worker's threads, and simulates the system's thread limit."""

from __future__ import annotations

import threading

import pytest


def brooq_threads() -> set[str]:
    return {thread.name for thread in threading.enumerate() if thread.name.startswith("brooq")}


def fail_thread_start(patch: pytest.MonkeyPatch, *names: str) -> None:
    """Make threads with these *names* fail to start."""
    original_start = threading.Thread.start

    def start(thread: threading.Thread) -> None:
        if thread.name in names:
            raise RuntimeError("can't start new thread")
        original_start(thread)

    patch.setattr(threading.Thread, "start", start)
