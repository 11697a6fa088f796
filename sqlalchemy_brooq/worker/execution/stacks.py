"""Finds out, from another thread, which line a handler is executing."""

from __future__ import annotations

import asyncio
import inspect
import traceback
from collections.abc import Iterator
from itertools import dropwhile
from types import FrameType
from typing import Final

from sqlalchemy_brooq.telemetry.logs import format_traceback
from sqlalchemy_brooq.util.compat import thread_frames

_RUNNER_MODULE: Final = "sqlalchemy_brooq.worker.execution.runner"


def format_handler_stack(thread_id: int, task: asyncio.Task[None] | None, delegated_thread_id: int) -> str:
    """Return the stack of a running handler, without the worker's frames above it.

    A suspended coroutine is on no thread's stack, so its frames come from its *task*. The thread has the frames of a
    sync handler, and those of an async handler that blocks its event loop. The stack continues in the thread that runs
    a sync function for an async handler, if there is one. That thread may outlive the task.
    """
    delegated = list(dropwhile(_is_thread_setup, thread_frames(delegated_thread_id)))
    if delegated and task is None:
        return format_frames(delegated)
    suspended = list(_suspended_frames(task and task.get_coro()))
    frames = suspended + delegated if suspended else thread_frames(thread_id)
    from_runner = dropwhile(lambda frame: _module(frame) != _RUNNER_MODULE, frames)
    from_handler = list(dropwhile(lambda frame: _module(frame).startswith("sqlalchemy_brooq."), from_runner))
    return format_frames(from_handler or frames)


def format_frames(frames: list[FrameType]) -> str:
    """Format *frames* like the body of a traceback."""
    summary = traceback.StackSummary.extract((frame, frame.f_lineno) for frame in frames)
    return "".join(summary.format()).rstrip() or "  (unknown)"


def as_traceback(stack: str, error: BaseException) -> str:
    """Return the traceback that *error* would have if it had been raised at the end of *stack*."""
    return f"Traceback (most recent call last):\n{stack}\n{format_traceback(error)}"


def _suspended_frames(awaitable: object) -> Iterator[FrameType]:
    while inspect.iscoroutine(awaitable) and not awaitable.cr_running and (frame := awaitable.cr_frame):
        yield frame
        awaitable = awaitable.cr_await


def _is_thread_setup(frame: FrameType) -> bool:
    return _module(frame).partition(".")[0] in ("threading", "concurrent", "sqlalchemy_brooq")


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
