"""The event loop for async handlers, and helpers for crossing between it and threads."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, TypeVar

from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.util.platforms import new_event_loop

T = TypeVar("T")

_CANCEL_TIMEOUT: Final = 1.0
"""Seconds to wait for canceled tasks when the loop closes."""

delegated_threads: Final = contextvars.ContextVar[set[int]]("brooq_delegated_threads")
"""The `Attempt.delegated_threads` of the running async handler."""


class HandlerLoop:
    """Thread-safe access to the handlers' event loop.

    Args:
        loop: The application's running loop. By default, `start` runs a private loop in a new thread.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.loop = loop
        self._thread: threading.Thread | None = None
        self.closing = False
        self.blocked = False
        """Whether the loop has stopped running callbacks. Set by the `LoopMonitor`."""

    @property
    def alive(self) -> bool:
        """Whether the loop is running or can still be started."""
        if self.closing:
            return False
        if self._thread is not None:
            return self._thread.is_alive()
        return self.loop is None or self.loop.is_running()

    def start(self) -> None:
        """Start a private loop, unless the application has provided one."""
        if self.loop is None:
            loop = new_event_loop()
            loop.set_default_executor(_TrackingExecutor(thread_name_prefix="asyncio"))
            thread = threading.Thread(target=self._run, args=[loop], name="brooq-loop", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # thread limit reached
                loop.close()
                raise
            self.loop, self._thread = loop, thread

    def call(self, function: Callable[[asyncio.AbstractEventLoop], object]) -> None:
        """Schedule ``function(loop)`` in the loop's thread.

        Raises:
            RuntimeError: The loop is closed or closing.
        """
        if self.loop is None or self.closing:
            raise RuntimeError("the event loop is not running")
        self.loop.call_soon_threadsafe(function, self.loop)

    def close(self, timeout: float) -> None:
        """Stop a private loop and wait up to *timeout* seconds for its thread."""
        if self._thread is not None and self.loop is not None:
            self.loop.call_soon_threadsafe(self._stop, self.loop)
            self._thread.join(timeout)

    def _stop(self, loop: asyncio.AbstractEventLoop) -> None:
        self.closing = True
        loop.stop()

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        asyncio.set_event_loop(loop)
        while not self.closing:
            try:
                loop.run_forever()
            except BaseException:  # noqa: BLE001 - such as SystemExit in a task that a handler created
                log.exception("a task stopped the handlers' event loop; restarting it")
        while not _cancel_all_tasks(loop):
            # A task ignores its cancellation. Destroying it could block interpreter exit, so let it keep running in
            # this daemon thread.
            loop.run_forever()
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()


class HandlerTask(asyncio.Task[None]):
    """A task that can distinguish the shutdown of its loop from an ordinary cancellation.

    `asyncio.run` cancels the remaining tasks while the loop is stopped. Application code cancels them while it runs.
    """

    def __init__(
        self,
        coroutine: Coroutine[Any, Any, None],
        loop: asyncio.AbstractEventLoop,
        context: contextvars.Context,
        on_loop_shutdown: Callable[[], object],
    ) -> None:
        super().__init__(coroutine, loop=loop, context=context)
        self._on_loop_shutdown = on_loop_shutdown

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the task, first calling *on_loop_shutdown* if the loop has stopped."""
        if not self.get_loop().is_running():
            self._on_loop_shutdown()
        return super().cancel(msg)


class _TrackingExecutor(ThreadPoolExecutor):
    """Runs the calls of ``asyncio.to_thread``, and records which handler each thread works for."""

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        return super().submit(track_thread(partial(function, *args, **kwargs)))


def track_thread(function: Callable[[], T]) -> Callable[[], T]:
    """Wrap *function*, so that its thread is among the current handler's `delegated_threads` while it runs."""
    threads = delegated_threads.get(set())

    def call() -> T:
        threads.add(threading.get_ident())
        try:
            return function()
        finally:
            threads.discard(threading.get_ident())

    return call


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop running in this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class ThreadFuture(Future[T]):
    """The result of calling *function* on a new daemon thread.

    Unlike the threads of a ``ThreadPoolExecutor``, this thread cannot keep the process from exiting.
    """

    def __init__(self, function: Callable[[], T], name: str) -> None:
        super().__init__()
        run = contextvars.copy_context().run
        self.thread = threading.Thread(target=run, args=[self._call, function], name=f"brooq-{name}", daemon=True)
        self.thread.start()

    def _call(self, function: Callable[[], T]) -> None:
        try:
            self.set_result(function())
        except BaseException as error:  # noqa: BLE001 - re-raised by result()
            self.set_exception(error)


async def run_in_thread(function: Callable[[], T]) -> T:
    """Run *function* like ``asyncio.to_thread``, but without leaving an idle thread behind."""
    future = ThreadFuture(function, "blocking")
    result = asyncio.wrap_future(future)
    # If the caller is canceled, asyncio would log an exception as never retrieved.
    result.add_done_callback(lambda done: done.cancelled() or done.exception())
    try:
        # A thread cannot be canceled, so the function runs to completion even if the caller is canceled.
        return await asyncio.shield(result)
    finally:
        if future.done():
            future.thread.join()


def _cancel_all_tasks(loop: asyncio.AbstractEventLoop) -> bool:
    """Cancel the tasks of a stopped loop. Return whether they all finished."""
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    if tasks:
        loop.run_until_complete(asyncio.wait(tasks, timeout=_CANCEL_TIMEOUT))
    return all(task.done() for task in tasks)
