"""What Celery's worker does for a process: the signals at its start and its end, and the state of its threads."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import celery
from celery import signals

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import celery_support
from sqlalchemy_brooq.contrib.celery import internals
from sqlalchemy_brooq.contrib.celery.routing import task_topic

log = logging.getLogger("sqlalchemy_brooq.celery")

_IGNORED_SIGNALS: Final = (
    "after_setup_logger",
    "after_setup_task_logger",
    "beat_embedded_init",
    "beat_init",
    "celeryd_after_setup",
    "heartbeat_sent",
    "setup_logging",
    "task_rejected",
    "user_preload_options",
    "worker_before_create_process",
    "worker_ready",
    "worker_shutdown",
    "worker_shutting_down",
)
_IGNORED_SETTINGS: Final = {
    "worker_concurrency": "use --processes",
    "worker_max_tasks_per_child": "use --max-jobs",
    "worker_max_memory_per_child": "use --max-memory",
    "worker_send_task_events": "use the dashboard",
    "task_retry_on_worker_lost": "use acks_late",
}
"""Settings of Celery's worker that have no effect here, each with advice for the warning.

All are off by default, so an application that sets one relies on it.
"""

_cleanup: Final = ContextVar[ExitStack | None]("brooq_celery_cleanup", default=None)
"""Closes what `prepare_thread` has opened, when the worker stops. ``None`` under test helpers without lifespans."""
_thread: Final = threading.local()


@dataclass(frozen=True)
class _Worker:
    """What the receivers of signals get in place of Celery's ``WorkController``."""

    app: Any
    hostname: str


@contextmanager
def running(app: Any) -> Iterator[None]:
    """Send Celery's signals for the start and the end of a worker around the block, which is the body of a lifespan.

    They are sent in the thread that will run the tasks.
    """
    app.set_default()  # for the threads that tasks start
    with ExitStack() as cleanup, celery_support.handler_thread() as call:
        _cleanup.set(cleanup)
        call(partial(_start, app))
        try:
            yield
        finally:
            call(partial(_stop, app))


def prepare_thread(app: Any) -> None:
    """Set up the current thread like the main thread of a child process of Celery's worker.

    *app* becomes the current application. Once per thread, the result backend starts to pool its connections, and
    before Python 3.14 an event loop is created.
    """
    app.set_current()
    cleanup = _cleanup.get()
    if cleanup is None or threading.current_thread() is threading.main_thread() or hasattr(_thread, "is_prepared"):
        return
    _thread.is_prepared = True
    cleanup.callback(internals.pool_connections(app.backend))
    if sys.version_info < (3, 14):  # until then, get_event_loop() creates a loop, but only in the main thread
        loop = asyncio.new_event_loop()
        asyncio.set_event_loop(loop)
        cleanup.callback(lambda: loop.is_running() or loop.close())  # a task may have been abandoned in it


def call_in_new_thread(app: Any, function: Callable[[], object]) -> None:
    """Call *function* in a new thread, which has none of the thread-local state that tasks leave behind, and wait.

    This is for the work of Celery's beat and parent process. For example, a task class may keep a request in a
    thread-local until ``after_return``, which a retry skips. In that thread, its ``apply_async`` would wait for the
    stale request to commit.
    """
    backend = app.backend

    def call() -> None:
        app.set_current()
        internals.use_backend(app, backend)
        function()

    future = celery_support.ThreadFuture(call, "celery")
    future.thread.join()
    future.result()


def report_differences(app: Any, config: brooq.Config) -> None:
    """Log what the application would get from Celery's worker, and does not get from this one."""
    message = "Celery tasks run in threads, %d per process: a time limit is not raised inside a blocked call"
    log.info(message, config.workers)
    if not celery_support.has_default_grace(config):
        message = "shutdown_grace is set: in a deploy, a Celery task without acks_late is lost after %g s"
        log.info(message, config.shutdown_grace.total_seconds())
    if ignored := [f"{name} ({names})" for name in _IGNORED_SIGNALS if (names := _receiver_names(name))]:
        log.warning("these Celery signals are never sent, so their receivers will not run: %s", ", ".join(ignored))
    if ignored := list(_ignored_options(app)):
        log.warning("these options of Celery's worker are ignored: %s", ", ".join(ignored))


def report_late_tasks(app: Any, topics: Collection[str]) -> None:
    """Log the tasks that are not among the queue's *topics*, such as those that a ``worker_init`` receiver imports."""
    if late := sorted(name for name in app.tasks if task_topic(name) not in topics):
        log.error(
            "these Celery tasks were defined after register_tasks(), so their jobs will not run: %s;"
            " add their modules to the setting imports",
            ", ".join(late),
        )


def _start(app: Any) -> None:
    hostname = internals.hostname()
    worker = _Worker(app, hostname)
    app.set_current()
    app.loader.init_worker()
    signals.celeryd_init.send(sender=hostname, instance=worker, conf=app.conf, options={})
    signals.worker_init.send(sender=worker)
    prepare_thread(app)
    app.loader.init_worker_process()
    signals.worker_process_init.send(sender=None)


def _stop(app: Any) -> None:
    prepare_thread(app)
    signals.worker_process_shutdown.send(sender=None, pid=os.getpid(), exitcode=0)
    app.loader.shutdown_worker()


def _receiver_names(name: str) -> str:
    signal = getattr(signals, name, None)  # some are missing in older versions
    receivers = [each() if isinstance(each, weakref.ref) else each for _, each in (signal.receivers if signal else ())]
    return ", ".join(celery_support.qualified_name(receiver) for receiver in receivers if receiver is not None)


def _ignored_options(app: Any) -> Iterator[str]:
    yield from (f"{name} ({advice})" for name, advice in _IGNORED_SETTINGS.items() if app.conf.get(name))
    if any(app.steps.values()):
        yield "bootsteps"
    for option in ("Request", "Strategy"):
        default = getattr(celery.Task, option)
        if names := sorted(name for name, task in app.tasks.items() if getattr(task, option) != default):
            yield f"{option} of {names[0]}" + (f" and {len(names) - 1} more" if names[1:] else "")
