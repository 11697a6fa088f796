"""The dashboard and the HTTP API, for inspecting, canceling and replaying jobs.

Serve them with ``brooq-worker web``, or mount the WSGI application returned by `create_app`. Requires the ``web``
extra.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import timedelta
from functools import lru_cache, partial
from typing import Final

from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine

from sqlalchemy_brooq.db.sql.stats import FINISHED_STATES
from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.queue import queue_state
from sqlalchemy_brooq.util.durations import DurationLike, parse_bounded_duration
from sqlalchemy_brooq.util.version import install_command

try:
    from flask import Flask, abort
except ImportError as error:
    raise ImportError(f"sqlalchemy_brooq.web requires the web extra ({error}): {install_command('web')}") from error

from sqlalchemy_brooq.admin.redact import Redactor, validate_masks
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.db.engines import create_psycopg_engine, needs_psycopg_engine
from sqlalchemy_brooq.db.schema import with_schema
from sqlalchemy_brooq.models import is_postgresql
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.web import api, views
from sqlalchemy_brooq.web.auth import Auth, Authorize, Grant, Role
from sqlalchemy_brooq.web.backend import Backend, audit_log
from sqlalchemy_brooq.web.errors import handle_error
from sqlalchemy_brooq.web.links import JobLinks

__all__ = ["Authorize", "Grant", "Role", "create_app"]

MAX_BODY_BYTES: Final = 1024 * 1024


def create_app(
    source: Engine | AsyncEngine | Queue,
    *,
    token: str | None = None,
    read_token: str | None = None,
    authorize: Authorize | None = None,
    anonymous: Role | None = None,
    read_only: bool = False,
    masks: Iterable[str] = (),
    job_links: Mapping[str, str] | None = None,
    title: str = "Queue",
    schema: str | None = None,
    statement_timeout: DurationLike = "1s",
) -> Flask:
    """Return the dashboard and the API as a WSGI application, which can be mounted under any prefix.

    Every request returns 404 unless *token*, *read_token*, *authorize* or *anonymous* is set.

    Args:
        source: An ``Engine``, an ``AsyncEngine`` or a `Queue`. The application follows `Queue.bind`, and returns 503
            while the queue is not bound.
        token: The token for read and write access, at least 16 characters long. Defaults to the queue's ``api_token``.
        read_token: A different token for read-only access, with the same minimum length.
        authorize: Called with the WSGI environment of requests without a valid token. Returns a `Grant`, or ``None``
            to deny access.
        anonymous: The role of unauthenticated clients on the loopback interface. Only a `Role` grants access.
        read_only: Disable all changes for all users.
        masks: Names or dotted paths of fields to hide in payloads, results, headers, steps, messages, progress and
            errors.
        job_links: Links on each job's page by label, such as ``{"Logs": "https://logs.example/?q={id}"}``. ``{id}``
            and ``{topic}`` are replaced by the job's values, percent-encoded.
        title: The site name in the page header.
        schema: The schema of the job table. By default, ``set_schema`` or the ``search_path`` decides.
        statement_timeout: The timeout of each SQL statement: a ``timedelta``, or a string such as ``"500ms"``. Values
            whose query times out are shown as unknown. A search for text or of any time, and a query for groups of
            failures, may take ten times as long.

    Raises:
        ConfigError: A token is too short, both tokens are equal, or a mask, a link or *statement_timeout* is
            invalid.
    """
    audit_log.disabled = False  # by default, dictConfig() disables the loggers that exist when it is called
    app = Flask("sqlalchemy_brooq.web")
    app.config["MAX_CONTENT_LENGTH"] = app.config["MAX_FORM_MEMORY_SIZE"] = MAX_BODY_BYTES
    app.jinja_env.globals.update(title=title, job_links=JobLinks({} if job_links is None else job_links))
    auth = Auth(authorize=authorize, anonymous=anonymous, read_only=read_only)
    redactor = Redactor(validate_masks(masks))
    app.jinja_env.globals["has_masks"] = bool(redactor)
    try:
        timeout = parse_bounded_duration(statement_timeout)
    except ValueError as error:
        raise ConfigError([f"statement_timeout: {error}"]) from None
    queue = source if isinstance(source, Queue) else None
    app.extensions["brooq.max_attempts"] = partial(_get_max_attempts, queue)

    @lru_cache(maxsize=1)
    def configure(engine: Engine | AsyncEngine | None, config: Config | None) -> None:
        auth.set_tokens(token or (config.api_token if config else None), read_token)
        if engine is not None and is_postgresql(engine.dialect):
            app.extensions["brooq.backend"] = Backend(
                with_schema(_get_engine(source), schema), timeout, redactor, _get_ttls(config)
            )

    @app.before_request
    def follow_source() -> None:
        configure(_application_engine(source), queue.config if queue else None)

    follow_source()
    auth.init_app(app)
    # Not an error here, because the application that mounts the dashboard must still start.
    app.before_request(lambda: _require_database(_application_engine(source)))
    app.register_blueprint(api.api)
    app.register_blueprint(views.views)
    app.register_error_handler(Exception, handle_error)
    return app


def _application_engine(source: Engine | AsyncEngine | Queue) -> Engine | AsyncEngine | None:
    if isinstance(source, Queue):
        return queue_state(source).database.engine if source.is_bound else None
    return source


def _require_database(engine: Engine | AsyncEngine | None) -> None:
    if engine is None:
        abort(503, "The queue has no database. Call queue.bind(engine).")
    if not is_postgresql(engine.dialect):
        abort(503, f"The dashboard requires PostgreSQL, not {engine.dialect.name}.")


def _get_ttls(config: Config | None) -> dict[JobState, timedelta] | None:
    if config is None:
        return None
    return {state: getattr(config, f"retention_ttl_{state}") for state in FINISHED_STATES}


def _get_max_attempts(queue: Queue | None, topic: str) -> int | None:
    """Return the ``max_attempts`` of a topic's handler. The database does not store it."""
    handler = queue_state(queue).registry.handlers.get(topic) if queue else None
    return handler.options.max_attempts if handler else None


def _get_engine(source: Engine | AsyncEngine | Queue) -> Engine:
    if isinstance(source, Queue):
        return queue_state(source).worker_engine()
    if isinstance(source, AsyncEngine) or needs_psycopg_engine(source):
        return create_psycopg_engine(source)
    return source
