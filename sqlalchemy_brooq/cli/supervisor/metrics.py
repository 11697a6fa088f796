"""Adds up the metrics of all workers.

A worker sends its metrics when it is asked, about every second, and when it ends. The last values of an ended worker
stay in the sums, because Prometheus would take a falling counter for a restart. Only what a killed worker counted in
its last second is missing.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from prometheus_client import Metric

LABEL: Final = "brooq_process"
"""The label with the worker's number, for metrics that can't be added up."""

_ADDED: Final = frozenset({"counter", "summary", "histogram"})
_OURS: Final = "brooq_"
"""The prefix of this library's metrics. Their gauges can be added up too."""
_CREATED: Final = "_created"
"""The suffix of samples with the time when a counter was created, which can't be added up."""

Families = Sequence[Any]
"""A list of (name, text, type, samples), each sample being (name, labels, value)."""
Key = tuple[str, tuple[tuple[str, str], ...]]


def plain(families: Iterable[Metric]) -> Families:
    """Convert *families* to values that JSON can represent."""
    return [
        (
            family.name,
            family.documentation,
            family.type,
            [(sample.name, sample.labels, sample.value) for sample in family.samples],
        )
        for family in families
    ]


def metric(name: str, text: str, kind: str, samples: Iterable[Sequence[Any]]) -> Metric:
    """Convert one of the `Families` back to a metric."""
    family = Metric(name, text, kind)
    for sample, labels, value in samples:
        family.add_sample(sample, dict(labels), value)
    return family


class _Family(NamedTuple):
    text: str
    kind: str
    values: dict[Key, float]


class _Sum:
    """The sum of several workers' metrics."""

    def __init__(self) -> None:
        self.families: dict[str, _Family] = {}

    def add(self, families: Families, place: int | None) -> None:
        """Add a worker's metrics.

        Args:
            families: The metrics.
            place: The worker's number. ``None`` for an ended worker, of which only counters are added.
        """
        for name, text, kind, samples in families:
            values = self.families.setdefault(name, _Family(text, kind, {})).values
            adds_up = kind in _ADDED or (place is not None and name.startswith(_OURS))
            if not adds_up and place is None:
                continue
            for sample, labels, value in samples:
                if kind in _ADDED and sample.endswith(_CREATED):
                    continue
                key = sample, tuple(sorted(labels.items() if adds_up else {**labels, LABEL: str(place)}.items()))
                values[key] = values.get(key, 0.0) + value

    def snapshot(self) -> Families:
        """Return the sum in the form of one worker's metrics."""
        return [
            (name, family.text, family.kind, [(sample, dict(labels), value) for (sample, labels), value in rows])
            for name, family in self.families.items()
            for rows in [family.values.items()]
        ]


class Totals:
    """A Prometheus collector with the metrics of all workers. Any thread may use it."""

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._latest: dict[str, tuple[int, Families]] = {}
        self._ended = _Sum()

    def update(self, worker: str, place: int, families: Families) -> None:
        """Replace the metrics of *worker*."""
        with self._guard:
            self._latest[worker] = place, families

    def retire(self, worker: str) -> None:
        """Keep only the counters of *worker*, which has ended."""
        with self._guard:
            _, families = self._latest.pop(worker, (0, ()))
            self._ended.add(families, None)

    def collect(self) -> Iterable[Metric]:
        """Return the sums."""
        total = _Sum()
        with self._guard:
            total.add(self._ended.snapshot(), None)
            for place, families in self._latest.values():
                total.add(families, place)
        return [metric(*family) for family in total.snapshot()]
