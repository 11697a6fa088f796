"""Checks every request before it is answered, and adds security headers to every answer.

Endpoints that aren't listed here as open need a grant. A request that changes anything needs the role to write, and
must come from one of our own pages or prove itself by a header. So pages and API routes need no checks of their own.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from flask import Response, redirect, request, url_for
from flask.typing import ResponseReturnValue

from sqlalchemy_brooq.web import auth as gate
from sqlalchemy_brooq.web import current
from sqlalchemy_brooq.web.auth import Access, Grant, Role
from sqlalchemy_brooq.web.errors import is_api, problem

SAFE: Final = frozenset({"GET", "HEAD", "OPTIONS"})
STATIC: Final = "static"
LOGIN: Final = "pages.login"
LOGOUT: Final = "pages.logout"
OPEN: Final = frozenset({STATIC, LOGIN})
"""Endpoints that need no grant, unless access is closed altogether."""
HARMLESS: Final = frozenset({LOGIN, LOGOUT})
"""Endpoints that take POST requests but change no jobs, so the role to read is enough."""
OUTDATED: Final = "the request wasn't sent by one of this application's pages, or the page is outdated: reload it"
PROOF: Final = (
    "a change must not come from another website: send Authorization: Bearer TOKEN, or the same text, of 22 characters"
    f" or more, in the cookie {gate.CSRF_COOKIE} and in the header {gate.CSRF_HEADER}"
)
"""What a program is told that could be a forged request; `OUTDATED` is for people."""
HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self'; connect-src 'self';"
        " form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    # Not "no-referrer": with it browsers send "Origin: null" with our own forms.
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}


def admit() -> ResponseReturnValue | None:
    """Return ``None`` if the request is allowed, otherwise the answer that refuses it."""
    access = current.access()
    if access.is_closed:
        return problem(HTTPStatus.NOT_FOUND, "nothing is served here")
    grant = access.granted(request.environ)
    current.set_grant(grant)
    if grant is None and request.endpoint not in OPEN:
        return _unknown(access)
    return None if request.method in SAFE else _check_write(grant)


def _check_write(grant: Grant | None) -> ResponseReturnValue | None:
    if grant is not None and grant.role is not Role.WRITE and request.endpoint not in HARMLESS:
        return problem(HTTPStatus.FORBIDDEN, "you may only read, not change anything")
    if (grant is not None and grant.by_header) or _is_ours():
        return None
    return problem(HTTPStatus.FORBIDDEN, PROOF if is_api() else OUTDATED)


def _is_ours() -> bool:
    """Return whether the request was sent by one of our own pages."""
    given = request.headers.get(gate.CSRF_HEADER) or request.form.get(gate.CSRF_FIELD, "")
    return gate.is_same_site(request.environ) and gate.is_csrf(request.environ, given)


def _unknown(access: Access) -> ResponseReturnValue:
    """Answer a request without a grant. If there is a token, browsers are redirected to the login form."""
    if not access.has_login:
        return problem(HTTPStatus.FORBIDDEN, "you are not logged in, or may not see jobs")
    if request.method in SAFE and not is_api():
        return redirect(url_for(LOGIN, next=request.full_path.rstrip("?")))
    answer = problem(HTTPStatus.UNAUTHORIZED, "this needs a token: send it as Authorization: Bearer TOKEN")
    answer.headers["WWW-Authenticate"] = "Bearer"
    return answer


def protect(answer: Response) -> Response:
    """Add the security headers and, if needed, the cookie for the forms to an answer."""
    answer.headers.update(HEADERS)
    if request.endpoint != STATIC:
        answer.headers["Cache-Control"] = "no-store"
    secret = current.new_csrf_cookie()
    if secret is not None:
        current.set_cookie(answer, gate.CSRF_COOKIE, secret)
    return answer
