"""The dashboard and the HTTP API, for inspecting, canceling and replaying jobs.

Serve them with ``brooq-worker web``, or mount the WSGI application returned by `create_app`. Requires the ``web``
extra.
"""

from __future__ import annotations

try:
    import flask as _flask  # noqa: F401 - only to report the missing extra
except ImportError as error:
    raise ImportError(
        f"sqlalchemy_brooq.web requires the web extra ({error}): pip install 'sqlalchemy-brooq[web]'"
    ) from error

from sqlalchemy_brooq.web.app import create_app
from sqlalchemy_brooq.web.auth import Authorize, Grant, Role

__all__ = ["Authorize", "Grant", "Role", "create_app"]
