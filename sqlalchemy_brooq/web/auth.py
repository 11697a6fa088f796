"""Authentication, authorization, CSRF protection and security headers.

`Auth` checks every request before it reaches a view, so views need no checks of their own.

There is no server-side session store. The session cookie is signed with a key derived from the token, so it is valid in
every process that has the token, and changing the token signs everyone out.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import lru_cache
from http import HTTPStatus
from typing import Final, TypeAlias, cast
from urllib.parse import urlsplit
from wsgiref.types import WSGIEnvironment

from flask import Flask, current_app, g, redirect, request, url_for
from itsdangerous import BadData, URLSafeTimedSerializer
from werkzeug.exceptions import BadHost, Forbidden, NotFound, TooManyRequests
from werkzeug.http import parse_cookie
from werkzeug.wrappers import Response

from sqlalchemy_brooq.config import MIN_TOKEN_LENGTH
from sqlalchemy_brooq.config.fields import is_loopback
from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.models.attribution import Attribution, user_label, validate_attribution
from sqlalchemy_brooq.web.backend import audit_log
from sqlalchemy_brooq.web.errors import error_response, is_api_request, log

SESSION_SECONDS: Final = 12 * 60 * 60
MAX_LOGIN_FAILURES: Final = 10
LOGIN_WINDOW_SECONDS: Final = 60.0
MAX_THROTTLED_CLIENTS: Final = 10_000
MAX_LOGGED_REJECTIONS: Final = 5
"""How many rejected tokens are logged per `LOGIN_WINDOW_SECONDS`, for all clients together."""
CSRF_COOKIE: Final = "brooq_csrf"
CSRF_HEADER: Final = "X-CSRF-Token"
MIN_CSRF_LENGTH: Final = 22

_SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
_PUBLIC_ENDPOINTS: Final = ("static", "views.login")
_SESSION_ENDPOINTS: Final = ("views.login", "views.logout")
_PROXY_HEADER: Final = re.compile(
    r"forward|proxy|(client|connecting|originating|real|remote)-?(ip|addr)|^(via|cdn-loop)$|^(cf|x-envoy|x-original)-",
    re.IGNORECASE,
)
"""Matches the names of the headers that proxies add. Only ``Forwarded`` and ``Via`` are standardized."""
_SECURITY_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self'; connect-src 'self';"
        " form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    # With "no-referrer", browsers would send "Origin: null" for our own forms.
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}


class Role(StrEnum):
    """The access level of a user."""

    READ = "read"
    """View jobs."""
    WRITE = "write"
    """Also make changes, such as canceling jobs and pausing topics."""


@dataclass(frozen=True, slots=True)
class Grant:
    """The identity and role of an authenticated user."""

    role: Role
    user: str
    """The user name, shown in the dashboard and the audit log."""
    by_header: bool = False
    """Skip the CSRF check, because the credentials came in a header that a cross-site request cannot set."""


Authorize: TypeAlias = Callable[[WSGIEnvironment], Grant | None]
"""The host application's access check. Returns ``None`` to deny the request."""


class LoopbackToken(str):
    """A token for a server that only this machine can reach, which therefore needs no minimum length."""

    __slots__ = ()


class Auth:
    """The Flask extension that controls access. See `create_app` for the arguments."""

    def __init__(self, *, authorize: Authorize | None, anonymous: Role | None, read_only: bool) -> None:
        self._tokens: list[_Token] = []
        self._authorize = authorize
        self._anonymous = _to_role(anonymous, "anonymous")
        self._read_only = read_only
        self._throttle = LoginThrottle()
        self._rejections = RejectionLog()

    def set_tokens(self, token: str | None, read_token: str | None) -> None:
        """Accept these tokens from now on, or raise `ConfigError` if they are unsafe."""
        for name, secret in (("token", token), ("read_token", read_token)):
            if secret and len(secret.strip()) < MIN_TOKEN_LENGTH and not isinstance(secret, LoopbackToken):
                advice = "generate one with `openssl rand -hex 32`"
                raise ConfigError([f"{name} must have at least {MIN_TOKEN_LENGTH} characters: {advice}"])
        if token and token == read_token:
            raise ConfigError(["read_token must differ from token, or it would allow changes too"])
        grants = ((token, Grant(Role.WRITE, "token")), (read_token, Grant(Role.READ, "read token")))
        self._tokens = [_Token(_encode(secret), grant) for secret, grant in grants if secret]

    def init_app(self, app: Flask) -> None:
        """Protect every route of *app*."""
        app.extensions["brooq.auth"] = self
        app.before_request(self._check_request)
        app.after_request(_secure_response)
        app.jinja_env.globals.update(csrf_token=_csrf_token, can_write=_can_write, has_session=self._has_session)
        app.jinja_env.globals.update(has_name=self._has_name)

    def log_in(self, secret: str, response: Response) -> bool:
        """Return whether *secret* is a valid token, and if so set the session cookie on *response*.

        Raises:
            TooManyRequests: The client has had too many failed logins.
        """
        client = request.remote_addr or ""
        self._throttle.check(client)
        token = self._find_token(_encode(secret))
        if token is None:
            self._throttle.record_failure(client)
            self._rejections.record("sign-in")
            return False
        _audit_session(token.grant, "signed in")
        _set_cookie(response, token.cookie_name, token.create_session(), SESSION_SECONDS)
        return True

    def log_out(self, response: Response) -> None:
        """Delete the session cookies. A copy of one stays valid until it expires."""
        _audit_session(g.grant, "signed out")
        for token in self._tokens:
            response.delete_cookie(token.cookie_name, path=request.root_path or "/")

    def _has_session(self) -> bool:
        return any(token.cookie_name in _cookies() for token in self._tokens)

    def _has_name(self) -> bool:
        """Return whether the current user has a personal name, as opposed to having signed in with a shared token."""
        return all(g.grant.user != token.grant.user for token in self._tokens)

    def _check_request(self) -> Response | None:
        if not self._tokens and self._authorize is None and self._anonymous is None:
            raise NotFound
        if isinstance(request.routing_exception, BadHost):
            raise request.routing_exception
        grant = g.grant = self._authenticate()
        if grant is None and request.endpoint not in _PUBLIC_ENDPOINTS:
            return self._challenge()
        if request.method not in _SAFE_METHODS:
            if request.endpoint not in _SESSION_ENDPOINTS:
                require_write()
            if grant is None or grant.by_header is not True:
                _check_csrf()
        return None

    def _challenge(self) -> Response:
        if not self._tokens:
            raise Forbidden("You are not signed in, or do not have permission to view jobs.")
        if request.method in _SAFE_METHODS and not is_api_request():
            return redirect(url_for("views.login", next=request.full_path.rstrip("?")))
        response = error_response(HTTPStatus.UNAUTHORIZED, "Authentication required. Send Authorization: Bearer TOKEN.")
        response.headers["WWW-Authenticate"] = "Bearer"
        return response

    def _authenticate(self) -> Grant | None:
        bearer = _bearer_token()
        grant = self._bearer_grant(bearer) or self._session_grant() or self._application_grant()
        # Log a bearer token that neither we nor the application's authorize function have accepted.
        if bearer and self._tokens and not (grant and grant.by_header):
            self._rejections.record("bearer token")
        if grant is None and self._anonymous is not None and _is_local_request():
            grant = Grant(self._anonymous, "anonymous")
        return replace(grant, role=Role.READ) if grant is not None and self._read_only else grant

    def _bearer_grant(self, secret: bytes) -> Grant | None:
        token = self._find_token(secret) if secret else None
        return None if token is None else replace(token.grant, by_header=True)

    def _session_grant(self) -> Grant | None:
        cookies = _cookies()
        return next((token.grant for token in self._tokens if token.has_valid_session(cookies)), None)

    def _application_grant(self) -> Grant | None:
        result: object = None if self._authorize is None else self._authorize(request.environ)
        if result is None:
            return None
        if isinstance(result, Grant):
            return result if _to_role(result.role, "the role of a Grant") else None
        raise TypeError(f"authorize must return a Grant or None, got {result!r}")

    def _find_token(self, secret: bytes) -> _Token | None:
        # Compare with every token, so that timing does not reveal which one matched.
        matches = [token for token in self._tokens if hmac.compare_digest(secret, token.secret)]
        return matches[0] if matches else None


class LoginThrottle:
    """Rate limit for failed logins, per IP address and process.

    Bearer tokens are not throttled: one script with an outdated token would lock out everyone behind the same proxy.
    An attacker may have many IP addresses, so the real protection is a long token.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._failures: OrderedDict[str, deque[float]] = OrderedDict()

    def check(self, client: str) -> None:
        """Raise ``TooManyRequests`` if *client* is over the limit."""
        with self._lock:
            failures = self._failures.get(client)
            if failures is None or len(failures) < MAX_LOGIN_FAILURES:
                return
            remaining = failures[0] + LOGIN_WINDOW_SECONDS - self._clock()
        if remaining > 0:
            seconds = int(remaining) + 1
            raise TooManyRequests(f"Too many failed sign-in attempts. Try again in {seconds} s.", retry_after=seconds)

    def record_failure(self, client: str) -> None:
        """Count a failed login."""
        with self._lock:
            self._failures.setdefault(client, deque(maxlen=MAX_LOGIN_FAILURES)).append(self._clock())
            self._failures.move_to_end(client)
            if len(self._failures) > MAX_THROTTLED_CLIENTS:
                self._failures.popitem(last=False)


class RejectionLog:
    """Logs rejected tokens at a limited rate, so that guessing leaves a trace but cannot flood the log."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._logged_at: deque[float] = deque(maxlen=MAX_LOGGED_REJECTIONS)
        self._skipped = 0

    def record(self, target: str) -> None:
        """Log that *target* was rejected in the current request, or count it for the next line."""
        now = time.monotonic()
        with self._lock:
            if len(self._logged_at) == MAX_LOGGED_REJECTIONS and now < self._logged_at[0] + LOGIN_WINDOW_SECONDS:
                self._skipped += 1
                return
            self._logged_at.append(now)
            skipped, self._skipped = self._skipped, 0
        note = f" ({skipped:,} earlier rejections were not logged)" if skipped else ""
        extra = {"brooq_event": "rejected", "user": _client_address(), "target": target, "count": skipped + 1}
        audit_log.warning("rejected a %s from %s%s", target, _client_address(), note, extra=extra)


class _Token:
    """An access token, which also signs the session cookies of its users."""

    def __init__(self, secret: bytes, grant: Grant) -> None:
        self.secret = secret
        self.grant = grant
        key = _derive_key(secret)
        self._serializer = URLSafeTimedSerializer(key, salt="session", signer_kwargs={"digest_method": hashlib.sha256})
        # Cookies ignore the port, so dashboards on one host need different names.
        self.cookie_name = f"brooq_{hashlib.sha256(key).hexdigest()[:8]}"

    def create_session(self) -> str:
        return str(self._serializer.dumps(secrets.token_urlsafe(9)))

    def has_valid_session(self, cookies: Mapping[str, str]) -> bool:
        try:
            self._serializer.loads(cookies.get(self.cookie_name, ""), max_age=SESSION_SECONDS)
        except BadData:
            return False
        return True


def current_auth() -> Auth:
    """Return the `Auth` of the current application."""
    return cast(Auth, current_app.extensions["brooq.auth"])


def current_user() -> str:
    """Return the user name and IP address of the current request, for the audit log."""
    return _describe_user(g.grant)


def current_attribution(reason: str | None) -> Attribution:
    """Return the signed-in user with *reason*, or raise `InvalidJob`."""
    return validate_attribution(user_label(str(g.grant.user)), reason)


def require_write() -> None:
    """Raise ``Forbidden`` unless the current user may change jobs."""
    if not _can_write():
        raise Forbidden("You have read-only access.")


def _describe_user(grant: Grant) -> str:
    return f"{grant.user} at {_client_address()}"


def _client_address() -> str:
    return request.remote_addr or "an unknown address"


def _audit_session(grant: Grant, event: str) -> None:
    user = _describe_user(grant)
    audit_log.warning("%s %s", user, event, extra={"brooq_event": event, "user": user})


def _to_role(value: object, name: str) -> Role | None:
    """Return *value* if it is a `Role`, and otherwise ``None``. A true value such as ``"write"`` logs a warning."""
    if isinstance(value, Role):
        return value
    if value:
        log.warning("%s must be Role.READ or Role.WRITE, got %r: it grants no access", name, value)
    return None


def _can_write() -> bool:
    return g.get("grant") is not None and g.grant.role is Role.WRITE


@lru_cache(maxsize=8)
def _derive_key(secret: bytes) -> bytes:
    # Deliberately slow, so that a stolen cookie does not make the token cheap to brute-force.
    return hashlib.scrypt(secret, salt=b"sqlalchemy-brooq session", n=1 << 14, r=8, p=1)


def _is_local_request() -> bool:
    if any(_PROXY_HEADER.search(name) for name, _ in request.headers):
        return False
    # Checking the Host header as well prevents DNS rebinding.
    try:
        host = urlsplit("//" + request.headers.get("Host", "")).hostname
    except ValueError:
        return False
    return is_loopback(request.remote_addr or "") and is_loopback(host or "")


def _check_csrf() -> None:
    """Check the double-submit cookie, and also the origin, because a sibling subdomain can set that cookie."""
    expected = _csrf_cookie()
    submitted = request.headers.get(CSRF_HEADER) or request.form.get("csrf_token", "")
    if _is_same_origin() and expected and hmac.compare_digest(_encode(expected), _encode(submitted)):
        return
    if is_api_request():
        raise Forbidden(
            f"CSRF verification failed. Send Authorization: Bearer TOKEN, or the same value (at least {MIN_CSRF_LENGTH}"
            f" characters) in the {CSRF_COOKIE} cookie and the {CSRF_HEADER} header."
        )
    raise Forbidden("CSRF verification failed. Reload the page and try again.")


def _is_same_origin() -> bool:
    headers = request.headers
    if "Sec-Fetch-Site" in headers:
        return headers["Sec-Fetch-Site"] == "same-origin"
    if "Origin" not in headers:  # not a browser
        return True
    scheme, _, host = headers["Origin"].lower().partition("://")
    return scheme in ("http", "https") and host == headers.get("Host", "").lower()


def _csrf_cookie() -> str | None:
    value = _cookies().get(CSRF_COOKIE, "")
    return value if len(value) >= MIN_CSRF_LENGTH else None


def _csrf_token() -> str:
    return _csrf_cookie() or str(g.setdefault("new_csrf_token", secrets.token_urlsafe(16)))


def _secure_response(response: Response) -> Response:
    response.headers.update(_SECURITY_HEADERS)
    if request.endpoint != "static":
        response.headers["Cache-Control"] = "no-store"
    if "new_csrf_token" in g:
        _set_cookie(response, CSRF_COOKIE, g.new_csrf_token)
    return response


def _set_cookie(response: Response, name: str, value: str, max_age: int | None = None) -> None:
    path = request.root_path or "/"
    response.set_cookie(name, value, max_age, path=path, secure=request.is_secure, httponly=True, samesite="Lax")


def _cookies() -> Mapping[str, str]:
    """Parse the Cookie header, tolerating invalid UTF-8 in the cookies of other applications."""
    header = _raw_header("Cookie").decode(errors="replace")
    return parse_cookie(header.encode().decode("latin-1"))


def _bearer_token() -> bytes:
    scheme, _, secret = _raw_header("Authorization").partition(b" ")
    return secret.strip() if scheme.lower() == b"bearer" else b""


def _raw_header(name: str) -> bytes:
    return request.headers.get(name, "").encode("latin-1", "replace")  # WSGI decodes headers as Latin-1


def _encode(secret: str) -> bytes:
    return secret.encode("utf-8", "surrogatepass")
