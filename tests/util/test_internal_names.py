"""The names of other packages that are not public API are documented, and are used in only one module."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from sqlalchemy_brooq.util import compat
from tests.support.doc_pages import read_table
from tests.support.processes import ROOT

pytestmark = pytest.mark.extended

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
