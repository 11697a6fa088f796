"""The faults that stop the work of a live worker, and that it reports in its row of ``brooq_worker``."""

from __future__ import annotations

from enum import StrEnum
from typing import Final


class Fault(StrEnum):
    """A part of a worker that does not work, by its name in ``/healthz``. The most important comes first."""

    DISPATCHER = "dispatcher"
    EVENT_LOOP = "eventloop"
    SCHEDULER = "scheduler"
    RESOLVER = "resolver"
    REAPER = "reaper"


_DESCRIPTIONS: Final[dict[str, str]] = {
    Fault.DISPATCHER: "cannot claim jobs",
    Fault.EVENT_LOOP: "has a blocked event loop, and claims no async jobs",
    Fault.SCHEDULER: "cannot fire schedules",
    Fault.RESOLVER: "cannot unblock the jobs that wait for a parent or a message",
    Fault.REAPER: "cannot requeue the jobs of lost workers",
}


def describe_fault(fault: str) -> str:
    """Return the words that follow the name of a worker with *fault*, which may come from a newer version."""
    return _DESCRIPTIONS.get(fault, "is unhealthy")


def advise_on_fault(fault: str) -> str:
    """Return what an operator should do about *fault*."""
    if fault == Fault.EVENT_LOOP:
        return (
            "find the blocking call in the worker's log, move it to asyncio.to_thread() or to a sync task,"
            " and restart the worker"
        )
    return (
        "find the error in the worker's log or with brooq-worker check, and remove its cause;"
        " if that does not help, restart the worker"
    )
