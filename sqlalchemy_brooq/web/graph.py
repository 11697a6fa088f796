"""The layout of a workflow's graph, in pixels.

Parents are to the left of their children, and a replay is below its original. The method is Sugiyama's: jobs are put
into columns, an edge that skips a column gets a lane in it, and each column is ordered by the positions of its parents.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from statistics import fmean
from typing import Final, Literal, TypeAlias
from uuid import UUID

from sqlalchemy_brooq.admin.workflows import Member, Workflow

NODE_WIDTH: Final = 196
NODE_HEIGHT: Final = 52
LINE_HEIGHT: Final = 18
COLUMN_GAP: Final = 44
ROW_GAP: Final = 18
MARGIN: Final = 12
REPLAY_INDENT: Final = 20
MAX_SIBLINGS: Final = 4
"""If a column has more jobs of one topic than this, they are drawn as a single node."""
MAX_DISTANCE: Final = 15
"""How many columns are drawn on each side of the current job."""
_EdgeKind: TypeAlias = Literal["required", "optional", "hook", "replay"]
_URGENCY: Final = ("dead", "failed", "processing", "pending", "canceled", "blocked", "done")


@dataclass(eq=False)
class _Box:
    """A rectangle in a column of the graph: a `Node`, or else a lane through which an edge crosses the column."""

    column: int
    sources: list[_Box] = field(default_factory=list)
    y: float = 0
    height: int = 0

    @property
    def x(self) -> int:
        return MARGIN + self.column * (NODE_WIDTH + COLUMN_GAP)

    @property
    def right(self) -> int:
        return MARGIN + self.column * (NODE_WIDTH + COLUMN_GAP) + NODE_WIDTH

    @property
    def middle(self) -> float:
        return self.y + self.height / 2


@dataclass(eq=False, kw_only=True)
class Node(_Box):
    """One job, or several of one topic. It links to `job`, which is the one that most needs attention."""

    job: Member
    size: int
    counts: dict[str, int]
    """The jobs by state, most urgent first. Those that have a replay count as ``replayed`` in a group."""
    is_current: bool
    is_blocking: bool
    is_replayed: bool
    original: Node | None = None

    @property
    def x(self) -> int:
        """The left edge."""
        return super().x + (REPLAY_INDENT if self.original else 0)


@dataclass(frozen=True, slots=True)
class Edge:
    """An SVG path. An ``optional`` child runs however its parent ends."""

    kind: _EdgeKind
    path: str


class Graph:
    """The `nodes` and `edges` of *workflow*, as seen from the job *current*."""

    def __init__(self, workflow: Workflow, current: UUID) -> None:
        columns = _assign_columns(workflow.jobs)
        first = max(columns[current] - MAX_DISTANCE, 0)
        visible = {id_: n - first for id_, n in columns.items() if abs(n - columns[current]) <= MAX_DISTANCE}
        self.is_partial = workflow.is_partial or len(visible) < len(columns)
        node_of = _create_nodes(workflow, visible, current)
        self.nodes = list(dict.fromkeys(node_of.values()))
        routes = _route_edges(workflow, node_of)
        boxes = list(dict.fromkeys([*self.nodes, *(box for route in routes for box in route)]))
        _place(boxes)
        self.nodes.sort(key=lambda node: (node.column, node.y))  # the order for the keyboard and screen readers
        self.edges = [Edge(kind, _curve(route)) for route, kind in routes.items()]
        self.edges += [Edge("replay", _elbow(node.original, node)) for node in self.nodes if node.original]
        self.width = max(node.right for node in self.nodes) + MARGIN
        self.height = max(box.y + box.height for box in boxes) + MARGIN


def _find_originals(jobs: Mapping[UUID, Member]) -> dict[UUID, UUID]:
    """Map each job's id to the first job in its chain of replays. A job that is not a replay maps to itself."""
    originals: dict[UUID, UUID] = {}
    for job_id in sorted(jobs):  # a replay is newer than its original
        replays = jobs[job_id].replays
        originals[job_id] = originals.get(replays, job_id) if replays else job_id
    return originals


def _assign_columns(jobs: Mapping[UUID, Member]) -> dict[UUID, int]:
    """Put each job, with its replays, to the right of all its parents."""
    originals = _find_originals(jobs)
    parents = defaultdict[UUID, set[UUID]](set)
    for job in jobs.values():
        parents[originals[job.id]] |= {originals[id_] for id_ in job.parents if id_ in jobs} - {originals[job.id]}
    columns = dict.fromkeys(parents, 0)
    with suppress(CycleError):  # only plain SQL can create a cycle
        for job_id in TopologicalSorter(parents).static_order():
            columns[job_id] = max((columns[parent] + 1 for parent in parents[job_id]), default=0)
    return {job_id: columns[original] for job_id, original in originals.items()}


def _create_nodes(workflow: Workflow, columns: Mapping[UUID, int], current: UUID) -> dict[UUID, Node]:
    """Return the node of each job in *columns*."""
    siblings = defaultdict[tuple[object, ...], list[Member]](list)
    for job_id, column in columns.items():
        job = workflow.jobs[job_id]
        siblings[job.replays in columns, column, job.topic, job.is_hook].append(job)
    node_of: dict[UUID, Node] = {}
    for _, jobs in sorted(siblings.items()):  # originals first
        for group in [jobs] if len(jobs) > MAX_SIBLINGS else [[job] for job in jobs]:
            node = _create_node(workflow, group, columns[group[0].id], current)
            if original := node_of.get(group[0].replays or node.job.id):
                node.original = original.original or original
            node_of |= dict.fromkeys((job.id for job in group), node)
    return node_of


def _create_node(workflow: Workflow, jobs: list[Member], column: int, current: UUID) -> Node:
    def urgency(job: Member) -> tuple[bool, bool, int]:
        return job.id not in workflow.blocking, job.id in workflow.replayed, _URGENCY.index(job.label)

    jobs = sorted(jobs, key=urgency)
    is_group = len(jobs) > 1
    counts = Counter("replayed" if is_group and job.id in workflow.replayed else job.label for job in jobs)
    return Node(
        column,
        height=NODE_HEIGHT + (LINE_HEIGHT * len(counts) if is_group else 0),
        job=jobs[0],
        size=len(jobs),
        counts=counts,
        is_current=any(job.id == current for job in jobs),
        is_blocking=jobs[0].id in workflow.blocking,
        is_replayed=jobs[0].id in workflow.replayed,
    )


def _route_edges(workflow: Workflow, node_of: Mapping[UUID, Node]) -> dict[tuple[_Box, ...], _EdgeKind]:
    """Return the kind of each edge, keyed by its route: the parent's node, a lane per skipped column, the child's node.

    Edges from the same parent share their lanes.
    """
    kinds: dict[tuple[Node, Node], _EdgeKind] = {}
    for job_id, node in node_of.items():
        job = workflow.jobs[job_id]
        if job_id in workflow.replayed:
            continue  # its replay has the same parents
        optional = set(job.optional_parents)
        for parent in job.parents:
            if parent in node_of and node_of[parent].column < node.column:
                kind: _EdgeKind = "optional" if parent in optional else "required"
                kinds[node_of[parent], node] = "hook" if job.is_hook else kind
    lanes: dict[tuple[Node, int], _Box] = {}
    routes = {}
    for (source, target), edge_kind in kinds.items():
        skipped = range(source.column + 1, target.column)
        route = (source, *(lanes.setdefault((source, column), _Box(column)) for column in skipped), target)
        for left, right in pairwise(route):
            right.sources.append(left)
        routes[route] = edge_kind
    return routes


def _place(boxes: Iterable[_Box]) -> None:
    """Set the ``y`` of each box. The columns are centered on each other."""
    columns = defaultdict[int, list[_Box]](list)
    for box in boxes:
        columns[box.column].append(box)
    heights = {number: sum(box.height + ROW_GAP for box in column) for number, column in columns.items()}
    tallest = max(heights.values())
    for number, column in sorted(columns.items()):
        lines = defaultdict[_Box, list[_Box]](list)  # each original is followed by its replays
        for box in column:
            lines[box.original or box if isinstance(box, Node) else box].append(box)
        y = MARGIN + (tallest - heights[number]) // 2
        for line in sorted(lines.values(), key=_mean_source_position):
            for box in line:
                box.y = y
                y += box.height + ROW_GAP


def _mean_source_position(boxes: list[_Box]) -> float:
    return fmean([source.middle for box in boxes for source in box.sources] or [0])


def _curve(route: tuple[_Box, ...]) -> str:
    path = f"M{route[0].right} {route[0].middle:g}"
    for left, right in pairwise(route):
        bend = left.right + COLUMN_GAP // 2
        path += f"H{left.right}C{bend} {left.middle:g} {bend} {right.middle:g} {bend + 14} {right.middle:g}H{right.x}"
    return path


def _elbow(original: Node, replay: Node) -> str:
    return f"M{original.x + 6} {original.y + original.height:g}V{replay.y + 12:g}H{replay.x}"
