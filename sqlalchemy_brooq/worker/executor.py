"""Distributes attempts to slots: plain handlers run on threads, ``async def`` handlers in an event loop.

`running` runs a single attempt.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Final

from sqlalchemy_brooq.errors import Shutdown
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.attempt import Attempt, AttemptTracker, Stage
from sqlalchemy_brooq.worker.eventloop import HandlerLoop, HandlerTask
from sqlalchemy_brooq.worker.runner import Runner, stop_task

# The threads for plain handlers. They are started when they are needed, and don't keep the process alive.


Work = Callable[[], object]
_END: Final = None


class Threads:
    """Runs functions on threads, and reuses idle threads.

    A ``ThreadPoolExecutor`` can't be used: Python waits for its threads at exit, and a handler may never end.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._queue: SimpleQueue[Work | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._busy = 0
        self._told = False

    def submit(self, work: Work) -> None:
        """Run *work*, which must not raise, on an idle or a new thread.

        If the system allows no more threads, *work* waits until one is idle.

        Raises:
            RuntimeError: There is no thread at all; *work* is not run.
        """
        with self._lock:
            if self._busy >= len(self._threads):
                self._grow()
            self._busy += 1
        self._queue.put(work)

    def close(self, timeout: float) -> bool:
        """End all threads; return False if some still run after *timeout* seconds."""
        with self._lock:
            threads, self._threads = self._threads, []
        for _ in threads:
            self._queue.put(_END)
        until = time.monotonic() + timeout
        for thread in threads:
            thread.join(max(0.0, until - time.monotonic()))
        return not any(thread.is_alive() for thread in threads)

    def _grow(self) -> None:
        thread = threading.Thread(target=self._work, name=f"brooq-{self._name}-{len(self._threads)}", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            if not self._threads:
                raise
            if not self._told:
                self._told = True
                log.error("only %d threads can be had for handlers (%s): jobs wait for them", len(self._threads), error)
        else:
            self._threads.append(thread)

    def _work(self) -> None:
        while True:
            work = self._queue.get()
            if work is _END:
                return
            try:
                work()
            except BaseException:  # noqa: BLE001 - a thread's top: the work was to catch everything
                log.exception("a piece of work raised on thread %s", threading.current_thread().name)
            finally:
                with self._lock:
                    self._busy -= 1


SHUTDOWN_MESSAGE: Final = "the worker is stopping, and its grace period is over"

_handling: Final[contextvars.ContextVar[str]] = contextvars.ContextVar("brooq_handling", default="")
"""The name of the worker that runs the current handler."""

StartTask = Callable[[asyncio.AbstractEventLoop], asyncio.Task[None]]


def in_handler_of(worker: str) -> bool:
    """Return whether the caller runs in a handler of *worker*."""
    return _handling.get() == worker


class Executor:
    """Runs attempts in free slots, in the order in which they were submitted.

    Args:
        desk: Records what happens to attempts.
        runner: Runs one attempt.
        loop: The event loop for ``async def`` handlers.
        slots: The number of handlers that may run at the same time.
        prefetch: The number of further jobs that may wait here for a slot.
    """

    def __init__(
        self, tracker: AttemptTracker, runner: Runner, loop: HandlerLoop, slots: int, prefetch: int = 0
    ) -> None:
        self._tracker = tracker
        self._reporter = tracker.reporter
        self._runner = runner
        self._loop = loop
        self._slots = slots
        self._capacity = slots + prefetch
        self._threads = Threads("handler")
        # The context variables from when the queue was started. Each attempt gets a copy.
        self._context = contextvars.copy_context()
        self._context.run(_handling.set, tracker.worker)
        self._change = threading.Condition()
        self._waiting: deque[Attempt] = deque()
        self._running: dict[Attempt, None] = {}
        self._hurried = False
        self._admitting = True
        self.broken = False
        """Whether the event loop of the ``async def`` handlers was closed while the worker runs."""

    def start(self) -> None:
        """Start the event loop. Threads are started when they are needed."""
        self._loop.start()

    @property
    def healthy(self) -> bool:
        """Whether ``async def`` handlers can still be run."""
        return not self.broken and self._loop.alive

    def free(self) -> int:
        """Return how many more attempts can be submitted."""
        if not self.healthy:
            return 0
        with self._change:
            return self._capacity - len(self._running) - len(self._waiting)

    def running(self) -> list[Attempt]:
        """Return the attempts whose handlers run, including those that the engine has given up."""
        with self._change:
            return list(self._running)

    def submit(self, attempts: Sequence[Attempt]) -> None:
        """Run newly claimed attempts, or let them wait for a slot."""
        with self._change:
            self._waiting.extend(attempts)
            ready = self._admit()
        self._begin(ready)

    def run_inline(self, attempt: Attempt) -> StartTask | None:
        """Run an attempt for the testing kit, which has started it already, without a slot.

        A plain handler runs in the calling thread. For an async one, a function is returned that starts its task.
        """
        self._reporter.began([attempt.claim])
        if attempt.handler.is_async:
            return partial(self._start_task, attempt)
        self._run_plain(attempt)
        return None

    def stop_admitting(self) -> None:
        """Start no more attempts. Those that wait, or are submitted from now on, stay until `drop_waiting` is
        called.
        """
        with self._change:
            self._admitting = False

    def drop_waiting(self) -> list[Attempt]:
        """Remove and return the attempts that wait for a slot."""
        with self._change:
            waiting = list(self._waiting)
            self._waiting.clear()
        return waiting

    def interrupt(self) -> None:
        """Interrupt all running handlers with `Shutdown`."""
        for attempt in self.running():
            attempt.interrupt(Shutdown(SHUTDOWN_MESSAGE))

    def drain(self, grace: float, obey: float) -> None:
        """Wait up to *grace* seconds for the running handlers, interrupt the others, and wait up to *obey* seconds
        for them. A ``KeyboardInterrupt`` ends the grace period, and is raised afterwards.
        """
        try:
            with self._change:
                self._change.wait_for(lambda: self._hurried or not self._running, grace)
        finally:
            self.interrupt()
            with self._change:
                self._change.wait_for(lambda: not self._running, obey)

    def force_stop(self) -> None:
        """End the grace period of a running `drain`."""
        with self._change:
            self._hurried = True
            self._change.notify_all()

    def close(self, timeout: float) -> bool:
        """End the threads and the event loop; return False if a handler still runs on one of them after *timeout*
        seconds.
        """
        threads = self._threads.close(timeout)
        return self._loop.close(timeout) and threads

    def _admit(self) -> list[Attempt]:
        """Move waiting attempts into free slots, and return them. Attempts that were concluded while they waited are
        dropped.
        """
        ready: list[Attempt] = []
        while self._admitting and self._waiting and len(self._running) < self._slots:
            attempt = self._waiting.popleft()
            if attempt.start():
                self._running[attempt] = None
                ready.append(attempt)
        return ready

    def _begin(self, attempts: Sequence[Attempt]) -> None:
        """Run attempts that have a slot."""
        if not attempts:
            return
        self._reporter.began([attempt.claim for attempt in attempts])
        in_loop = [attempt for attempt in attempts if attempt.handler.is_async]
        on_threads = attempts if not in_loop else [attempt for attempt in attempts if not attempt.handler.is_async]
        if in_loop:
            try:
                self._loop.call(partial(self._start_tasks, in_loop))
            except RuntimeError as error:
                self._loop_is_gone(in_loop, error)
        for place, attempt in enumerate(on_threads):
            try:
                self._threads.submit(partial(self._run_plain, attempt))
            except RuntimeError:  # no thread can be had
                self._give_back(on_threads[place:], is_async=False)
                raise

    def _loop_is_gone(self, attempts: Sequence[Attempt], error: RuntimeError) -> None:
        """Requeue attempts whose event loop was closed, and accept no more. Only a restart of the worker helps."""
        if not self.broken:
            log.error("the event loop that the handlers ran in is gone (%s): nothing more is claimed", error)
        self.broken = True
        self._give_back(attempts, is_async=True)

    def _give_back(self, attempts: Sequence[Attempt], *, is_async: bool) -> None:
        """Requeue attempts that have a slot and can't be started, and then those of the same kind that get their
        slots.
        """
        pending = deque(attempts)
        # A loop and no recursion, since thousands may wait for a slot.
        while pending:
            attempt = pending.popleft()
            self._tracker.release(attempt)
            following = self._release(attempt)
            alike = [one for one in following if one.handler.is_async is is_async]
            self._reporter.began([one.claim for one in alike])
            self._begin([one for one in following if one.handler.is_async is not is_async])
            pending.extend(alike)

    def _release(self, attempt: Attempt) -> list[Attempt]:
        """Free the slot of *attempt*, and return the attempts that have got a slot now."""
        self._reporter.attempted(attempt.claim, time.monotonic() - attempt.started_at)
        self._make_sure_of(attempt)
        with self._change:
            self._running.pop(attempt, None)
            ready = self._admit() if self._waiting else []
            idle = not self._running
            if idle:
                self._change.notify_all()
        if idle or attempt.stage is Stage.OVER:  # otherwise the write of its outcome wakes the pump
            self._tracker.outcomes.wake()
        return ready

    def _make_sure_of(self, attempt: Attempt) -> None:
        """Settle an attempt as failed if its handler has ended without an outcome, because of an error in the
        engine.

        Otherwise its lease would be renewed forever.
        """
        if attempt.given_up or attempt.stage is Stage.OVER or attempt.outcome is not None:
            return
        attempt.conclude()
        self._tracker.fail(attempt, RuntimeError("the engine failed on how the handler ended; its log says more"))

    # -- plain handlers, on threads

    def _run_plain(self, attempt: Attempt) -> None:
        """Run *attempt*, and then on the same thread the attempts that get its slot, which is faster than another
        thread.
        """
        following: Attempt | None = attempt
        while following is not None:
            attempt = following
            try:
                self._context.copy().run(self._runner.called, attempt)
            except BaseException:
                self._begin(self._release(attempt))
                raise
            following = self._follow(self._release(attempt))

    def _follow(self, ready: list[Attempt]) -> Attempt | None:
        """Return the first of *ready* if it has a plain handler, to run it on this thread. Start the others."""
        if not ready:
            return None
        if ready[0].handler.is_async:
            self._begin(ready)
            return None
        self._begin(ready[1:])
        self._reporter.began([ready[0].claim])
        return ready[0]

    # -- async def handlers, in the loop

    def _start_tasks(self, attempts: Sequence[Attempt], loop: asyncio.AbstractEventLoop) -> None:
        """Start a task for each of *attempts*. Called in the loop's thread."""
        for attempt in attempts:
            self._start_task(attempt, loop)

    def _start_task(self, attempt: Attempt, loop: asyncio.AbstractEventLoop) -> asyncio.Task[None]:
        work, loop_ends = self._runner.awaited(attempt, self._ended), partial(self._loop_ends, attempt)
        attempt.task = task = HandlerTask(work, loop, self._context.copy(), loop_ends)
        attempt.stop = stop_task
        if (cause := attempt.claim.cause) is not None:  # it was interrupted before the task existed
            stop_task(attempt, cause)
        return task

    def _loop_ends(self, attempt: Attempt) -> None:
        """Let *attempt*, whose task is about to be canceled, end as if the worker was stopping."""
        self._loop.ends()
        attempt.stop = None  # canceled twice, it could not clean up
        attempt.interrupt(Shutdown("the program has ended the event loop of its handlers"))

    def _ended(self, attempt: Attempt) -> None:
        self._begin(self._release(attempt))
