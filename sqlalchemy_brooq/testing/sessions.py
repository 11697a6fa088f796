"""Keeps the sessions of a test apart from those of the attempts that run in its thread."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.db.scopes import SessionScope
from sqlalchemy_brooq.testing.savepoints import SharedConnection, VirtualConnection
from sqlalchemy_brooq.worker.execution.sessions import attempt_in_test, live_connections, owned_sessions, roll_back

_AnySession = TypeVar("_AnySession", bound=Session | AsyncSession)


def make_session(factory: Callable[[], _AnySession]) -> _AnySession:
    """Create a session that uses the engine, even if the test has bound *factory* to its connection.

    The library sets the isolation level of its transactions, which is impossible inside the test's transaction.
    """
    session = factory()
    sync_session: Any = session.sync_session if isinstance(session, AsyncSession) else session
    get_bind = sync_session.get_bind
    sync_session.get_bind = lambda *args, **kwargs: get_bind(*args, **kwargs).engine
    return session


@contextlib.contextmanager
def separate_session(scope: SessionScope | None) -> Iterator[None]:
    """Replace the current session of *scope* in the block, because a task could otherwise commit the test's."""
    with contextlib.ExitStack() as stack:
        if scope is not None and scope.is_active():
            registry = scope.scoped.registry
            if registry.has():
                stack.callback(registry.set, registry())
            stack.callback(registry.clear)
            registry.clear()
            if isinstance(getattr(scope.scoped.session_factory, "kw", {}).get("bind"), Connection):
                make_session(scope.session)
        yield


def tracking_attempt(shared: SharedConnection) -> contextlib.AbstractContextManager[None]:
    """Let the worker roll back the transactions that begin in the block, unless that would undo the work of others."""
    commits = shared.commits

    def is_exempt(session: Session) -> bool:
        if not any(_is_joined(session, connection, shared) for connection in live_connections(session)):
            return False
        # Without a savepoint, the rollback would end the test's transaction. With one, it could undo a stored step.
        return session.join_transaction_mode != "create_savepoint" or shared.commits != commits

    return attempt_in_test(is_exempt)


def release_sessions(shared: SharedConnection) -> None:
    """Roll back this thread's sessions that still use *shared*, so that they get a real connection after the test."""
    for session in owned_sessions():
        drivers = [connection.connection.dbapi_connection for connection in live_connections(session)]
        if any(isinstance(driver, VirtualConnection) and driver.shared is shared for driver in drivers):
            roll_back(session)


def _is_joined(session: Session, connection: Connection, shared: SharedConnection) -> bool:
    """Return whether *session* was given *connection*, instead of taking it from an engine."""
    return connection is session.bind or connection.connection.dbapi_connection is shared.driver
