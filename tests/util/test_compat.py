"""The names of other packages that are not public API exist, are documented, and are used in only one module."""

from __future__ import annotations

import ast
import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from alembic.autogenerate.api import AutogenContext
from alembic.migration import MigrationContext
from sqlalchemy import URL, Engine, MetaData, create_engine, event
from sqlalchemy.exc import SAWarning
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.util import compat
from tests.support.doc_pages import read_table
from tests.support.processes import ROOT

PACKAGE: Final = ROOT / "sqlalchemy_brooq"
PUBLIC_NAMES: Final = frozenset({"_asdict", "_exit", "_fields", "_getframe", "_mapping", "_replace"})
"""Public despite the underscore: attributes of named tuples, ``os``, ``sys`` and SQLAlchemy rows."""
INTERNAL_ATTRIBUTES: Final = frozenset(
    {"dispatch", "for_modify", "class_manager", "original_init", "committed_state", "expired_attributes"}
    | {"connection_callable", "visit_table", "getclosurevars", "__closure__", "__set__"}
)
"""Internal, although their names do not say so."""
INTERNAL_TO_ASSIGN: Final = frozenset({"fullname", "invalidated"})
PUBLIC_IN_UTIL: Final = frozenset({"CommandError", "DispatchPriority", "PriorityDispatchResult"})
"""The documented part of ``alembic.util``."""


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__")


def internal_names(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(attr=name, ctx=ast.Store()) if name in INTERNAL_TO_ASSIGN:
                yield name
            case ast.Attribute(value=ast.Name(id="DBAPIError"), attr="instance"):
                yield "DBAPIError.instance"
            case ast.Call(func=ast.Name(id="Connection")):
                yield "Connection()"
            case (
                ast.Attribute(attr=name)
                | ast.keyword(arg=str(name))
                | ast.Call(func=ast.Name(id="getattr" | "hasattr" | "setattr"), args=[_, ast.Constant(str(name)), *_])
            ) if is_private(name) or name in INTERNAL_ATTRIBUTES:
                yield name
            case ast.ImportFrom(module=str(module), names=names):
                yield from filter(None, (internal_import(f"{module}.{alias.name}") for alias in names))
            case ast.Import(names=names):
                yield from filter(None, (internal_import(alias.name) for alias in names))


def internal_import(path: str) -> str | None:
    match path.split("."):
        case ["sqlalchemy", "util", *_]:
            return "sqlalchemy.util"
        case ["alembic", "util", name] if name not in PUBLIC_IN_UTIL:
            return name
        case parts:
            return next(filter(is_private, parts), None)


def own_names(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                yield name
            case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name), *_]):
                yield name
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name):
                yield name


@pytest.mark.parametrize(
    "source",
    [
        "session._new",
        "getattr(dialect, '_json_serializer', None)",
        "len(session.dispatch.after_begin)",
        "from sqlalchemy.util import await_only",
        "from sqlalchemy import util",
        "from sqlalchemy.orm.session import _sessions",
        "import _json",
        "table.fullname = name",
    ],
)
def test_internal_name_is_recognized(source: str) -> None:
    assert list(internal_names(ast.parse(source)))


def test_internal_names_are_confined_to_compat() -> None:
    allowed = {Path(compat.__file__), PACKAGE / "contrib/celery/internals.py"}
    trees = {path: ast.parse(path.read_text()) for path in PACKAGE.rglob("*.py") if path not in allowed}
    known = PUBLIC_NAMES | {name for tree in trees.values() for name in own_names(tree) if is_private(name)}

    foreign = {(path.name, name) for path, tree in trees.items() for name in internal_names(tree) if name not in known}

    assert foreign == set()


def test_internal_names_are_documented() -> None:
    tree = ast.parse(Path(compat.__file__).read_text())
    strings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    own = {name for name in own_names(tree) if is_private(name)}
    names = {*internal_names(tree), *(text for text in strings if is_private(text))} - own

    rows = read_table(ROOT / "docs/reference/compatibility.md", "name")

    assert sorted(name for row in rows for name in row[0].split(", ")) == sorted(f"`{name}`" for name in names)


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


@pytest.mark.parametrize("driver", ["psycopg", "psycopg_async", "psycopg2", "asyncpg"])
def test_json_serializer_and_deserializer(driver: str) -> None:
    make = create_async_engine if driver in {"psycopg_async", "asyncpg"} else create_engine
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
