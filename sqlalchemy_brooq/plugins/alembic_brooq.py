"""The alembic plugin that keeps autogenerate from dropping or altering the job table.

Every ``import alembic`` loads this module. It is therefore installed beside the package, and imports the package only
when autogenerate runs. To disable it, add ``"~alembic.autogenerate.brooq"`` to ``autogenerate_plugins``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any


def setup(plugin: Any) -> None:
    """Register the hooks that run before and after each comparison."""
    from alembic.util import DispatchPriority, PriorityDispatchResult

    def before(context: Any, _operations: Any) -> PriorityDispatchResult:
        from sqlalchemy_brooq.migrations.autogenerate import install_filter

        install_filter(context)
        return PriorityDispatchResult.CONTINUE

    def after(_context: Any, operations: Any) -> PriorityDispatchResult:
        from sqlalchemy_brooq.migrations.autogenerate import remove_drops

        remove_drops(operations)
        return PriorityDispatchResult.CONTINUE

    plugin.add_autogenerate_comparator(before, "autogenerate", priority=DispatchPriority.FIRST)
    plugin.add_autogenerate_comparator(after, "autogenerate", priority=DispatchPriority.LAST)


class _IterableModule(ModuleType):
    """Alembic 1.18.0 to 1.20.0 iterate over the entry point's object, whereas later versions expect a module."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self


sys.modules[__name__].__class__ = _IterableModule
