"""The JSON API. `openapi` describes it, and `parsing` reads the parameters and bodies of the requests."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from datetime import timedelta
from http import HTTPStatus
from typing import Any, Final, TypeVar
from uuid import UUID

from flask import Blueprint, Response, request
from werkzeug.exceptions import BadRequest, Conflict, UnsupportedMediaType

from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery, QueryTimeout, format_iso
from sqlalchemy_brooq.admin.redact import to_json
from sqlalchemy_brooq.admin.stats import TopicOverview
from sqlalchemy_brooq.db.sql.jobs import TimeBound
from sqlalchemy_brooq.errors import JobNotFound
from sqlalchemy_brooq.util.durations import format_duration
from sqlalchemy_brooq.web import current, parsing
from sqlalchemy_brooq.web.backend import MOST, Answer, Changes
from sqlalchemy_brooq.web.openapi import document
from sqlalchemy_brooq.web.parsing import (
    BUCKETS,
    FILTER,
    LONGEST_PAGE,
    MOST_BUCKETS,
    PAGE,
    PAYLOAD,
    duration,
    number,
    single,
)

T = TypeVar("T")

PERIOD: Final = timedelta(hours=1)

api = Blueprint("api", __name__, url_prefix="/api")

Change = Callable[..., Changes]


@api.get("/openapi.json")
def show_document() -> Response:
    """Return the OpenAPI description."""
    _arguments()
    return _answered(document(request.root_path))


@api.get("/topics")
def list_topics() -> Response:
    """Return the numbers of jobs of each topic."""
    _arguments()
    return _answered({"topics": [_topic(one) for one in _known(current.backend().topics())]})


@api.get("/throughput")
def show_throughput() -> Response:
    """Return how many jobs ended, by time and topic."""
    given = _arguments("period", "buckets", "topic")
    period = single(given, "period", duration)
    period = PERIOD if period is None else period
    buckets = single(given, "buckets", number(1, MOST_BUCKETS)) or BUCKETS
    if period < timedelta(milliseconds=1) * buckets:
        raise InvalidQuery(
            f"period: {format_duration(period)} is too short for {buckets} buckets, of a millisecond each"
        )
    query = parsing.query_of({"topic": given.get("topic", [])})
    if len(query.topics) > 1:
        raise InvalidQuery("topic: one is taken here, or none for all")
    found = _known(current.backend().throughput(period, buckets, query.topics[0] if query.topics else None))
    return _answered(
        {
            "width_seconds": found.width.total_seconds(),
            "moments": [format_iso(moment) for moment in found.moments],
            "topics": {topic: asdict(series) for topic, series in found.topics.items()},
        }
    )


@api.get("/holders")
def list_holders() -> Response:
    """Return the workers that hold leases."""
    _arguments()
    holders = _known(current.backend().holders())
    moments = ("oldest", "until", "asked_at")
    return _answered(
        {"holders": [asdict(one) | {name: format_iso(getattr(one, name)) for name in moments} for one in holders]}
    )


@api.get("/retention")
def show_retention() -> Response:
    """Return how long jobs are kept, and how many are due for deletion."""
    _arguments()
    found = _known(current.backend().retention())
    return _answered(
        {
            "ttl_seconds": None
            if found.ttls is None
            else {end: ttl.total_seconds() for end, ttl in found.ttls.items()},
            "rows": found.rows,
            "oldest_end": format_iso(found.oldest_end),
            "due": found.due,
            "held_by": [asdict(one) for one in found.held_by],
        }
    )


@api.get("/jobs")
def list_jobs() -> Response:
    """Return a page of jobs."""
    given = _arguments(*FILTER, PAYLOAD, "include", "limit", "after")
    limit = single(given, "limit", number(1, LONGEST_PAGE)) or PAGE
    after = single(given, "after", str)
    page = _known(current.backend().jobs(parsing.query_of(given), after, limit, private=parsing.included(given)))
    return _answered(
        {"jobs": [job.to_dict() for job in page.jobs], "next": page.next, "ended_since": _since(page.period)}
    )


@api.get("/jobs/<uuid:job_id>")
def show_job(job_id: UUID) -> Response:
    """Return everything about one job."""
    _arguments()
    return _answered(current.backend().job(job_id, pretty=False).to_detailed_dict())


@api.post("/jobs/cancel")
def cancel_jobs() -> Response:
    """Cancel several jobs."""
    return _changed(current.backend().cancel, current.backend().cancelable)


@api.post("/jobs/replay")
def replay_jobs() -> Response:
    """Replay several jobs that have ended."""
    return _changed(current.backend().replay, current.backend().replayable)


@api.post("/jobs/<uuid:job_id>/cancel")
def cancel_job(job_id: UUID) -> Response:
    """Cancel one job."""
    _arguments()
    return _changed_one(job_id, current.backend().cancel([job_id], who=current.who()))


@api.post("/jobs/<uuid:job_id>/replay")
def replay_job(job_id: UUID) -> Response:
    """Replay one job that has ended."""
    _arguments()
    return _changed_one(job_id, current.backend().replay([job_id], who=current.who()))


def _changed(change: Change, judged: Callable[[JobQuery], JobQuery]) -> Response:
    """Change the jobs that the body selects, or only count them if the body asks for that."""
    _arguments()
    order = parsing.order_of(_body())
    if not isinstance(order.which, JobQuery):
        return _answered(_counts(change(order.which, who=current.who())))
    if order.expected is not None:
        return _answered(_counts(change(order.which, who=current.who(), expected=order.expected)))
    query = judged(order.which)
    matches = _known(current.backend().count(query))
    return _answered(
        {
            "expected": min(matches.total, MOST),
            "is_more": matches.total > MOST,
            "states": matches.states,
            "replayed": matches.replayed,
            "ended_since": _since(query.period),
        }
    )


def _changed_one(job_id: UUID, changes: Changes) -> Response:
    """Return the answer about the only job that was to be changed. Raise an exception if it couldn't be."""
    counts = changes.counts
    if counts.missing:
        raise JobNotFound(job_id)
    if counts.unfit:
        raise Conflict("only a job that is done, dead or canceled can be replayed")
    if counts.held:
        raise Conflict("a transaction of somebody else's holds this job: try again when it is over")
    return _answered(_counts(changes))


def _body() -> object:
    if request.mimetype != "application/json":
        raise UnsupportedMediaType("the body must be JSON, sent as application/json")
    try:
        return parsing.decoded(request.get_data())
    except ValueError as error:
        raise BadRequest(f"the body is not valid JSON: {error}") from None


def _arguments(*names: str) -> dict[str, list[str]]:
    return parsing.arguments(request.query_string, names)


def _known(answer: Answer[T]) -> T:
    """Return the value of *answer*. Raise `QueryTimeout` if there is none."""
    if answer.value is None:
        raise QueryTimeout(answer.reason or "not known")
    return answer.value


def _topic(one: TopicOverview) -> dict[str, Any]:
    return {
        **asdict(one),
        "failure_share_last_hour": one.failure_share_last_hour,
        "failure_share_last_day": one.failure_share_last_day,
    }


def _counts(changes: Changes) -> dict[str, Any]:
    counts = changes.counts
    replays = {str(old): {"id": str(new.id), "created": new.created} for old, new in changes.replays.items()}
    return {
        "changed": counts.changed,
        "already": counts.already,
        "unfit": counts.unfit,
        "held": counts.held,
        "missing": list(map(str, counts.missing)),
        "replays": replays,
    }


def _since(when: TimeBound | None) -> str | None:
    return format_duration(when) if isinstance(when, timedelta) else format_iso(when)


def _answered(value: object, code: int = HTTPStatus.OK) -> Response:
    return Response(to_json(value) + "\n", code, mimetype="application/json")
