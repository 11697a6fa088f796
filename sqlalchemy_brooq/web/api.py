"""The JSON API. View names and docstrings are published as OpenAPI operation IDs and summaries."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from flask import request
from werkzeug.exceptions import Conflict

from sqlalchemy_brooq.admin import stats
from sqlalchemy_brooq.admin.bulk import Action
from sqlalchemy_brooq.admin.details import JobDetails
from sqlalchemy_brooq.admin.durations import Durations
from sqlalchemy_brooq.admin.jobs import QueryTimeout
from sqlalchemy_brooq.admin.limits import TopicLimits
from sqlalchemy_brooq.admin.redact import format_iso
from sqlalchemy_brooq.admin.schedules import SchedulePage
from sqlalchemy_brooq.models import validate_topic
from sqlalchemy_brooq.producer.replays import ReplayMode
from sqlalchemy_brooq.util.durations import format_duration
from sqlalchemy_brooq.web import schemas
from sqlalchemy_brooq.web.auth import current_attribution, current_user
from sqlalchemy_brooq.web.backend import MAX_BULK_JOBS, current_backend
from sqlalchemy_brooq.web.errors import SKIP_MESSAGES, skip_reason
from sqlalchemy_brooq.web.openapi import ApiBlueprint

api: Final = ApiBlueprint()

_DEFAULT_REPLAY: Final = schemas.ReplayJobRequest()
_NO_REASON: Final = schemas.ReasonRequest()


@api.operation("GET", "/openapi.json")
def describe() -> dict[str, Any]:
    """Return the OpenAPI description."""
    return api.build_document(request.root_path)


@api.operation("GET", "/topics")
def list_topics() -> schemas.TopicList:
    """List topics and their counts."""
    return schemas.TopicList(topics=current_backend().list_topics())


@api.operation("GET", "/topic")
def show_topic(params: schemas.TopicParams) -> schemas.TopicDetails:
    """Show one topic, and what holds it back."""
    counts, status = current_backend().count_topic(params.name), current_backend().get_topic_status(params.name)
    try:
        keys = current_backend().get_ready_keys(params.name)
    except QueryTimeout:
        keys = None
    return schemas.TopicDetails(
        counts=counts, ready_keys=keys, limits=status.limits, holds=status.holds, reasons=status.reasons
    )


@api.operation("POST", "/topics/{topic}/pause")
def pause_topic(topic: str, body: schemas.ReasonRequest = _NO_REASON) -> schemas.PauseState:
    """Pause a topic."""
    attribution = current_attribution(body.reason)
    changed = current_backend().set_paused(topic, current_user(), paused=True, attribution=attribution)
    return schemas.PauseState(paused=True, changed=changed)


@api.operation("POST", "/topics/{topic}/resume")
def resume_topic(topic: str) -> schemas.PauseState:
    """Resume a paused topic, and end the holds on it and its keys."""
    return schemas.PauseState(paused=False, changed=current_backend().set_paused(topic, current_user(), paused=False))


@api.operation("GET", "/limits")
def list_limits() -> schemas.LimitsList:
    """List the topics that have limits."""
    return schemas.LimitsList(topics=current_backend().list_limits())


@api.operation("GET", "/topics/{topic}/limits")
def show_limits(topic: str) -> TopicLimits:
    """Show the limits of a topic."""
    return current_backend().list_limits([validate_topic(topic)])[0]


@api.operation("POST", "/topics/{topic}/limits")
def set_limits(topic: str, body: schemas.LimitsRequest) -> schemas.LimitsChange:
    """Replace or remove the override of a topic's limits."""
    values = {"rate_limit": body.rate_limit, "global_concurrency": body.global_concurrency}
    changed = current_backend().set_limits(topic, current_user(), values, current_attribution(body.reason))
    return schemas.LimitsChange(changed=changed, limits=show_limits(topic))


@api.operation("GET", "/workers")
def list_workers() -> schemas.WorkerList:
    """List live workers."""
    return schemas.WorkerList(workers=current_backend().list_workers())


@api.operation("GET", "/failures")
def list_failures(params: schemas.FailureParams) -> schemas.FailureList:
    """Count recent failures by topic and message."""
    return schemas.FailureList(failures=current_backend().list_failures(params.topic))


@api.operation("GET", "/throughput")
def show_throughput(params: schemas.ThroughputParams) -> stats.Throughput:
    """Count finished jobs by topic and time."""
    return current_backend().get_throughput(params.period, params.buckets, params.topic)


@api.operation("GET", "/durations")
def show_durations(params: schemas.DurationParams) -> Durations:
    """Show the p50 and p95 of a topic's run time and waiting time."""
    return current_backend().get_durations(params.period, params.buckets, params.topic)


@api.operation("GET", "/holders")
def list_holders() -> schemas.HolderList:
    """List workers that hold leases."""
    return schemas.HolderList(holders=current_backend().list_holders())


@api.operation("GET", "/retention")
def show_retention() -> stats.Retention:
    """Show how long jobs are kept and what will be deleted."""
    return current_backend().get_retention()


@api.operation("GET", "/schedules")
def list_schedules(params: schemas.ScheduleSearch) -> SchedulePage:
    """List schedules by name."""
    return current_backend().list_schedules(params)


@api.operation("POST", "/schedules/{name}/pause")
def pause_schedule(name: str) -> schemas.ScheduleChange:
    """Pause a schedule."""
    return current_backend().change_schedule("pause", name, current_user())


@api.operation("POST", "/schedules/{name}/resume")
def resume_schedule(name: str) -> schemas.ScheduleChange:
    """Resume a schedule."""
    return current_backend().change_schedule("resume", name, current_user())


@api.operation("POST", "/schedules/{name}/run")
def run_schedule(name: str) -> schemas.ScheduleChange:
    """Enqueue a job of a schedule now."""
    return current_backend().change_schedule("run", name, current_user())


@api.operation("GET", "/jobs")
def list_jobs(params: schemas.JobSearch) -> schemas.JobList:
    """List jobs."""
    page = current_backend().list_jobs(params.to_query(), params.after, params.limit, set(params.include), params.order)
    return schemas.JobList(jobs=page.jobs, next=page.next, ended_since=_format_time_bound(page.period))


@api.operation("GET", "/jobs/{id}")
def show_job(job_id: UUID) -> JobDetails:
    """Show one job."""
    return current_backend().get_job(job_id)


@api.operation("POST", "/jobs/cancel")
def cancel_jobs(body: schemas.CancelRequest) -> schemas.Changes | schemas.DryRun:
    """Cancel jobs."""
    return _apply_to_many("cancel", body, body.reason)


@api.operation("POST", "/jobs/replay")
def replay_jobs(body: schemas.ReplayRequest) -> schemas.Changes | schemas.DryRun:
    """Replay finished jobs."""
    return _apply_to_many("replay", body, body.reason, mode=body.mode)


@api.operation("POST", "/jobs/retry")
def retry_jobs(body: schemas.RetryRequest) -> schemas.Changes | schemas.DryRun:
    """Make scheduled or failed jobs ready now."""
    return _apply_to_many("retry", body)


@api.operation("POST", "/jobs/{id}/cancel")
def cancel_job(job_id: UUID, body: schemas.ReasonRequest = _NO_REASON) -> schemas.Changes:
    """Cancel one job."""
    return _apply_to_one("cancel", job_id, body.reason)


@api.operation("POST", "/jobs/{id}/replay")
def replay_job(job_id: UUID, body: schemas.ReplayJobRequest = _DEFAULT_REPLAY) -> schemas.Changes:
    """Replay one finished job."""
    return _apply_to_one("replay", job_id, body.reason, mode=body.mode)


@api.operation("POST", "/jobs/{id}/run")
def run_job(job_id: UUID) -> JobDetails:
    """Make a scheduled or failed job ready now."""
    _apply_to_one("retry", job_id)
    return show_job(job_id)


@api.operation("POST", "/jobs/{id}/send")
def send_message(job_id: UUID, body: schemas.MessageRequest) -> schemas.SentMessage:
    """Send a message to a job."""
    delivery = current_backend().send_message(job_id, body.name, body.value, current_user())
    if delivery.refusal:
        raise Conflict(f"Nothing was sent: {delivery.refusal}.")
    return schemas.SentMessage(job_id=delivery.job_id)


def _apply_to_many(
    action: Action, body: schemas.BulkRequest, reason: str = "", *, mode: ReplayMode = ReplayMode.DEFAULT
) -> schemas.Changes | schemas.DryRun:
    backend, attribution = current_backend(), current_attribution(reason)
    if body.filter is None:
        return backend.apply(action, body.ids, current_user(), attribution=attribution, mode=mode)
    query = body.filter.to_query()
    if not body.dry_run:
        return backend.apply(action, query, current_user(), body.expected, attribution, mode=mode)
    matches = backend.count_jobs(query)
    return schemas.DryRun(
        expected=min(matches.total, MAX_BULK_JOBS),
        has_more=matches.total > MAX_BULK_JOBS,
        states=dict(matches.states),
        replayed=matches.replayed,
        hooks=matches.hooks if action == "cancel" else 0,
        ended_since=_format_time_bound(query.period),
    )


def _apply_to_one(
    action: Action, job_id: UUID, reason: str = "", *, mode: ReplayMode = ReplayMode.DEFAULT
) -> schemas.Changes:
    changes = current_backend().apply_to_job(action, job_id, current_user(), current_attribution(reason), mode=mode)
    if skipped := skip_reason(action, changes):
        raise Conflict(SKIP_MESSAGES[skipped])
    return changes


def _format_time_bound(value: datetime | timedelta | None) -> str | None:
    return format_duration(value) if isinstance(value, timedelta) else format_iso(value)
