"""Everything that this package uses of Celery beyond its public API. ``docs/reference/compatibility.md`` lists it."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

from billiard.einfo import ExceptionInfo
from celery import Task, _state, result, signals, states
from celery.app import amqp, trace
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.backends.database import DatabaseBackend
from celery.backends.rpc import RPCBackend
from celery.beat import BeatLazyFunc, PersistentScheduler, Scheduler
from celery.exceptions import Reject, TimeLimitExceeded
from celery.utils.time import rate
from kombu import serialization

Request = dict[str, Any]
"""The attributes of ``task.request``."""

_forbids_waiting: Final = ContextVar("brooq_celery_forbids_waiting", default=False)
_canvas_guard: Final = ContextVar[tuple[Request, Callable[[], AbstractContextManager[None]]] | None](
    "brooq_celery_canvas_guard", default=None
)
"""The request and the guard that were passed to `guard_canvas`."""
_CONTINUED_BY_BACKEND: Final = {"mark_as_done": ("chord",), "mark_as_failure": ("chord", "chain", "errbacks")}
"""The methods of a result backend that continue a canvas, each with the parts of the request that it acts on."""


class AMQP(amqp.AMQP):
    """Passes each routed task message to the application's `Sender`."""

    @cached_property
    def send_task_message(self) -> Callable[..., None]:
        """The function that ``send_task`` calls last."""
        send = self._create_task_sender()

        def send_task_message(producer: Any, name: str, message: Any, **options: Any) -> None:
            self.app._sender.send(Outgoing(send, producer, name, message, options))  # noqa: SLF001

        return send_task_message


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A message that Celery has built and routed. `to_broker` and `to_function` both send Celery's publish signals."""

    _send: Callable[..., Any]
    _producer: Any
    name: str
    _message: Any
    options: dict[str, Any]

    @property
    def headers(self) -> dict[str, Any]:
        """The headers of Celery's message protocol, version 2."""
        return dict(self._message.headers)

    def to_broker(self) -> None:
        """Publish the message as usual."""
        self._send(self._producer, self.name, self._message, **self.options)

    def to_function(self, publish: Callable[..., None]) -> None:
        """Call *publish* with the arguments of kombu's ``Producer.publish``. There is no ``task-sent`` event."""
        message = self._message._replace(sent_event=None)
        self._send(_Producer(self._producer, publish), self.name, message, **self.options)


class _Producer:
    def __init__(self, producer: Any, publish: Callable[..., None]) -> None:
        self.publish = publish
        self.connection = producer.connection

    def revive(self, _connection: Any) -> None:
        """Do nothing before Celery repeats a failed `publish`: the pool reconnects by itself."""


class Trace(NamedTuple):
    """How a call of a task has ended."""

    state: str
    """One of ``celery.states``."""
    error: Any = None
    is_reported: bool = True
    """Whether Celery has told the result backend."""


def run_task(task: Any, request: Request) -> Trace:
    """Call *task* as Celery's worker does: with its hooks, signals, callbacks and result backend."""
    trace._install_stack_protection()  # noqa: SLF001 - a task class with __call__ would otherwise lose its request
    arguments = request["id"], request["args"], request["kwargs"], request
    try:
        # Looked up in the module each time, because Sentry patches it.
        traced = trace.trace_task(task, *arguments, app=task.app, hostname=request["hostname"])
    except Reject as error:  # from a hook
        return Trace(states.REJECTED, error, is_reported=False)
    if traced.info is None:
        return Trace(states.SUCCESS)
    has_tracer_failed = traced.runtime == 0.0  # as when the result backend is down
    is_reported = traced.info.state != states.REJECTED and not has_tracer_failed
    return Trace(traced.info.state, traced.info.retval, is_reported)


def guard_canvas(task: Any, request: Request, guard: Callable[[], AbstractContextManager[None]]) -> None:
    """In the current context, have the result backend enter *guard* while it continues the canvas of *request*.

    The backend counts the members of a chord and calls errbacks without sending a message, and Celery has no hook
    between the end of a task and these calls.
    """
    _canvas_guard.set((request, guard))
    for method, parts in _CONTINUED_BY_BACKEND.items():
        if any(map(request.get, parts)):
            vars(task.backend).setdefault(method, partial(_call_guarded, task.backend, method))


def _call_guarded(backend: Any, method: str, task_id: str, *args: Any, **options: Any) -> Any:
    call = partial(getattr(type(backend), method), backend, task_id, *args, **options)
    request, guard = _canvas_guard.get() or ({}, None)
    if guard is None or request["id"] != task_id or not any(map(request.get, _CONTINUED_BY_BACKEND[method])):
        return call()
    with guard():
        return call()


def forbid_waiting_for_results() -> None:
    """Make ``AsyncResult.get`` raise in the current context, as it does in Celery's worker.

    Celery has one flag for the process, which ``allow_join_result`` clears and restores. With threads, one task would
    see the value of another, so ``celery.result`` is patched to use a context variable instead.
    """
    _state._set_task_join_will_block(True)  # noqa: SLF001 - keeps the Redis backend from subscribing to each call
    vars(result).update(task_join_will_block=_forbids_waiting.get, _set_task_join_will_block=_forbids_waiting.set)
    _forbids_waiting.set(True)


def pool_connections(backend: Any) -> Callable[[], None]:
    """Have a database *backend* keep its connections, as it does after a fork. Return a function that closes them."""
    if not isinstance(backend, DatabaseBackend):
        return lambda: None
    # In older versions, all backends share one manager, which is the default argument of this method.
    manager = getattr(backend, "session_manager", None) or DatabaseBackend.ResultSession.__defaults__[0]
    manager.forked = True

    def close() -> None:
        for engine in list(manager._engines.values()):  # noqa: SLF001
            engine.dispose()

    return close


def use_backend(app: Any, backend: Any) -> None:
    """Use *backend* in the current thread. Celery would create one for each thread, with connections of its own."""
    app._backend = backend  # noqa: SLF001


def report_received(task: Any, request: Request) -> None:
    """Send the signal ``task_received``. In place of the worker's ``Request``, it has ``task.request``."""
    if signals.task_received.receivers:
        context = Context(request)
        context.update(name=task.name, task_name=task.name, task_id=request["id"])
        signals.task_received.send(sender=task.app, request=context)


def report_failure(task: Any, request: Request, error: Exception) -> None:
    """Do what Celery's worker does for a failure outside the task: store it, call the errbacks, and send the signal."""
    context = Context(request, called_directly=False)
    task.backend.mark_as_failure(context.id, error, request=context, store_result=_stores_errors(task, request))
    try:
        raise error  # noqa: TRY301 - ExceptionInfo needs a traceback
    except Exception:  # noqa: BLE001
        info = ExceptionInfo()
    task.request_stack.push(context)
    try:
        if isinstance(error, TimeLimitExceeded):
            task.on_failure(error, context.id, context.args, context.kwargs, info)
            task.after_return(states.FAILURE, error, context.id, context.args, context.kwargs, None)
        details = {"args": context.args, "kwargs": context.kwargs, "traceback": error.__traceback__, "einfo": info}
        signals.task_failure.send(sender=task, task_id=context.id, exception=error, **details)
    finally:
        task.request_stack.pop()


def report_revoked(task: Any, request: Request, *, expired: bool) -> None:
    """Do what Celery's worker does when it discards a task: store that, tell its chord, and send the signal."""
    context, reason = Context(request), "expired" if expired else "revoked"
    task.backend.mark_as_revoked(context.id, reason, request=context, store_result=_stores_errors(task, request))
    signals.task_revoked.send(sender=task, request=context, terminated=False, signum=None, expired=expired)


def store_error(task: Any, request: Request, error: Exception) -> None:
    """Store *error* as the result of *task*, unless it has succeeded. No errback, hook or signal is called."""
    if _stores_errors(task, request) and stored_state(task.backend, request["id"]) not in (None, states.SUCCESS):
        task.backend.store_result(request["id"], error, states.FAILURE, request=Context(request))


def store_revoked(backend: Any, task_id: str) -> None:
    """Store the state ``REVOKED`` for a task whose request is unknown."""
    backend.mark_as_revoked(task_id, "revoked")


def store_failure(backend: Any, request: Request, error: Exception) -> None:
    """Store *error* for a task that this worker does not know, unless it was revoked."""
    if stored_state(backend, request["id"]) != states.REVOKED:
        backend.mark_as_failure(request["id"], error, request=Context(request))


def stored_state(backend: Any, task_id: str) -> str | None:
    """Return a task's state in *backend*, or ``None`` if the application has no result backend."""
    return None if isinstance(backend, DisabledBackend) else backend.get_task_meta(task_id, cache=False)["status"]


def needs_cleanup(app: Any) -> bool:
    """Return whether beat would schedule ``celery.backend_cleanup``."""
    backend = app.backend
    return bool(app.conf.result_expires) and not (isinstance(backend, DisabledBackend) or backend.supports_autoexpire)


def custom_scheduler(app: Any) -> Any:
    """Return the setting ``beat_scheduler``, or ``None`` for Celery's own, which only read ``beat_schedule``."""
    scheduler = app.conf.beat_scheduler
    is_builtin = scheduler in (PersistentScheduler, Scheduler) or str(scheduler).startswith("celery.beat")
    return None if is_builtin else scheduler


def has_rpc_backend(app: Any) -> bool:
    """Return whether results would be sent through the broker."""
    return isinstance(app.backend, RPCBackend)


def find_task(app: Any, name: str) -> Any:
    """Return the task *name*, or ``None``. Unlike ``app.tasks``, this does not finalize the application."""
    return app._tasks.get(name)  # noqa: SLF001


def route(app: Any, name: str, options: Mapping[str, Any], args: Any = (), kwargs: Any = None) -> dict[str, Any]:
    """Return the options of a call of the task *name*, with those of the task and its route."""
    task = find_task(app, name)
    defaults = task._get_exec_options() if task else {}  # noqa: SLF001
    return dict(app.amqp.router.route({**defaults, **options}, name, args, kwargs, task))


def import_tasks(app: Any) -> None:
    """Import the modules of ``imports``, ``include`` and ``autodiscover_tasks``, as a starting worker does."""
    app.loader.import_default_modules()
    app.finalize()


def may_add_arguments(task: Any) -> bool:
    """Return whether the class of *task* or a decorator could pass arguments of its own before those of a call."""
    has_own_call = any("__call__" in vars(cls) for cls in type(task).__mro__ if cls not in Task.__mro__)
    return has_own_call or hasattr(getattr(task, "_orig_run", task.run), "__wrapped__")  # autoretry_for adds none


def time_limits(task: Any, request: Request | None = None) -> list[float | None]:
    """Return the hard and the soft limit in seconds: those of the call in *request*, or else those of *task*."""
    hard, soft = (request or {}).get("timelimit") or (None, None)
    conf = task.app.conf  # older versions leave the defaults to the worker
    return [hard or task.time_limit or conf.task_time_limit, soft or task.soft_time_limit or conf.task_soft_time_limit]


def tasks_per_second(task: Any) -> float:
    """Return the ``rate_limit`` of *task* as a number. Zero means no limit."""
    return 0.0 if task.app.conf.worker_disable_rate_limits else float(rate(task.rate_limit))


def evaluate_beat_argument(value: Any) -> Any:
    """Return an argument of a beat entry, which may be computed at each tick."""
    return value() if isinstance(value, BeatLazyFunc) else value


def content_type(serializer: str) -> str | None:
    """Return the content type of the *serializer* with that name, or ``None`` if it is not registered."""
    found: str | None = serialization.registry.name_to_type.get(serializer)
    return found


def hostname() -> str:
    """Return the name that Celery's worker has by default."""
    return f"celery@{socket.gethostname()}"


def _stores_errors(task: Any, request: Request) -> bool:
    is_ignored = request.get("ignore_result")
    if is_ignored is None:
        is_ignored = task.ignore_result
    return not is_ignored or bool(task.store_errors_even_if_ignored)
