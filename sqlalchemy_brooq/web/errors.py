"""The answers for errors: in the format of RFC 9457 for the API, and as pages for browsers.

An answer contains only messages that are meant for its reader. Details of unexpected errors are logged.
"""

from __future__ import annotations

import json
import logging
from http import HTTPStatus
from typing import Final

from flask import Response, render_template, request
from werkzeug.exceptions import HTTPException

from sqlalchemy_brooq.admin.jobs import InvalidQuery, QueryTimeout
from sqlalchemy_brooq.errors import JobNotFound
from sqlalchemy_brooq.telemetry.logs import format_traceback
from sqlalchemy_brooq.web.auth import Throttled
from sqlalchemy_brooq.web.backend import Grown, Unreachable

log = logging.getLogger("sqlalchemy_brooq.web")

API: Final = "/api/"
"""The prefix of the API's paths."""
PAGE: Final = "problem.html"
"""The template for errors, with the variables ``code``, ``name`` and ``text``."""
TYPE: Final = "application/problem+json"
#: exception -> the code of the answer that says it
CODES: Final[dict[type[Exception], HTTPStatus]] = {
    InvalidQuery: HTTPStatus.UNPROCESSABLE_ENTITY,
    JobNotFound: HTTPStatus.NOT_FOUND,
    Grown: HTTPStatus.CONFLICT,
    Throttled: HTTPStatus.TOO_MANY_REQUESTS,
    QueryTimeout: HTTPStatus.SERVICE_UNAVAILABLE,
    Unreachable: HTTPStatus.SERVICE_UNAVAILABLE,
}
#: code -> what is said, where werkzeug's own text is about typing addresses, or about nothing
TEXTS: Final = {
    HTTPStatus.NOT_FOUND: "there is nothing at this address",
    HTTPStatus.METHOD_NOT_ALLOWED: "this address doesn't take that method",
}


def problem(code: int, text: str) -> Response:
    """Return an answer with an error."""
    status = HTTPStatus(code)
    if is_api():
        body = {"type": "about:blank", "title": status.phrase, "status": code, "detail": text}
        return Response(json.dumps(body), code, mimetype=TYPE)
    return Response(render_template(PAGE, code=code, name=status.phrase, text=text), code)


def is_api() -> bool:
    """Return whether this request is for the API."""
    return request.path.startswith(API)


def known(error: Exception) -> Response:
    """Return the answer for an exception in `CODES`."""
    code = next(code for kind, code in CODES.items() if isinstance(error, kind))
    if code == HTTPStatus.SERVICE_UNAVAILABLE:
        reason = error.reason if isinstance(error, Unreachable) else str(error)
        log.warning("%s %r could not be answered: %s", request.method, request.path, reason)
    answer = problem(code, str(error))
    if isinstance(error, Throttled):
        answer.headers["Retry-After"] = str(error.seconds)
    return answer


def refused(error: HTTPException) -> Response:
    """Return the answer for an exception of Flask, for example because a page doesn't exist or a body is too long."""
    code = HTTPStatus(error.code or HTTPStatus.INTERNAL_SERVER_ERROR)
    if error.response is not None or code < HTTPStatus.BAD_REQUEST:  # an answer already, such as a redirect
        return Response.force_type(error.get_response(), request.environ)  # type: ignore[return-value] # it returns this class
    answer = problem(code, TEXTS.get(code) or error.description or code.phrase)
    answer.headers.extend((name, value) for name, value in error.get_headers() if name.lower() != "content-type")
    return answer


def failed(error: Exception) -> Response:
    """Log an unexpected exception without values from the database, and return an answer without details."""
    log.error("%s %r could not be answered\n%s", request.method, request.path, format_traceback(error))
    return problem(HTTPStatus.INTERNAL_SERVER_ERROR, "an internal error occurred; the server's log has the details")
