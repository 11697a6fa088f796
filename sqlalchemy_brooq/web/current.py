"""What belongs to the present request: the application's backend, the grant, and the secret of the forms."""

from __future__ import annotations

from typing import Final, cast

from flask import current_app, g, request
from werkzeug.wrappers import Response

from sqlalchemy_brooq.web.auth import SESSION, Access, Grant, Role, csrf_cookie, new_csrf
from sqlalchemy_brooq.web.backend import Backend

EXTENSION: Final = "sqlalchemy_brooq"
"""The key of this package in ``app.extensions``."""


def backend() -> Backend:
    """Return the application's backend."""
    return cast(Backend, current_app.extensions[EXTENSION]["backend"])


def access() -> Access:
    """Return the application's access rules."""
    return cast(Access, current_app.extensions[EXTENSION]["access"])


def grant() -> Grant | None:
    """Return what this request may do. It is ``None`` only for the endpoints that are open to everybody."""
    return cast(Grant | None, g.get("brooq_grant"))


def set_grant(found: Grant | None) -> None:
    """Store what this request may do."""
    g.brooq_grant = found


def may_write() -> bool:
    """Return whether this request may change jobs."""
    found = grant()
    return found is not None and found.role is Role.WRITE


def who() -> str:
    """Return the sender of this request, for the log."""
    found = grant()
    return f"{found.who if found else 'nobody'} at {request.remote_addr or 'an unknown address'}"


def log_in(text: str, answer: Response) -> bool:
    """Return whether *text* is a valid token. If so, set the login cookie in *answer*.

    Raises:
        Throttled: Too many wrong tokens came from this address.
    """
    cookie = access().logged_in(text, request.environ)
    if cookie is not None:
        set_cookie(answer, *cookie, age=SESSION)
    return cookie is not None


def log_out(answer: Response) -> None:
    """Delete the login cookies in *answer*."""
    for name in access().cookies:
        answer.delete_cookie(name, path=_path())


def set_cookie(answer: Response, name: str, value: str, age: int | None = None) -> None:
    """Set a cookie that scripts can't read, that other sites' forms don't send, and that is limited to the
    application's path.
    """
    secure = request.is_secure
    answer.set_cookie(name, value, max_age=age, path=_path(), secure=secure, httponly=True, samesite="Lax")


def _path() -> str:
    return request.root_path or "/"


def csrf_token() -> str:
    """Return the secret for the field ``csrf_token`` of a form, or for the header ``X-CSRF-Token`` of a script.

    It is compared with a cookie. If the browser has none yet, the answer sets it.
    """
    if "brooq_csrf" not in g:
        known = csrf_cookie(request.environ)
        g.brooq_csrf, g.brooq_csrf_is_new = (known, False) if known is not None else (new_csrf(), True)
    return str(g.brooq_csrf)


def new_csrf_cookie() -> str | None:
    """Return the secret if the answer has to set it as a cookie, otherwise ``None``."""
    return csrf_token() if g.get("brooq_csrf_is_new") else None
