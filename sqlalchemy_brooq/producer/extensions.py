"""Cooperation with the extensions of a session, such as zope.sqlalchemy."""

from __future__ import annotations

from contextlib import suppress
from typing import NoReturn

from sqlalchemy import Connection, event, false, update
from sqlalchemy.orm import ORMExecuteState, Session

from sqlalchemy_brooq.models import Job


class _Announced(Exception):  # noqa: N818
    """Ends the execution of a statement once the session's listeners have seen it."""


def announce_write(target: Session | Connection) -> None:
    """Tell the ``do_orm_execute`` listeners of a session that it is about to write jobs.

    Our statements run on the session's connection, where its extensions do not see them. zope.sqlalchemy would take
    the transaction for read-only, and roll it back. So the listeners are shown an UPDATE of no rows. It is never sent,
    because it would cost a round trip and need a privilege.
    """
    if not (isinstance(target, Session) and target.dispatch.do_orm_execute):
        return

    def stop(_state: ORMExecuteState) -> NoReturn:
        raise _Announced

    event.listen(target, "do_orm_execute", stop)  # runs after those that are already registered
    try:
        with suppress(_Announced):
            statement = update(Job).where(false()).values(topic=Job.topic)
            target.execute(statement, bind_arguments={"shard_id": ""})  # or a ShardedSession would choose shards
    finally:
        event.remove(target, "do_orm_execute", stop)
