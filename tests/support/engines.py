"""Engines that share their compiled statements.

Each test has its own engines, and compiling the worker's statements for each took half of a short test's CPU time.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import URL, Engine, create_engine
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

MAX_STATEMENTS: Final = 2_000
CONNECTION_OPTIONS: Final = frozenset({"connect_args", "isolation_level", "max_overflow", "pool_size", "pool_timeout"})
"""Options of an engine that have no effect on its compiled statements."""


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


_CACHE: Final = SharedCache()


def make_engine(url: URL, **options: Any) -> Engine:
    """Like ``create_engine``. The engine has its own cache if *options* may change how statements are compiled."""
    return create_engine(url, **_with_shared_cache(options))


def make_async_engine(url: URL, **options: Any) -> AsyncEngine:
    """Like `make_engine`, for an ``AsyncEngine``."""
    return create_async_engine(url, **_with_shared_cache(options))


def _with_shared_cache(options: dict[str, Any]) -> dict[str, Any]:
    if options.keys() <= CONNECTION_OPTIONS:
        return {**options, "execution_options": {"compiled_cache": _CACHE}}
    return options
