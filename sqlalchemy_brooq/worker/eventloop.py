"""The event loop that ``async def`` handlers run in: the consumer's running loop, or a new one on a thread of its
own.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Final, TypeVar

from sqlalchemy_brooq.util.log import log

CLEAN_UP: Final = 1.0
"""Seconds that tasks have to end after they were canceled."""

T = TypeVar("T")


class HandlerLoop:
    """The handlers' event loop, for use from any thread.

    Args:
        loop: The consumer's running loop. If ``None``, `start` makes a loop on a thread of its own.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop
        self._thread: threading.Thread | None = None
        self._ending = False

    @property
    def alive(self) -> bool:
        """Whether the loop is running, or can still be started."""
        if self._ending:
            return False
        if self._thread is not None:
            return self._thread.is_alive()
        return self._loop is None or self._loop.is_running()

    def start(self) -> None:
        """Start a loop on a new thread; does nothing if the loop is the consumer's."""
        if self._loop is None:
            loop = asyncio.new_event_loop()
            thread = threading.Thread(target=self._run, args=[loop], name="brooq-loop", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # no more threads can be had
                loop.close()
                raise
            self._loop, self._thread = loop, thread

    def call(self, start: Callable[[asyncio.AbstractEventLoop], None]) -> None:
        """Call *start* with the loop, in the loop's thread.

        Raises:
            RuntimeError: The loop is closed, or about to end.
        """
        if self._loop is None or self._ending:
            raise RuntimeError("the handlers' loop was not started, or ends")
        self._loop.call_soon_threadsafe(start, self._loop)

    def ends(self) -> None:
        """Start nothing more in the loop, since the consumer's program is ending it."""
        self._ending = True

    def close(self, timeout: float) -> bool:
        """End the loop and its thread, but not a loop of the consumer's.

        Returns:
            False if the thread did not end within *timeout* seconds, because a task blocks the loop.
        """
        if self._thread is None or self._loop is None:
            return True
        self._loop.call_soon_threadsafe(self._end, self._loop)
        self._thread.join(timeout)
        return not self._thread.is_alive()

    def _end(self, loop: asyncio.AbstractEventLoop) -> None:
        self._ending = True
        loop.stop()

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        asyncio.set_event_loop(loop)
        while not self._ending:
            try:
                loop.run_forever()
            except BaseException:  # noqa: BLE001 - a thread's top: a task of a handler's own raised it
                log.exception("a task in the handlers' loop raised what would end the loop; it goes on")
        while not _cancel_leftovers(loop):
            # A task ignores its cancellation. If the loop were closed, destroying the task could keep the interpreter
            # from exiting. So it goes on, on this daemon thread.
            loop.run_forever()
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()


class HandlerTask(asyncio.Task[None]):
    """The task of an async handler. It notices that its loop ends.

    `asyncio.run` and its like cancel all tasks while the loop stands still. A handler can cancel itself only while it
    runs.

    Args:
        work: The coroutine.
        loop: The loop.
        context: The context variables.
        loop_ends: Called before the task is canceled because the loop ends.
    """

    def __init__(
        self,
        work: Coroutine[Any, Any, None],
        loop: asyncio.AbstractEventLoop,
        context: contextvars.Context,
        loop_ends: Callable[[], object],
    ) -> None:
        super().__init__(work, loop=loop, context=context)
        self._loop_ends = loop_ends

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the task."""
        if not self.get_loop().is_running():
            self._loop_ends()
        return super().cancel(msg)


def _cancel_leftovers(loop: asyncio.AbstractEventLoop) -> bool:
    """Cancel all tasks of *loop*, as `asyncio.run` does at its end; return False if some of them did not end."""
    leftovers = asyncio.all_tasks(loop)
    for task in leftovers:
        task.cancel()
    if leftovers:
        loop.run_until_complete(asyncio.wait(leftovers, timeout=CLEAN_UP))
    return all(task.done() for task in leftovers)


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that the caller runs in; ``None`` if there is none."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def resolve_future(done: Future[T], work: Callable[[], T]) -> None:
    """Run *work*, and set its result or its exception on *done*."""
    try:
        done.set_result(work())
    except BaseException as error:  # noqa: BLE001 - handed to whoever waits
        done.set_exception(error)


async def run_in_thread(work: Callable[[], T]) -> T:
    """Run *work* on a thread of its own, in a copy of the caller's context, without blocking the loop.

    ``asyncio.to_thread`` is not used, since its thread stays until the loop ends.
    """
    done: Future[T] = Future()
    context = contextvars.copy_context()

    thread = threading.Thread(target=context.run, args=[resolve_future, done, work], name="brooq-aside", daemon=True)
    thread.start()
    try:
        # The work can't be stopped: if the caller is canceled, it still runs to its end.
        return await asyncio.shield(asyncio.wrap_future(done))
    finally:
        if done.done():
            thread.join()  # it has nothing left to do
