"""Differences between platforms and runtimes: Windows, gevent and eventlet."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import Final

IS_POSIX: Final = hasattr(os, "register_at_fork")
"""Whether the platform has forks and POSIX signals."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop that psycopg supports, which the default one on Windows is not."""
    return asyncio.new_event_loop() if IS_POSIX else asyncio.SelectorEventLoop()


def resident_memory() -> int:
    """Return the resident memory of this process in bytes. On POSIX systems other than Linux, return its peak."""
    import resource

    if sys.platform == "linux":  # where the peak is inherited from the parent
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def require_native_threads(error_class: type[Exception]) -> None:
    """Raise *error_class* if threads have been replaced with greenlets.

    A busy handler would then block the heartbeat and lose its lease, and locks created before the patch would deadlock.
    """
    if (gevent := sys.modules.get("gevent.monkey")) and any(map(gevent.is_module_patched, ("threading", "selectors"))):
        library = "gevent"
    elif (eventlet := sys.modules.get("eventlet.patcher")) and eventlet.is_monkey_patched("thread"):
        library = "eventlet"
    else:
        return
    raise error_class(
        f"{library} has monkey-patched this process, but a worker needs native threads and selectors:"
        " run the worker in a process that does not apply the patch"
    )
