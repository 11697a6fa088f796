"""Lifespans that record when they are entered and left."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Generator
from contextvars import ContextVar
from typing import Any

import anyio

TRAIL: ContextVar[str] = ContextVar("trail", default="")


KINDS = ["sync", "async"]


def recording(kind: str, name: str, events: list[str], fail: str = "") -> Callable[[], Any]:
    """Return a lifespan that adds *name* to `TRAIL`, and raises before or after its yield."""

    def sync() -> Generator[None, None, None]:
        thread = threading.current_thread()
        if fail == "entry":
            raise KeyError(name)
        token = TRAIL.set(TRAIL.get() + name)
        events.append(f"+{name}")
        yield
        TRAIL.reset(token)
        assert threading.current_thread() is thread
        events.append(f"-{name}")
        if fail == "exit":
            raise KeyError(name)

    async def asynchronous() -> AsyncIterator[None]:
        async with anyio.create_task_group():  # must be left in the task that has entered it
            with contextlib.closing(steps := sync()):
                next(steps)
                yield
                next(steps, None)

    async def failing() -> AsyncIterator[None]:
        for _ in sync():
            yield

    if kind == "sync":
        return sync
    return failing if fail else asynchronous
