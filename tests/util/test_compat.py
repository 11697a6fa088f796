"""The names of other packages that are not public API exist, and behave as the library expects."""

from __future__ import annotations

import asyncio

import pytest
from alembic.autogenerate.api import AutogenContext
from alembic.migration import MigrationContext
from sqlalchemy import URL, Engine, MetaData, create_engine, event
from sqlalchemy.exc import SAWarning
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.util import compat


def test_only_listeners_of_the_application_count() -> None:
    def ours(*_: object) -> None:
        pass

    ours.__module__ = Job.__module__
    session = Session()

    event.listen(session, "after_begin", ours)
    assert not compat.has_application_listener(session, "after_begin")
    event.listen(session, "after_begin", lambda *_: None)
    assert compat.has_application_listener(session, "after_begin")


def test_is_flushing(session: Session) -> None:
    flushing = []

    event.listen(session, "before_flush", lambda session, *_: flushing.append(compat.is_flushing(session)))
    session.add(Job("email"))
    session.flush()

    assert flushing == [True]
    assert not compat.is_flushing(session)


def test_add_quietly_does_not_warn_during_flush(session: Session) -> None:
    def add(_mapper: object, _connection: object, job: Job) -> None:
        compat.add_quietly(session, Job("quiet"))
        with pytest.warns(SAWarning, match="not currently supported within the execution stage"):
            session.add(Job("loud"))

    stored = Job("email")
    session.add(stored)
    session.flush()
    event.listen(Job, "before_delete", add)
    try:
        session.delete(stored)
        session.flush()
    finally:
        event.remove(Job, "before_delete", add)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_json_serializer_and_deserializer(driver: str) -> None:
    make = create_async_engine if driver == "asyncpg" else create_engine
    default = make(f"postgresql+{driver}://")
    custom = make(f"postgresql+{driver}://", json_serializer=ascii, json_deserializer=len)

    assert (compat.json_serializer(custom.dialect), compat.json_deserializer(custom.dialect)) == (ascii, len)
    assert (compat.json_serializer(default.dialect), compat.json_deserializer(default.dialect)) == (None, None)


def test_instance_state_key() -> None:
    job = Job("email", {"to": 7})

    assert {name for name in vars(job) if name.startswith("_")} == {compat.INSTANCE_STATE}


def test_driver_connection_attribute(async_engine_url: URL) -> None:
    async def get_connections() -> tuple[object, object]:
        engine = create_async_engine(async_engine_url)
        async with engine.connect() as connection:
            pooled = await connection.get_raw_connection()
            assert compat.socket_of(pooled.driver_connection).fileno() > 0
            found = getattr(pooled.dbapi_connection, compat.DRIVER_CONNECTION), pooled.driver_connection
        await engine.dispose()
        return found

    wrapped, driver_connection = asyncio.run(get_connections())

    assert wrapped is driver_connection


def test_alembic_object_filters_attribute(engine: Engine) -> None:
    with engine.connect() as connection:
        context = AutogenContext(MigrationContext.configure(connection), MetaData())

        assert isinstance(getattr(context, compat.OBJECT_FILTERS), list)
