"""The threads of a worker: which there are, and a system that has no more of them."""

from __future__ import annotations

import threading

import pytest


def brooq_threads() -> set[str]:
    return {thread.name for thread in threading.enumerate() if thread.name.startswith("brooq")}


def fail_thread_start(patch: pytest.MonkeyPatch, *names: str) -> None:
    """Let the threads of these names not start, as where the system has no more of them."""
    begin = threading.Thread.start

    def start(thread: threading.Thread) -> None:
        if thread.name in names:
            raise RuntimeError("can't start new thread")
        begin(thread)

    patch.setattr(threading.Thread, "start", start)
