"""The session or connection in which a test works.

Before jobs run, the session is flushed; afterwards its objects are refreshed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TypeVar
from uuid import UUID

from sqlalchemy import Connection, inspect
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session

from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.producer import api
from sqlalchemy_brooq.producer.api import AsyncSessionLike, SessionLike
from sqlalchemy_brooq.producer.session import get_connection

T = TypeVar("T")


class Place:
    """A test's session or connection.

    Args:
        target: The session or connection.
        is_async: Whether it belongs to an async session. Its attributes can't be loaded on access, so they are
            refreshed immediately.
    """

    def __init__(self, target: Session | Connection, *, is_async: bool) -> None:
        self.target = target
        self._is_async = is_async

    @contextlib.contextmanager
    def settled(self) -> Iterator[Connection]:
        """Flush the session and yield its connection. At the end, let the session's objects show what was changed
        meanwhile.
        """
        if isinstance(self.target, Connection):
            if not self.target.in_transaction():
                self.target.begin()
            yield self.target
            return
        self.target.flush()
        try:
            yield get_connection(self.target)
        finally:
            self._refresh(self.target)

    @contextlib.contextmanager
    def session(self) -> Iterator[Session]:
        """Yield the session; for a connection, a new session that leaves the connection's transaction open."""
        if isinstance(self.target, Session):
            self.target.flush()
            yield self.target
        else:
            with Session(self.target, join_transaction_mode="rollback_only", expire_on_commit=False) as session:
                yield session
                session.expunge_all()

    def stored(self, job: Job | UUID | str) -> UUID:
        """Return the ID of *job*. If it has no row yet, enqueue it."""
        if not isinstance(job, Job):
            return api.parse_job_id(job)
        key = inspect(job).identity
        return key[0] if key is not None else api.enqueue(self.target, job).id

    def _refresh(self, session: Session) -> None:
        if not self._is_async:
            session.expire_all()
            return
        for found in list(session.identity_map.values()):
            state = inspect(found)
            loaded = [name for name in state.mapper.attrs.keys() if name in state.dict]  # noqa: SIM118 - no dict
            try:
                if loaded:
                    session.refresh(found, loaded)
            except InvalidRequestError:  # its row is gone
                session.expire(found)


def place_of(door: str, target: SessionLike) -> Place:
    """Return the place of a plain session or connection. *door* is the name of the called function, for error
    messages.
    """
    return Place(api.resolve_session(door, target), is_async=False)


async def arun(door: str, target: AsyncSessionLike, work: Callable[[Place], T]) -> T:
    """Run the plain function *work* with the place of an async session, in SQLAlchemy's greenlet."""
    return await api.run_sync(door, target, lambda inner: work(Place(inner, is_async=True)))
