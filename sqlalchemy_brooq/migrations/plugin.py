"""The plugin that alembic 1.18 and later loads by its entry point, ``alembic.autogenerate.brooq``.

It is active in every environment whose ``autogenerate_plugins`` doesn't list ``"~alembic.autogenerate.brooq"``. Alembic
imports this module while alembic itself is being imported, so alembic is imported only inside of functions.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import ModuleType
from typing import TYPE_CHECKING, Any

from sqlalchemy import MetaData

from sqlalchemy_brooq.migrations.autogenerate import included, is_ours, refuse_twins
from sqlalchemy_brooq.migrations.runner import VERSION_TABLE
from sqlalchemy_brooq.util.compat import OBJECT_FILTERS

if TYPE_CHECKING:
    from alembic.autogenerate.api import AutogenContext
    from alembic.operations.ops import UpgradeOps
    from alembic.runtime.plugins import Plugin
    from alembic.util import PriorityDispatchResult


def setup(plugin: Plugin) -> None:
    """Register a function that runs before each comparison, and one that runs after it."""
    from alembic.util import DispatchPriority

    plugin.add_autogenerate_comparator(announce, "autogenerate", priority=DispatchPriority.FIRST)
    plugin.add_autogenerate_comparator(strip, "autogenerate", priority=DispatchPriority.LAST)


def announce(context: AutogenContext, _operations: UpgradeOps) -> PriorityDispatchResult:
    """Add this library's filter to those of the comparison, in addition to the environment's ``include_object``."""
    from alembic.util import PriorityDispatchResult

    targets = context.metadata
    refuse_twins([targets] if isinstance(targets, MetaData) else targets or ())

    def compared(table: Any, name: str | None, type_: str, reflected: bool, compare_to: Any) -> bool:
        return type_ != "table" or included(
            table, name, reflected=reflected, compare_to=compare_to, migration=context.migration_context
        )

    filters = _filters(context)
    if filters is not None:
        filters.append(compared)
    return PriorityDispatchResult.CONTINUE


def _filters(context: AutogenContext) -> list[Any] | None:
    """Return alembic's list of filters, or ``None`` if it has none. The list is private to alembic; without it,
    `strip` still protects the table.
    """
    filters = getattr(context, OBJECT_FILTERS, None)
    return filters if isinstance(filters, list) else None


def strip(_context: AutogenContext, operations: UpgradeOps) -> PriorityDispatchResult:
    """Remove operations that would drop this library's tables."""
    from alembic.operations.ops import DropTableOp, ModifyTableOps
    from alembic.util import PriorityDispatchResult

    dropped = [
        (operation.schema, operation.table_name)
        for operation in operations.ops
        if isinstance(operation, DropTableOp)
        and (operation.table_name == VERSION_TABLE or is_ours(operation.to_table()))
    ]
    operations.ops[:] = [
        operation
        for operation in operations.ops
        if not isinstance(operation, DropTableOp | ModifyTableOps)
        or (operation.schema, operation.table_name) not in dropped
    ]
    return PriorityDispatchResult.CONTINUE


class _Plugin(ModuleType):
    """A module that is also an iterable with itself as the only item.

    Alembic 1.18.0 to 1.20.0 iterates over the object of the entry point; later versions expect a module.
    """

    def __iter__(self) -> Iterator[ModuleType]:
        yield self


sys.modules[__name__].__class__ = _Plugin
