"""Runs the job of a Celery task, and tells Celery about the jobs that end without their task.

The job's ``meta`` holds what a later attempt must know: whether the task has started, and the options of its latest
retry. The claim returns ``meta``, so reading it costs no statement. A replay does not get it, and so starts afresh.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, NoReturn

from celery import signals, states
from celery.exceptions import (
    MaxRetriesExceededError,
    NotRegistered,
    SoftTimeLimitExceeded,
    TimeLimitExceeded,
    WorkerLostError,
)
from sqlalchemy.exc import DBAPIError

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.claim import claim_state
from sqlalchemy_brooq.contrib.celery import internals
from sqlalchemy_brooq.contrib.celery.limits import HardLimitReached, call_within_limits, time_limits
from sqlalchemy_brooq.contrib.celery.messages import REVOKED, STARTED, Message
from sqlalchemy_brooq.contrib.celery.routing import has_rate_limit, limited_topic, queue_topic
from sqlalchemy_brooq.contrib.celery.sending import Call, Destination, Sender
from sqlalchemy_brooq.db.errors import format_error, is_transient
from sqlalchemy_brooq.db.sql.steps import renewed_attempts
from sqlalchemy_brooq.models.outcomes import JOB_EXPIRED, Outcome
from sqlalchemy_brooq.states import CELERY_MESSAGE, HOOK_FOR, Event
from sqlalchemy_brooq.util.forks import ExitIfForked
from sqlalchemy_brooq.worker.execution.retry import Decided
from sqlalchemy_brooq.worker.execution.steps import open_attempt

_NEXT_JOB: Final = "celery_next_job"
"""The key in ``meta`` with the payload of a retry that needs a new job."""


def handle_message(app: Any, sender: Sender, claim: brooq.Claim) -> None:
    """Run the task of *claim*. If this is the ``on_failure`` job of such a job, report how that has ended."""
    message = Message.from_payload(claim.payload)
    task = app.tasks.get(message.task)
    meta = claim_state(claim).read_meta()
    if HOOK_FOR in meta:
        with sender.sending_to(Destination()):
            for job in claim.parents():
                _report_end(app, message, job)
    elif _NEXT_JOB in meta:  # an earlier attempt has run the task, but could not write its outcome
        retry = Message.from_payload(meta[_NEXT_JOB])
        request = retry.to_request()
        claim.chain(sender.to_call(retry, request, request["properties"], {}).to_job())
    elif task is None:
        error = NotRegistered(message.task)
        signals.task_unknown.send(sender=app, name=message.task, id=message.task_id, message=None, exc=error)
        _decide(Event.DEAD, error)
    else:
        execution = Execution(task, message, claim)
        with sender.sending_to(Destination(task=execution)):
            execution.run()


class Execution:
    """One attempt at the job of a task."""

    def __init__(self, task: Any, message: Message, claim: brooq.Claim) -> None:
        meta = claim_state(claim).read_meta()
        self._task = task
        self._claim = claim
        self._attempt, self._records = open_attempt(claim)
        self._has_started_before = bool(meta.get(STARTED))
        self._is_revoked = bool(meta.get(REVOKED))
        self._is_replay = "replays" in meta
        self._message = replace(message, options=meta.get(CELERY_MESSAGE, message.options))
        self._request = self._message.to_request(redelivered=claim.requeues > 0)
        # A retry passes these on. The limits may have changed since the call, and a replay does not expire.
        self._request["timelimit"] = [task.time_limit, task.soft_time_limit]
        if _expiry(claim) is None:
            self._request["expires"] = None
        self._has_retried = False
        self._retry: Call | None = None  # unless it has gone to the broker

    def run(self) -> None:
        """Call the task, unless it must not run. Return if the job is done, and raise `Decided` otherwise."""
        if self._has_started_before and not self._task.acks_late:
            self._fail(WorkerLostError("the worker was lost while the task ran; only acks_late would run it again"))
        if self._is_revoked or self._was_revoked_in_advance():
            _cancel()
        if has_rate_limit(self._task) and self._claim.topic == queue_topic(self._message.queue):
            # The caller did not know the limit, which this topic does not enforce.
            topic = limited_topic(self._task.name, self._message.queue)
            self._claim.chain(Call(self._message, topic, self._claim.priority, None, _expiry(self._claim)).to_job())
            return
        internals.report_received(self._task, self._request)
        self._mark_start()
        trace = self._trace()
        if self._retry is not None:
            self._store_retry(self._retry, getattr(trace.error, "exc", None) or trace.error)
        if self._has_retried or trace.state in (states.SUCCESS, states.IGNORED):
            return
        if not trace.is_reported:
            self._fail(trace.error)
        self._end_reported(trace.error)

    def is_retry(self, headers: dict[str, Any]) -> bool:
        """Return whether a message with *headers* is the first retry that this attempt asks for."""
        is_same_call = (headers["task"], headers["id"]) == (self._task.name, self._request["id"])
        return is_same_call and headers["retries"] > self._request["retries"] and not self._has_retried

    def retry(self, call: Call | None) -> None:
        """Note the retry. It is stored after the task, where no time limit can interrupt the worker's connection."""
        if self._attempt.given_up:
            self._claim.check()  # the job has ended, and Celery must not store the state RETRY
        if call and not self._message.shown:  # Celery does not pass argsrepr on to a retry
            call = call._replace(message=replace(call.message, shown={}))
        self._has_retried, self._retry = True, call

    def _store_retry(self, call: Call, reason: BaseException | None) -> None:
        """Make this job the retry if it can be. Otherwise, enqueue a new job when this one is done."""
        if not self._is_same_job(call):
            # Earlier retries must not use up the attempts at writing the new job.
            renewal = renewed_attempts(is_running=True)
            self._update_unless_revoked({STARTED: False, _NEXT_JOB: call.message.to_payload()}, **renewal)
            claim_state(self._claim).has_progressed = True
            self._claim.chain(call.to_job())
            return
        columns = {}
        if call.start:  # in case the worker dies before it has written the outcome
            columns["available_at"] = _timestamp(call.start)
        if call.message.to_request()["expires"] != self._request["expires"]:
            columns["expires_at"] = _timestamp(call.expires)
        self._update_unless_revoked({STARTED: False, CELERY_MESSAGE: call.message.options}, **columns)
        _decide(Event.FAILED, reason, _time_until(call.start or timedelta(0)))

    def _update_unless_revoked(self, meta: dict[str, Any], **columns: Any) -> None:
        if self._update(meta, **columns).get(REVOKED):
            _cancel()

    def _update(self, meta: dict[str, Any], **columns: Any) -> Any:
        """Call ``update_job``. An outage must not count towards ``max_attempts``, which retries may have used up."""
        try:
            return self._records.update_job(meta, **columns)
        except DBAPIError as error:
            if is_transient(error):
                raise brooq.PreserveAttempt("the database is unavailable") from error
            raise

    def _is_same_job(self, call: Call) -> bool:
        mine, other = self._message, call.message
        return (other.arguments, other.queue, call.priority) == (mine.arguments, mine.queue, self._claim.priority)

    def _was_revoked_in_advance(self) -> bool:
        """Return whether the task was revoked before it had a job, like a later member of a chain."""
        if self._is_replay or not self._request["parent_id"]:
            return False
        return _has_state(self._task, self._message, states.REVOKED)

    def _mark_start(self) -> None:
        self._claim.check()
        # The original of a replay may have removed its on_failure.
        self._update({STARTED: True}, on_failure=queue_topic(self._message.queue))

    def _trace(self) -> internals.Trace:
        error: Exception
        try:
            with ExitIfForked():
                run_task = partial(internals.run_task, self._task, self._request)
                return call_within_limits(self._task, self._attempt, run_task)
        except SoftTimeLimitExceeded as just_outside_the_task:
            error = just_outside_the_task
        except HardLimitReached:
            error = TimeLimitExceeded(time_limits(self._task)[0])
        except SystemExit as exit_:
            error = WorkerLostError(f"the task has exited with {exit_.code!r}")
        self._has_retried, self._retry = False, None
        if self._attempt.given_up:
            self._claim.check()  # the job has ended without the task, so its on_failure job reports it
        return internals.Trace(states.FAILURE, error, is_reported=False)

    def _fail(self, error: Exception) -> NoReturn:
        """Report a failure that Celery does not know of. If that fails too, the ``on_failure`` job tries again."""
        try:
            if not _has_state(self._task, self._message, states.SUCCESS):
                internals.report_failure(self._task, self._request, error)
        except Exception:  # noqa: BLE001 - from the result backend, an errback or a hook
            _decide(Event.DEAD, error)
        self._end_reported(error)

    def _end_reported(self, error: Exception) -> NoReturn:
        """Make the job dead without its ``on_failure`` job, which would report it a second time."""
        with suppress(Exception):  # that is better than running the task again
            self._records.update_job({}, on_failure=None)
        _decide(Event.DEAD, error)


def _report_end(app: Any, message: Message, job: brooq.Parent) -> None:
    """Tell Celery that *job* has expired, was canceled, or was given up."""
    task, request, reason = app.tasks.get(message.task), message.to_request(), job.last_error or ""
    if task is None:
        internals.store_failure(app.backend, request, NotRegistered(message.task))
    elif _has_state(task, message, states.SUCCESS):  # only its job could not be marked as done
        return
    elif job.state is brooq.JobState.CANCELED:
        internals.report_revoked(task, request, expired=reason == JOB_EXPIRED.error)
    elif reason.startswith(TimeLimitExceeded.__name__):
        internals.report_failure(task, request, TimeLimitExceeded(time_limits(task)[0]))
    else:
        internals.report_failure(task, request, WorkerLostError(reason))


def _has_state(task: Any, message: Message, state: str) -> bool:
    """Return whether the result backend has *state* for the task. During an outage, retry the job without limit."""
    try:
        return internals.stored_state(task.backend, message.task_id) == state
    except Exception as error:  # each backend has its own classes
        raise brooq.PreserveAttempt("the result backend is unavailable") from error


def _cancel() -> NoReturn:
    """End the job of a revoked task. Its ``on_failure`` job tells Celery."""
    raise brooq.CancelJob("revoked")


def _decide(event: Event, error: BaseException | None, delay: timedelta | None = None) -> NoReturn:
    if isinstance(error, MaxRetriesExceededError):  # its message quotes the arguments
        error = MaxRetriesExceededError("the task has no retries left").with_traceback(error.__traceback__)
    text = "Retry: the task has asked for a retry" if error is None else format_error(error)
    raise Decided(Outcome(event, delay=delay, error=text)) from error


def _expiry(claim: brooq.Claim) -> datetime | None:
    seconds = claim_state(claim).expires_at
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)


def _timestamp(when: datetime | timedelta | None) -> datetime | None:
    return datetime.now(UTC) + when if isinstance(when, timedelta) else when


def _time_until(when: datetime | timedelta) -> timedelta:
    return when if isinstance(when, timedelta) else max(when - datetime.now(UTC), timedelta(0))
