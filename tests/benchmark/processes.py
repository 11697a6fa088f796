"""The CPU time and memory of a process together with its descendants, such as a supervisor and its workers."""

from __future__ import annotations

import math
from contextlib import suppress

import psutil


def cpu_seconds(root: int | None, excluded: int | None = None) -> float:
    """Return the CPU time of a process tree, including processes that have exited, or NaN if there is no such tree."""
    seconds = []
    for process in _tree(root) if root else []:
        with suppress(psutil.NoSuchProcess):
            if process.pid != excluded:
                times = process.cpu_times()
                seconds.append(times.user + times.system + times.children_user + times.children_system)
    return sum(seconds) if seconds else math.nan


def resident_mb(root: int) -> float:
    """Return the sum of the resident set sizes in a process tree. Shared pages count once for each process."""
    size = sum(process.memory_info().rss for process in _tree(root))
    if not size:
        raise RuntimeError("the worker has exited")
    return float(size / 2**20)


def kill_tree(root: int) -> None:
    """Kill a process tree. A signal to the process group would miss supervised workers, which have their own groups."""
    for process in _tree(root):
        with suppress(psutil.NoSuchProcess):
            process.kill()


def postmaster(backend: int) -> int | None:
    """Return the ID of PostgreSQL's main process, or ``None`` if it is not visible from here."""
    with suppress(psutil.Error):
        if (process := psutil.Process(backend)).name() == "postgres":
            return int(process.ppid())
    return None


def _tree(root: int) -> list[psutil.Process]:
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(root)
        return [process, *process.children(recursive=True)]
    return []
