"""Tells zope.sqlalchemy, and other session extensions that watch for writes, about the writes of jobs."""

from __future__ import annotations

from contextlib import suppress
from contextvars import ContextVar
from typing import Final, NoReturn
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection, false, update
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction

from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.util.compat import execute_with_listener

_EMPTY_UPDATE: Final = update(Job).where(false()).values(topic=Job.topic)
_announcing: Final = ContextVar("brooq_announcing", default=False)
_transactions: Final[WeakKeyDictionary[Connection, ref[SessionTransaction]]] = WeakKeyDictionary()
"""The session transaction that has last used each connection."""


class _Announced(Exception):  # noqa: N818
    """Ends the execution of a statement once the session's listeners have seen it."""


def announce_write(target: Session | Connection) -> None:
    """Tell the ``do_orm_execute`` listeners of a session, or of a connection's session, that it will write jobs.

    Our statements run on the session's connection, where its extensions do not see them. zope.sqlalchemy would treat
    the transaction as read-only, and roll it back. So the listeners are shown an UPDATE of no rows. That UPDATE is
    never sent, because it would cost a round trip and need a privilege.
    """
    session = target if isinstance(target, Session) else _find_session(target)
    if session is None or _announcing.get():  # a listener that enqueues a job must not be called again
        return
    token = _announcing.set(True)
    try:
        with suppress(_Announced):
            # Without a shard_id, a ShardedSession would ask the application to choose shards.
            execute_with_listener(session, _EMPTY_UPDATE, _stop, bind_arguments={"shard_id": ""})
    finally:
        _announcing.reset(token)


def track_connection(transaction: SessionTransaction, connection: Connection) -> None:
    """Record that *transaction* has begun to use *connection*, so that `announce_write` can find its session."""
    if transaction.parent is None:
        _transactions[connection] = ref(transaction)


def _find_session(connection: Connection) -> Session | None:
    transaction = reference() if (reference := _transactions.get(connection)) else None
    return transaction.session if transaction and transaction.is_active else None


def _stop(_state: ORMExecuteState) -> NoReturn:
    raise _Announced
