"""The HTTP API and the dashboard, to look at jobs, and to cancel and replay them.

``brooq-worker web`` serves them; `create_app` returns a WSGI application that can be mounted anywhere. This package
needs the extra ``web``. Only the command line imports it.
"""

from __future__ import annotations

try:
    import flask as _flask  # noqa: F401 - to say in one line what is missing
except ImportError as error:
    raise ImportError(
        f"sqlalchemy_brooq.web needs more than a worker does ({error}): pip install 'sqlalchemy-brooq[web]'"
    ) from error

from sqlalchemy_brooq.web.app import create_app
from sqlalchemy_brooq.web.auth import Authorize, Grant, Role

__all__ = ["Authorize", "Grant", "Role", "create_app"]
