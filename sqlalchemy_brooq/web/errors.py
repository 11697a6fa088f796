"""Error responses: RFC 9457 problem details for the API, and an HTML page for the dashboard."""

from __future__ import annotations

import json
import logging
from http import HTTPStatus
from typing import Final

from flask import Response, render_template, request
from werkzeug.exceptions import BadHost, HTTPException

from sqlalchemy_brooq.admin.bulk import Action
from sqlalchemy_brooq.admin.jobs import InvalidQuery, QueryTimeout
from sqlalchemy_brooq.admin.schedules import ScheduleNotFoundError
from sqlalchemy_brooq.errors import BrooqError, InvalidJob, JobNotFound, PayloadError
from sqlalchemy_brooq.telemetry.logs import redact_tracebacks
from sqlalchemy_brooq.web.schemas import Changes, Problem

log = redact_tracebacks(logging.getLogger("sqlalchemy_brooq.web"))

PROBLEM_JSON: Final = "application/problem+json"


class DatabaseUnavailableError(BrooqError):
    """A query failed. ``details`` may contain host names and is only for the log."""

    def __init__(self, message: str, details: str = "") -> None:
        super().__init__(message)
        self.details = details


class TooManyJobsError(BrooqError):
    """A bulk action matches more jobs than the user confirmed, or more than one request may change."""


# Exceptions whose messages are safe to show to the client.
_STATUS_CODES: Final[dict[type[Exception], HTTPStatus]] = {
    InvalidQuery: HTTPStatus.UNPROCESSABLE_ENTITY,
    InvalidJob: HTTPStatus.UNPROCESSABLE_ENTITY,
    PayloadError: HTTPStatus.UNPROCESSABLE_ENTITY,
    JobNotFound: HTTPStatus.NOT_FOUND,
    ScheduleNotFoundError: HTTPStatus.NOT_FOUND,
    TooManyJobsError: HTTPStatus.CONFLICT,
    QueryTimeout: HTTPStatus.SERVICE_UNAVAILABLE,
    DatabaseUnavailableError: HTTPStatus.SERVICE_UNAVAILABLE,
}
SKIP_MESSAGES: Final = {
    "cleared": "The job cannot be replayed because its payload was cleared.",
    "duplicate": "An unfinished job has the same unique key. Replay this job once that one has ended.",
    "ineligible": "Only done, dead or canceled jobs can be replayed, unless a required parent has failed.",
    "locked": "The job is locked by another transaction. Try again.",
    "not-delayed": "The job is not scheduled or waiting for a retry.",
    "suspended": "The job cannot run now, because it sleeps, or waits for a message or for its parents.",
}
"""Why an action on one job was not possible."""


def skip_reason(action: Action, changes: Changes) -> str | None:
    """Return the key in `SKIP_MESSAGES` that says why *action* was not possible for a job, if any."""
    if action == "retry" and (changes.already or changes.ineligible):
        return "not-delayed"
    reasons = "cleared", "duplicate", "ineligible", "suspended", "locked"
    return next((name for name in reasons if getattr(changes, name)), None)


def handle_error(error: Exception) -> Response:
    """Convert an exception to a response. Details of unexpected errors go only to the log."""
    if isinstance(error, HTTPException) and error.code is not None:
        response = error_response(HTTPStatus(error.code), error.description or error.name)
        response.headers.extend((name, value) for name, value in error.get_headers() if name != "Content-Type")
        return response
    status = _STATUS_CODES.get(type(error))
    if status is None:
        log.error("%s %r failed", request.method, request.path, exc_info=error)
        return error_response(HTTPStatus.INTERNAL_SERVER_ERROR, "Internal error. See the server log for details.")
    if status is HTTPStatus.SERVICE_UNAVAILABLE:
        details = error.details if isinstance(error, DatabaseUnavailableError) else str(error)
        log.warning("%s %r failed: %s", request.method, request.path, details)
    return error_response(status, str(error))


def error_response(status: HTTPStatus, message: str) -> Response:
    """Return an error as JSON or HTML, depending on the request path."""
    # With an invalid Host header, a page cannot build its links.
    if is_api_request() or isinstance(request.routing_exception, BadHost):
        problem = Problem(type="about:blank", title=status.phrase, status=status.value, detail=message)
        return Response(json.dumps(problem.model_dump()), status, mimetype=PROBLEM_JSON)
    return Response(render_template("error.html", code=status.value, name=status.phrase, message=message), status)


def is_api_request() -> bool:
    """Return whether the current request is for the JSON API."""
    return request.path.startswith("/api/")
