"""Engines that share their compiled statements.

Each test has its own engines, and compiling the worker's statements for each took half of a short test's CPU time.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import URL, Engine, create_engine
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

MAX_STATEMENTS: Final = 2_000


class SharedCache(dict[Any, Any]):
    """A ``compiled_cache`` that does not tell dialects of the same class apart. SQLAlchemy's keys start with one."""

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(_without_instance(key), default)

    def __setitem__(self, key: Any, value: Any) -> None:
        if len(self) >= MAX_STATEMENTS:
            self.clear()
        super().__setitem__(_without_instance(key), value)


def _without_instance(key: tuple[Any, ...]) -> tuple[Any, ...]:
    return type(key[0]), *key[1:]


_SHARED: Final = {"execution_options": {"compiled_cache": SharedCache()}}


def make_engine(url: URL, **options: Any) -> Engine:
    """Like ``create_engine``. An engine with *options* has its own cache, because they may change its dialect."""
    return create_engine(url, **(options or _SHARED))


def make_async_engine(url: URL, **options: Any) -> AsyncEngine:
    """Like `make_engine`, for an ``AsyncEngine``."""
    return create_async_engine(url, **(options or _SHARED))
