"""Runs the job of a Celery task, and tells Celery about the jobs that end without their task.

The job's ``meta`` holds what a later attempt must know: whether the task has started, and the options of its latest
retry. The claim returns ``meta``, so reading it costs no statement. A replay does not get it, and so starts afresh.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, NoReturn

from celery import signals, states
from celery.exceptions import (
    MaxRetriesExceededError,
    NotRegistered,
    Retry,
    SoftTimeLimitExceeded,
    TimeLimitExceeded,
    WorkerLostError,
)

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.celery_support import OPAQUE_KEY, ExitIfForked, RunningJob, ThreadFuture
from sqlalchemy_brooq.contrib.celery import internals
from sqlalchemy_brooq.contrib.celery.messages import REVOKED, STARTED, Message
from sqlalchemy_brooq.contrib.celery.process import call_in_new_thread
from sqlalchemy_brooq.contrib.celery.routing import has_rate_limit, limited_topic, queue_topic
from sqlalchemy_brooq.contrib.celery.sending import Call, Destination, Fence, Sender
from sqlalchemy_brooq.contrib.celery.timeouts import HardLimitReached, Stopwatch, call_within_limits

_MAX_CRASHES: Final = 3
"""How often the process of a task with ``acks_late`` may die, unless ``max_requeues`` is set."""
_STORE_TIMEOUT: Final = 2.0
"""Seconds to wait for the result backend to store the error of a killed task, before its job is made dead."""

_NEXT_JOB: Final = "celery_next_job"
"""The key in ``meta`` with the payload of a retry that needs a new job."""
_CRASHES: Final = "celery_crashes"
"""The key in ``meta`` that counts the leases which have expired while the task ran."""
_REQUEUES: Final = "celery_requeues"
"""The key in ``meta`` with the job's ``requeues`` when the task last started. A deploy does not increase them."""


def handle_message(app: Any, sender: Sender, job: RunningJob) -> None:
    """Run the Celery task of *job*. For an ``on_failure`` job, tell Celery how the failed job has ended instead."""
    claim = job.claim
    message = Message.from_payload(claim.payload)
    task = app.tasks.get(message.task)
    if job.is_hook:
        for parent in claim.parents():
            _report(app, sender, Fence(job, Stopwatch()), partial(_report_end, app, message, parent))
    elif _NEXT_JOB in job.meta:  # an earlier attempt has run the task, but could not write its outcome
        retry = Message.from_payload(job.meta[_NEXT_JOB])
        request = retry.to_request()
        claim.chain(sender.to_call(retry, request, request["properties"], {}).to_job())
    elif task is None:
        error = NotRegistered(message.task)
        signals.task_unknown.send(sender=app, name=message.task, id=message.task_id, message=None, exc=error)
        job.fail(error)
    else:
        execution = Execution(task, message, job, sender)
        with sender.sending_to(Destination(task=execution)):
            execution.run()


class Execution:
    """One attempt at the job of a task."""

    def __init__(self, task: Any, message: Message, job: RunningJob, sender: Sender) -> None:
        self._task = task
        self._job = job
        self._claim = job.claim
        self._sender = sender
        self.fence = Fence(job, Stopwatch())
        self._message = replace(message, options=job.meta.get(OPAQUE_KEY, message.options))
        self._request = self._message.to_request(redelivered=job.claim.requeues > 0)
        self._request["timelimit"] = internals.time_limits(task, self._request)
        if job.expires_at is None:  # a replay does not expire, so its retry must not inherit the old expiry
            self._request["expires"] = None
        self._has_retried = False
        self._retry: Call | None = None  # stays None if the retry has gone to the broker

    def run(self) -> None:
        """Call the task, unless it must not run. Return if the job is done, and raise its outcome otherwise."""
        crashes = self._count_crashes()
        if self._job.meta.get(STARTED) and not self._task.acks_late:
            self._fail(WorkerLostError("the worker was lost while the task ran; only acks_late would run it again"))
        if crashes >= _MAX_CRASHES and self._job.max_requeues is None:
            self._fail(WorkerLostError(f"the worker was lost {crashes} times while the task ran; see max_requeues"))
        if self._job.meta.get(REVOKED) or self._was_revoked_in_advance():
            _cancel()
        if has_rate_limit(self._task) and self._claim.topic == queue_topic(self._message.queue):
            # The caller did not know the limit, which this topic does not enforce.
            topic = limited_topic(self._task.name, self._message.queue)
            self._claim.chain(Call(self._message, topic, self._claim.priority, None, self._job.expires_at).to_job())
            return
        internals.report_received(self._task, self._request)
        self._mark_start(crashes)
        internals.guard_canvas(self._task, self._request, self._guard_canvas)
        trace = self._trace()
        if self._retry is not None:
            self._store_retry(self._retry, getattr(trace.error, "exc", None) or trace.error)
        if self._has_retried or trace.state in (states.SUCCESS, states.IGNORED):
            return
        if not trace.is_reported:
            self._fail(trace.error)
        if trace.state == states.RETRY:
            problem = "the task raised Retry, but no retry was sent: if its class postpones apply_async until a commit"
            self._end_reported(RuntimeError(f"{problem}, send retries at once, or use app.in_transaction()"))
        self._end_reported(trace.error, is_logged=True)

    def is_continuation(self, task_id: str, given: dict[str, Any]) -> bool:
        """Return whether Celery itself makes the call *task_id*, to continue the canvas of this task.

        *given* has the options of the call. Celery passes ``parent_id`` for a link or the next part of a chain, and
        ``replaced_task_nesting`` for the tasks that replace this one. The other parts of the canvas have an ID that
        this task's message contains. Celery's own tasks only make such calls.
        """
        is_builtin = self._task.name.startswith("celery.")
        is_marked = given.get("parent_id") == self._request["id"] or bool(given.get("replaced_task_nesting"))
        return is_builtin or is_marked or json.dumps(str(task_id)) in self._message.options

    def is_retry(self, headers: dict[str, Any]) -> bool:
        """Return whether a message with *headers* is the first retry that this attempt asks for."""
        is_same_call = (headers["task"], headers["id"]) == (self._task.name, self._request["id"])
        return is_same_call and headers["retries"] > self._request["retries"] and not self._has_retried

    def retry(self, call: Call | None) -> None:
        """Remember the retry that the task has asked for.

        It is stored after the task has ended, when no time limit can interrupt a statement on the worker's connection.
        """
        if call and not self._message.shown:  # Celery does not pass argsrepr on to a retry
            call = call._replace(message=replace(call.message, shown={}))
        self._has_retried, self._retry = True, call

    def _store_retry(self, call: Call, reason: BaseException | None) -> None:
        """Store the retry *call*: as the next attempt of this job if the arguments, queue and priority are the same.

        Otherwise, the retry is a new job, which is enqueued when this job is marked as done.
        """
        if not self._is_same_job(call):
            # Earlier retries must not use up the attempts at writing the new job.
            self._update_unless_revoked({STARTED: False, _NEXT_JOB: call.message.to_payload()}, renew_attempts=True)
            self._claim.chain(call.to_job())
            return
        columns = {}
        if call.start:  # in case the worker dies before it has written the outcome
            columns["available_at"] = _timestamp(call.start)
        if call.message.to_request()["expires"] != self._request["expires"]:
            columns["expires_at"] = _timestamp(call.expires)
        self._update_unless_revoked({STARTED: False, OPAQUE_KEY: call.message.options}, **columns)
        reason = reason or Retry("the task has asked for a retry")
        self._job.retry(_without_arguments(reason), _time_until(call.start or timedelta(0)))

    def _update_unless_revoked(self, meta: dict[str, Any], **columns: Any) -> None:
        if self._job.update(meta, **columns).get(REVOKED):
            _cancel()

    def _count_crashes(self) -> int:
        """Return how often a worker has died while it ran the task.

        The job's ``requeues`` is not enough, because it also counts leases that expired before the task had started.
        """
        meta = self._job.meta
        has_just_crashed = meta.get(STARTED) and self._claim.requeues > meta.get(_REQUEUES, 0)
        return int(meta.get(_CRASHES, 0)) + bool(has_just_crashed)

    def _is_same_job(self, call: Call) -> bool:
        mine, other = self._message, call.message
        return (other.arguments, other.queue, call.priority) == (mine.arguments, mine.queue, self._claim.priority)

    def _was_revoked_in_advance(self) -> bool:
        """Return whether the task was revoked before it had a job, like a later member of a chain."""
        if "replays" in self._job.meta or not self._request["parent_id"]:
            return False
        return _has_state(self._task, self._message, states.REVOKED)

    def _mark_start(self, crashes: int) -> None:
        self._claim.check()
        counters = {_CRASHES: crashes, _REQUEUES: self._claim.requeues} if self._claim.requeues else {}
        # Set on_failure again: a replay copies it from its original, where `_end_reported` may have removed it.
        self._job.update({STARTED: True, **counters}, on_failure=queue_topic(self._message.queue))
        if not self._task.acks_late:
            self._job.set_consequence_if_abandoned(
                "the task has no acks_late, so its job will be dead with WorkerLostError until you replay it"
            )

    def _guard_canvas(self) -> AbstractContextManager[None]:
        self.fence.check()
        return self._sender.continuing(self.fence)

    def _trace(self) -> internals.Trace:
        """Run the task through Celery's tracer within its time limits, and return how it has ended.

        If it exceeds its hard limit or calls ``sys.exit()``, its job becomes ``dead``, and an `Interruption` is raised.
        """
        hard, soft = self._request["timelimit"]
        run_task = partial(internals.run_task, self._task, self._request)
        self._job.set_time_limit(hard)
        try:
            with ExitIfForked():
                return call_within_limits(
                    run_task, self.fence.stopwatch, hard, soft, partial(self._kill, TimeLimitExceeded(hard))
                )
        except SoftTimeLimitExceeded as just_outside_the_task:
            self._has_retried, self._retry = False, None
            return internals.Trace(states.FAILURE, just_outside_the_task, is_reported=False)
        except SystemExit as exit_:
            self._kill(WorkerLostError(f"the task has exited with {exit_.code!r}"))
        except HardLimitReached:
            pass
        finally:
            self._job.set_time_limit(None)
        # Not in the except block: as __context__, the old exception would keep the task's variables and locks alive.
        raise self._claim.cause or brooq.LeaseLost("the task was killed")

    def _kill(self, error: Exception, interrupt: Callable[[], None] = lambda: None) -> None:
        """Make the job dead after a hard time limit or ``sys.exit()``, which in Celery end the task's process.

        Any thread may call this. The task's thread is discarded, as it may be in the middle of a transaction. Only the
        result is stored now. The ``on_failure`` job runs the hooks and errbacks, which could wait for the task's locks.
        """
        self._job.mark_stuck(error)
        interrupt()
        if not self._job.has_ended:
            store = partial(internals.store_error, self._task, self._request, error)
            wait([ThreadFuture(store, "celery")], _STORE_TIMEOUT)
        self._job.abandon(error)
        self._job.set_time_limit(None)

    def _fail(self, error: Exception) -> NoReturn:
        """Tell Celery about a failure that its tracer has not reported, and make the job dead.

        If reporting fails, the job's ``on_failure`` job tries again.
        """
        if self._job.has_ended:
            self._claim.check()  # its on_failure job reports it
        try:
            if not _has_state(self._task, self._message, states.SUCCESS):
                report = partial(internals.report_failure, self._task, self._request, error)
                _report(self._task.app, self._sender, self.fence, report)
        except Exception:  # noqa: BLE001 - from the result backend, an errback or a hook
            self._job.fail(error)
        self._end_reported(error)

    def _end_reported(self, error: Exception, *, is_logged: bool = False) -> NoReturn:
        """Make the job dead once Celery knows of *error*, without an ``on_failure`` job that would report it again."""
        with suppress(Exception):  # a second report is better than running the task again
            self._job.update({}, on_failure=None)
        self._job.fail(_without_arguments(error), is_logged=is_logged)


def _report(app: Any, sender: Sender, fence: Fence, function: Callable[[], None]) -> None:
    """Call *function*, which reports the end of a task to Celery, outside any task's thread and session."""
    with sender.sending_to(Destination(fence=fence, ignores_sessions=True)):
        call_in_new_thread(app, function)


def _report_end(app: Any, message: Message, job: brooq.Parent) -> None:
    """Tell Celery that *job* has expired, was canceled, or has lost its task."""
    task, request = app.tasks.get(message.task), message.to_request()
    kind, _, reason = (job.last_error or "").partition(": ")
    if task is None:
        internals.store_failure(app.backend, request, NotRegistered(message.task))
    elif _has_state(task, message, states.SUCCESS):  # only its job could not be marked as done
        return
    elif job.state is brooq.JobState.CANCELED:
        internals.report_revoked(task, request, expired=kind == "Expired")
    elif kind == TimeLimitExceeded.__name__:
        internals.report_failure(task, request, TimeLimitExceeded(internals.time_limits(task, request)[0]))
    else:
        internals.report_failure(
            task, request, WorkerLostError(reason if kind == "WorkerLostError" else job.last_error)
        )


def _has_state(task: Any, message: Message, state: str) -> bool:
    """Return whether the result backend has *state* for the task. During an outage, retry the job without limit."""
    try:
        return internals.stored_state(task.backend, message.task_id) == state
    except Exception as error:  # each backend has its own classes
        raise brooq.PreserveAttempt("the result backend is unavailable") from error


def _cancel() -> NoReturn:
    """End the job of a revoked task. Its ``on_failure`` job tells Celery."""
    raise brooq.CancelJob("revoked")


def _without_arguments(error: BaseException) -> BaseException:
    """Return *error*, or a replacement if Celery's message for it quotes the task's arguments."""
    if isinstance(error, MaxRetriesExceededError):
        error = MaxRetriesExceededError("the task has no retries left").with_traceback(error.__traceback__)
    return error


def _timestamp(when: datetime | timedelta | None) -> datetime | None:
    return datetime.now(UTC) + when if isinstance(when, timedelta) else when


def _time_until(when: datetime | timedelta) -> timedelta:
    return when if isinstance(when, timedelta) else max(when - datetime.now(UTC), timedelta(0))
