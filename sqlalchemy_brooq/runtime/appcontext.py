"""Flask's application context for each attempt. Flask is optional, so this module never imports it."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from typing import Any

from sqlalchemy.orm import scoped_session

from sqlalchemy_brooq.claim import Claim, claim_state
from sqlalchemy_brooq.worker.execution.attempt import Handler
from sqlalchemy_brooq.worker.execution.sessions import loses_writes, sessions_of_job


def run_in_app_context(app: Any, claim: Claim) -> Iterator[None]:
    """Wrap an attempt in a context of *app*, like middleware, and warn if the context's teardown discards writes."""
    # The teardown may commit, so the watch begins before it and ends after it.
    with ExitStack() as watch, app.app_context():
        try:
            yield
        except BaseException as error:
            watch.enter_context(_watch_sessions(app, claim, error))
            raise
        watch.enter_context(_watch_sessions(app, claim, None))


def with_own_app_context(handlers: Mapping[str, Handler]) -> Mapping[str, Handler]:
    """Give each attempt its own context, if the caller is in that of an application with Flask-SQLAlchemy.

    Attempts inherit the context variables with which the worker was started, so they would share one ``db.session``.
    """
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_app_context() or "sqlalchemy" not in flask.current_app.extensions:
        return handlers
    context = flask.current_app.app_context()
    app = context.app  # current_app is a proxy
    if not isinstance(context, AbstractContextManager):  # Quart can take the place of Flask
        return handlers

    def app_context(claim: Claim) -> Iterator[None]:
        yield from run_in_app_context(app, claim)

    return {topic: replace(each, middleware=(app_context, *each.middleware)) for topic, each in handlers.items()}


def _watch_sessions(app: Any, claim: Claim, error: BaseException | None) -> AbstractContextManager[None]:
    sessions = set(sessions_of_job())
    # In an async task, the thread of a step may own db.session. Flask-SQLAlchemy-Lite has a property with this name.
    scoped = getattr(app.extensions.get("sqlalchemy"), "__dict__", {}).get("session")
    if isinstance(scoped, scoped_session) and scoped.registry.has() and scoped().in_transaction():
        sessions.add(scoped())
    watched = [session for session in sessions if loses_writes(session, error)]
    watch = claim_state(claim).watch_sessions
    return watch(claim, watched) if watch and watched else nullcontext()
