"""Schedules in a test.

A cron expression depends on the date, so a schedule cannot be moved into the past like a job. Instead, its
``fired_until`` runs ahead of the real clock.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Final
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Executable
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from sqlalchemy_brooq.db.schema import raise_if_outdated
from sqlalchemy_brooq.db.sql import schedules as sql
from sqlalchemy_brooq.producer import periodic
from sqlalchemy_brooq.producer.notify import JobChanges
from sqlalchemy_brooq.producer.orm.binds import get_connection
from sqlalchemy_brooq.schedules import ScheduleDeclaration

declared: Final[WeakKeyDictionary[Session | Connection, Mapping[str, ScheduleDeclaration]]] = WeakKeyDictionary()
"""The declared schedules of the queue, for each session that `rolled_back` has created for that queue."""
_skipped: Final[WeakKeyDictionary[Session | Connection, timedelta]] = WeakKeyDictionary()
"""By session, the time that `advance` has skipped since the last `drain`.

`advance` has no queue, so it may not know a declared schedule. The next `drain` fires its ticks for this time.
"""


def fire_skipped(target: Session | Connection, connection: Connection, duration: timedelta) -> None:
    """Fire the ticks of all schedules that fall within the *duration* that `advance` skips."""
    _declare(connection, declared.get(target, {}))
    _skipped[target] = _skipped.get(target, timedelta(0)) + duration
    _fire(connection, sql.lock_all(), [], duration)


def fire_due(target: Session | Connection, declarations: Mapping[str, ScheduleDeclaration]) -> None:
    """Write *declarations* and fire the schedules that are due, like a worker that starts."""
    connection = get_connection(target)
    skipped = _skipped.pop(target, timedelta(0))
    try:
        if new := _declare(connection, declarations):
            _fire(connection, sql.lock_named(), new, skipped)
        _fire(connection, sql.lock_due(None), list(declarations), timedelta(0))
    except DBAPIError as error:
        raise_if_outdated(connection, error)  # these are the first statements of a drain
        raise


def _declare(connection: Connection, declarations: Mapping[str, ScheduleDeclaration]) -> list[str]:
    """Write *declarations*, and return the names of those that had no row."""
    if not declarations:
        return []
    given = periodic.declaration_parameters(list(declarations.values()))
    connection.execute(sql.renew_declared(), {**given, "names": list(declarations)})
    return list(connection.scalars(sql.insert_declared(), given))


def _fire(connection: Connection, lock: Executable, names: list[str], ahead: timedelta) -> None:
    rows = connection.execute(lock, {"names": names}).all()
    periodic.fire(connection, list(periodic.plan_ticks(connection, rows, ahead=ahead)), JobChanges())
