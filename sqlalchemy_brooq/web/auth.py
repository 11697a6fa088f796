"""Decides who may see jobs and who may change them: by a token, by the host application's own check, or by the
machine that a request comes from.

There are no sessions on the server. The cookie of a login is signed with a key that is derived from the token. So it is
valid in every process that has the token, and becomes invalid when the token changes. Nothing here depends on Flask.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, TypeAlias
from urllib.parse import urlsplit
from wsgiref.types import WSGIEnvironment

from itsdangerous import BadData, URLSafeTimedSerializer
from werkzeug.http import parse_cookie

from sqlalchemy_brooq.config import is_loopback


class Role(StrEnum):
    """What somebody may do."""

    READ = "read"
    WRITE = "write"
    """Cancel and replay jobs as well."""


@dataclass(frozen=True, slots=True)
class Grant:
    """What the sender of a request may do."""

    role: Role
    who: str
    """The sender, for the log."""
    by_header: bool = False
    """Whether the token came in a header, which no other site can make a browser send."""


Authorize: TypeAlias = Callable[[WSGIEnvironment], Grant | None]
"""The host application's own check. Returns ``None`` to refuse a request."""

SESSION: Final = 12 * 60 * 60
"""Seconds for which a login is valid."""
CSRF_COOKIE: Final = "brooq_csrf"
CSRF_FIELD: Final = "csrf_token"
CSRF_HEADER: Final = "X-CSRF-Token"
GUESSES: Final = 10
WINDOW: Final = 60.0
"""An address may send `GUESSES` wrong tokens in this number of seconds."""
ADDRESSES: Final = 10_000
"""The number of addresses that are remembered. Then the one with the oldest wrong token is forgotten."""


class Throttled(Exception):  # noqa: N818 - names the caller's situation
    """Too many wrong tokens came from an address. For `seconds`, no other one is checked."""

    def __init__(self, seconds: int) -> None:
        super().__init__(f"too many wrong tokens came from this address: try again in {seconds} s")
        self.seconds = seconds


class Access:
    """Decides what a request may do.

    Args:
        token: Allows reading and writing.
        read_token: Allows reading.
        authorize: Called for requests without a valid token.
        anonymous: What clients on this machine may do without any proof.
        read_only: Whether writing is forbidden for everybody.
    """

    def __init__(
        self,
        *,
        token: str | None = None,
        read_token: str | None = None,
        authorize: Authorize | None = None,
        anonymous: Role | None = None,
        read_only: bool = False,
    ) -> None:
        given = ((token, Role.WRITE, "token"), (read_token, Role.READ, "read token"))
        self._tokens = [_Token(text, Grant(role, who)) for text, role, who in given if text]
        self._authorize = authorize
        self._anonymous = anonymous
        self._read_only = read_only
        self._guesses = Guesses()

    @property
    def is_closed(self) -> bool:
        """Whether every request is refused."""
        return not self._tokens and self._authorize is None and self._anonymous is None

    @property
    def has_login(self) -> bool:
        """Whether there is a token, so that a login is possible."""
        return bool(self._tokens)

    def granted(self, environ: WSGIEnvironment) -> Grant | None:
        """Return what a request may do; ``None`` if it is refused."""
        grant = self._by_header(environ) or self._by_cookie(environ)
        if grant is None and self._authorize is not None:
            grant = _checked(self._authorize(environ))
        if grant is None and self._anonymous is not None and is_local(environ):
            grant = Grant(self._anonymous, "this machine")
        return replace(grant, role=Role.READ) if grant is not None and self._read_only else grant

    def logged_in(self, text: str, environ: WSGIEnvironment) -> tuple[str, str] | None:
        """Return the name and the value of the cookie for a login with the token *text*; ``None`` if the token is
        wrong.

        Raises:
            Throttled: Too many wrong tokens came from this address.
        """
        address = environ.get("REMOTE_ADDR", "")
        self._guesses.check(address)
        token = self._found(text.encode("utf-8", "surrogatepass"))
        if token is None:
            self._guesses.note(address)
            return None
        return token.cookie, token.signed()

    @property
    def cookies(self) -> Iterable[str]:
        """The names of the login cookies."""
        return [token.cookie for token in self._tokens]

    def _by_header(self, environ: WSGIEnvironment) -> Grant | None:
        # WSGI hands headers over as the Latin-1 reading of their bytes.
        scheme, _, given = environ.get("HTTP_AUTHORIZATION", "").encode("latin-1", "replace").partition(b" ")
        if scheme.lower() != b"bearer" or not self._tokens:
            return None
        token = self._found(given.strip())
        return None if token is None else replace(token.grant, by_header=True)

    def _by_cookie(self, environ: WSGIEnvironment) -> Grant | None:
        cookies = _cookies(environ)
        return next((one.grant for one in self._tokens if one.is_signed(cookies.get(one.cookie, ""))), None)

    def _found(self, given: bytes) -> _Token | None:
        """Return the token that equals *given*. All are compared, so that the time doesn't depend on the result."""
        found = [token for token in self._tokens if token.is_text(given)]
        return found[0] if found else None


class _Token:
    """A token and what it allows."""

    def __init__(self, text: str, grant: Grant) -> None:
        self.grant = grant
        self._text = text.encode("utf-8", "surrogatepass")
        # Slow to derive, so that a cookie which somebody got hold of is no short way to guess the token.
        key = hashlib.scrypt(self._text, salt=b"sqlalchemy-brooq session", n=1 << 14, r=8, p=1)
        self._serializer = URLSafeTimedSerializer(key, salt="session", signer_kwargs={"digest_method": hashlib.sha256})
        # A name of its own: browsers keep cookies by host, whatever the port, and there may be several dashboards.
        self.cookie = f"brooq_{hashlib.sha256(key).hexdigest()[:8]}"

    def is_text(self, given: bytes) -> bool:
        return hmac.compare_digest(given, self._text)

    def signed(self) -> str:
        return str(self._serializer.dumps(secrets.token_urlsafe(9)))

    def is_signed(self, cookie: str) -> bool:
        try:
            self._serializer.loads(cookie, max_age=SESSION)
        except BadData:
            return False
        return True


class Guesses:
    """Counts the wrong tokens from each address for a minute. Each process counts for itself.

    Only the login form is limited, not the header: a script with an outdated token would lock out everybody behind the
    same proxy. This merely slows down guessing, as an attacker may have many addresses. What protects a token is its
    length.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._times: OrderedDict[str, deque[float]] = OrderedDict()

    def check(self, address: str) -> None:
        """Raise `Throttled` if too many wrong tokens came from *address*."""
        with self._lock:
            times = self._times.get(address)
            if times is not None and len(times) == GUESSES:
                left = times[0] + WINDOW - self._clock()
                if left > 0:
                    raise Throttled(int(left) + 1)

    def note(self, address: str) -> None:
        """Count a wrong token from *address*."""
        with self._lock:
            self._times.setdefault(address, deque(maxlen=GUESSES)).append(self._clock())
            self._times.move_to_end(address)
            if len(self._times) > ADDRESSES:
                self._times.popitem(last=False)


def _checked(answer: object) -> Grant | None:
    """Return the answer of the host application's check. Raise ``TypeError`` for anything but a `Grant` or ``None``."""
    if answer is None or isinstance(answer, Grant):
        return answer
    raise TypeError(f"authorize is to return a Grant, or None for nobody: it returned {answer!r}")


def is_local(environ: WSGIEnvironment) -> bool:
    """Return whether a request was sent by a program on this machine to this machine.

    The ``Host`` header has to name this machine as well. Otherwise a web site whose host name points to 127.0.0.1 could
    make a browser send the request. A request that a proxy has forwarded is not local.
    """
    if any(name in environ for name in ("HTTP_FORWARDED", "HTTP_X_FORWARDED_FOR", "HTTP_X_REAL_IP", "HTTP_VIA")):
        return False
    return is_loopback(environ.get("REMOTE_ADDR", "")) and is_loopback(_host_name(environ.get("HTTP_HOST", "")))


def is_same_site(environ: WSGIEnvironment) -> bool:
    """Return ``False`` if the browser says that a page of another site has sent the request.

    Clients other than browsers send no such header; for them the result is ``True``.
    """
    fetched = environ.get("HTTP_SEC_FETCH_SITE")
    if fetched is not None:
        return bool(fetched == "same-origin")
    origin = environ.get("HTTP_ORIGIN")
    if origin is None:
        return True
    scheme, _, host = origin.lower().partition("://")
    return scheme in ("http", "https") and host == environ.get("HTTP_HOST", "").lower()


def csrf_cookie(environ: WSGIEnvironment) -> str | None:
    """Return the secret that the forms have to repeat; ``None`` if the browser has no cookie with it."""
    value = _cookies(environ).get(CSRF_COOKIE, "")
    return value if len(value) >= len(new_csrf()) else None


def new_csrf() -> str:
    """Return a new secret for the forms."""
    return secrets.token_urlsafe(16)


def is_csrf(environ: WSGIEnvironment, given: str) -> bool:
    """Return whether *given* is the secret in the browser's cookie.

    Another site can neither read the cookie nor set the header. A site below the same domain, such as blog.example.com
    next to jobs.example.com, could set a cookie for both; `is_same_site` protects against that.
    """
    known = csrf_cookie(environ)
    return known is not None and hmac.compare_digest(known.encode(), given.encode("utf-8", "surrogatepass"))


def _cookies(environ: WSGIEnvironment) -> Mapping[str, str]:
    """Return the cookies of a request, even if those of other applications are malformed."""
    header = environ.get("HTTP_COOKIE", "").encode("latin-1", "replace").decode(errors="replace")
    return parse_cookie(header.encode().decode("latin-1"))


def _host_name(host: str) -> str:
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""
