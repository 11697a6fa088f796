"""How PostgreSQL goes about a statement of ours: its plan, and how many pages it reads."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import Connection, Executable

from tests.support.scripts import import_script

#: Ways in which the plan cache may plan: for these values, or for any.
PLANS: Final = ("force_custom_plan", "force_generic_plan")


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


def job_scans(plan: dict[str, Any]) -> set[str]:
    """Return the scans of the job table in a plan as PostgreSQL tells it: the index's name, or ``Seq Scan``."""
    return _scans(_nodes(plan))


def pages(plan: dict[str, Any], alias: str | None = None) -> int:
    """Return how many shared pages a plan as PostgreSQL tells it has read; only for the table called *alias*, if
    given.
    """
    found = [plan] if alias is None else [node for node in _nodes(plan) if node.get("Alias") == alias]
    return sum(node["Shared Hit Blocks"] + node["Shared Read Blocks"] for node in found)


def explained(connection: Connection, statement: Executable, parameters: dict[str, Any], mode: str) -> Plan:
    """Return the plan of *statement* by plan cache *mode*, executed once and rolled back."""
    [[printed]] = import_script("plans.py").executed(
        connection, statement, parameters, "ANALYZE, BUFFERS, FORMAT JSON", mode
    )
    root = printed["Plan"]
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
