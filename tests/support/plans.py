"""Helpers for inspecting query plans."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import Connection, Engine, Executable

from tests.support.scripts import import_script

PLAN_CACHE_MODES: Final = ("force_custom_plan", "force_generic_plan")


@dataclass(frozen=True, slots=True)
class Plan:
    """An executed plan."""

    nodes: tuple[dict[str, Any], ...]
    buffers: int
    """Shared pages that it read, from memory or from disk."""
    rows: int

    @property
    def scans(self) -> set[str]:
        """The scans of the job table: the index's name, or ``Seq Scan``."""
        return _scans(self.nodes)

    @property
    def processed_rows(self) -> float:
        """The rows that all nodes have returned or filtered out, in all their loops."""
        counters = ("Actual Rows", "Rows Removed by Filter", "Rows Removed by Join Filter")
        return float(sum(node.get(counter, 0) * node["Actual Loops"] for node in self.nodes for counter in counters))


def job_scans(plan: dict[str, Any]) -> set[str]:
    """Return the scans of the job table in a JSON plan: index names, or ``Seq Scan``."""
    return _scans(_nodes(plan))


def pages(plan: dict[str, Any], alias: str | None = None) -> int:
    """Return the shared pages read by a JSON plan, or only by its scans of *alias*."""
    nodes = [plan] if alias is None else [node for node in _nodes(plan) if node.get("Alias") == alias]
    return sum(node["Shared Hit Blocks"] + node["Shared Read Blocks"] for node in nodes)


def array_lookup_pages(bind: Connection | Engine, values: int) -> int:
    """Return the extra pages for ``= ANY`` with *values* before PostgreSQL 17, which descends the index for each."""
    return 2 * values if (bind.dialect.server_version_info or ()) < (17,) else 0


def explain(connection: Connection, statement: Executable, parameters: dict[str, Any], mode: str) -> Plan:
    """Execute *statement* under the plan cache *mode*, roll it back and return its plan."""
    [[output]] = import_script("plans.py").run_explain(
        connection, statement, parameters, "ANALYZE, BUFFERS, FORMAT JSON", mode
    )
    root = output["Plan"]
    return Plan(tuple(_nodes(root)), pages(root), int(root["Actual Rows"]))


def _scans(nodes: Iterable[dict[str, Any]]) -> set[str]:
    return {
        node.get("Index Name", node["Node Type"])
        for node in nodes
        if node.get("Relation Name") == "job" or ("Index Name" in node and node["Index Name"].startswith("job_"))
    } - {"Bitmap Heap Scan"}


def _nodes(node: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield node
    for child in node.get("Plans", ()):
        yield from _nodes(child)
