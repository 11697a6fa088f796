"""Creates the Flask application from its parts."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from typing import Final, TypeAlias

from flask import Flask
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine
from werkzeug.exceptions import HTTPException

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.db.engines import create_psycopg_engine, needs_psycopg_engine
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.states import TERMINAL, JobState
from sqlalchemy_brooq.web import admission, current, errors
from sqlalchemy_brooq.web.api import api
from sqlalchemy_brooq.web.auth import Access, Authorize, Role
from sqlalchemy_brooq.web.backend import BUDGET, PATIENCE, Backend, LimitedTransactions
from sqlalchemy_brooq.web.pages import pages

Source: TypeAlias = Engine | AsyncEngine | Queue

LARGEST: Final = 1 << 20
"""The maximum size of a request's body in bytes."""


def create_app(
    source: Source,
    *,
    token: str | None = None,
    read_token: str | None = None,
    authorize: Authorize | None = None,
    anonymous: Role | None = None,
    read_only: bool = False,
    masks: Iterable[str] = (),
    title: str = "Jobs",
    schema: str | None = None,
    budget: timedelta = BUDGET,
) -> Flask:
    """Return a WSGI application with the API and the dashboard, which can be served or mounted under any prefix.

    Without *token*, *read_token*, *authorize* and *anonymous*, every request is answered with 404.

    Args:
        source: The database: an ``Engine``, an ``AsyncEngine`` or a `Queue`.
        token: Allows reading and writing. By default the ``api_token`` of a `Queue`.
        read_token: Allows reading.
        authorize: The host application's own check. It is called with the WSGI environment, and returns a `Grant` or
            ``None``.
        anonymous: What clients on this machine may do without a token. They have to use the loopback interface.
        read_only: Whether canceling and replaying is forbidden for everybody.
        masks: The fields in payloads and results to hide: names or dotted paths.
        title: The heading of the pages.
        schema: The table's schema. By default, the ``search_path`` of the connection decides.
        budget: The time limit for each statement, of which a page needs several. What takes longer is shown as unknown.
    """
    app = Flask("sqlalchemy_brooq.web", static_folder="static", template_folder="templates")
    config = source.config if isinstance(source, Queue) else None
    access = Access(
        token=token or (config.api_token if config else None),
        read_token=read_token,
        authorize=authorize,
        anonymous=anonymous,
        read_only=read_only,
    )
    engine = _engine(source)
    asked = engine.execution_options(schema_translate_map={None: schema}) if schema else engine
    transactions = LimitedTransactions(asked, budget + PATIENCE)
    backend = Backend(transactions, masks=masks, ttls=None if config is None else ttls(config), budget=budget)
    app.extensions[current.EXTENSION] = {"access": access, "backend": backend, "engine": engine}
    app.config["MAX_CONTENT_LENGTH"] = app.config["MAX_FORM_MEMORY_SIZE"] = LARGEST
    _wire(app, title)
    return app


def ttls(config: Config) -> dict[JobState, timedelta]:
    """Return how long jobs are kept, by the state in which they ended. Zero means forever."""
    return {state: getattr(config, f"retention_ttl_{state}") for state in JobState if state in TERMINAL}


def _engine(source: Source) -> Engine:
    """Return a plain psycopg engine for *source*. If it isn't one itself, an engine is created from its URL."""
    if isinstance(source, Queue):
        return source.worker_engine()
    if isinstance(source, AsyncEngine) or needs_psycopg_engine(source):
        return create_psycopg_engine(source)
    return source


def _wire(app: Flask, title: str) -> None:
    app.register_blueprint(api)
    app.register_blueprint(pages)
    app.before_request(admission.admit)
    app.after_request(admission.protect)
    app.register_error_handler(HTTPException, errors.refused)
    for kind in errors.CODES:
        app.register_error_handler(kind, errors.known)
    app.register_error_handler(Exception, errors.failed)
    app.jinja_env.globals.update(
        csrf_token=current.csrf_token, may_write=current.may_write, grant=current.grant, title=title
    )
