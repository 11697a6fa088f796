"""The supervisor's ``/healthz`` and ``/metrics``, which query all workers and combine their responses."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Final
from wsgiref.types import WSGIApplication

from prometheus_client import CollectorRegistry, Metric
from prometheus_client.core import CounterMetricFamily

from sqlalchemy_brooq.cli.supervisor.process import Position, State, WorkerProcess
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.telemetry.server import HealthApp, combine_health

RESPONSE_TIMEOUT: Final = 2.0
"""Seconds to wait for the workers to respond."""

_PROCESS_LABEL: Final = "brooq_process"
_CUMULATIVE_TYPES: Final = frozenset({"counter", "summary", "histogram"})

Families = list[Any]
"""Serialized metrics: ``(name, documentation, type, samples)``, where a sample is ``(name, labels, value)``."""


def create_health_app(
    positions: Sequence[Position], aggregator: MetricsAggregator, token: str | None
) -> WSGIApplication:
    """Return the WSGI application that serves the combined health and metrics of *positions*."""
    return HealthApp(lambda: _check_health(positions), _SupervisorMetrics(positions, aggregator), token)


def _check_health(positions: Sequence[Position]) -> dict[str, Any]:
    deadline = time.monotonic() + RESPONSE_TIMEOUT
    processes = _loaded_processes(positions)
    futures = {process: process.request("health") for process in processes}
    responses = {process: _wait_for(future, deadline) for process, future in futures.items()}
    own = [_position_health(position, responses) for position in positions]
    reports = [_identify(position, position.process) | health for position, health in zip(positions, own, strict=True)]
    for position in positions:
        for process in list(position.retiring):
            # Its jobs still count, but it offers no slots, and its stuck handler is already being dealt with.
            retiring = {"healthy": True, "reason": "retiring", "slots": 0}
            reports.append(_identify(position, process) | (responses.get(process) or {}) | retiring)
    if processes != _loaded_processes(positions):  # a process was replaced, so its report is stale
        return _check_health(positions)
    details = own[0] if len(positions) == 1 else {}
    return {**details, **combine_health(reports), "processes": reports}


def _position_health(position: Position, responses: Mapping[WorkerProcess, Any]) -> dict[str, Any]:
    process, now = position.process, time.monotonic()
    if position.finished or (process is not None and process.state is State.FINISHED):
        return {"healthy": True, "reason": "finished"}
    if now < position.healthy_until:
        return {"healthy": True, "reason": "replacing"}
    if process is None:
        if position.retiring and position.start_at <= now:
            return {"healthy": False, "reason": "waiting for a retiring process to exit"}
        return {"healthy": False, "reason": f"exited; restarting in {max(position.start_at - now, 0.0):.1f} s"}
    reason = "starting" if process.state < State.READY else "not responding"
    return responses.get(process) or {"healthy": False, "reason": reason}


def _identify(position: Position, process: WorkerProcess | None) -> dict[str, Any]:
    return {"process": position.index, "pid": process and process.pid, "restarts": position.restarts}


def _loaded_processes(positions: Sequence[Position]) -> list[WorkerProcess]:
    """Return the current and the retiring processes that can answer requests."""
    processes = [process for position in positions for process in (position.process, *position.retiring)]
    return [process for process in processes if process is not None and process.state is not State.LOADING]


def _wait_for(future: Future[Any], deadline: float) -> Any:
    try:
        return future.result(max(deadline - time.monotonic(), 0.0))
    except TimeoutError:
        return None


def restarts_metric(positions: Sequence[Position]) -> Metric:
    """Return ``brooq_process_restarts_total``, which only a supervisor has."""
    restarts = sum(position.restarts for position in positions)
    return CounterMetricFamily("brooq_process_restarts", "Worker processes that exited abnormally.", restarts)


class _SupervisorMetrics(Metrics):
    """The supervisor's own metrics, together with those of the workers, which it queries on every scrape."""

    def __init__(self, positions: Sequence[Position], aggregator: MetricsAggregator) -> None:
        super().__init__(CollectorRegistry())
        self.positions = positions
        self.aggregator = aggregator

    def exposed(self) -> CollectorRegistry:
        registry = CollectorRegistry()
        registry.register(self)
        return registry

    def collect(self) -> Iterator[Metric]:
        processes = [process for process in _loaded_processes(self.positions) if process.state >= State.READY]

        # The main loop feeds the responses to the aggregator. An unresponsive worker keeps its last values.
        deadline = time.monotonic() + RESPONSE_TIMEOUT
        for future in [process.request("metrics") for process in processes]:
            _wait_for(future, deadline)
        self.aggregator.update(pid=0, index=0, families=serialize_metrics(self.requests.collect()))
        yield from self.aggregator.collect()
        yield restarts_metric(self.positions)

        # Table-wide gauges come from a single worker. Try unresponsive ones last, as they would use up the timeout.
        deadline = time.monotonic() + RESPONSE_TIMEOUT
        for process in sorted(processes, key=lambda process: bool(process.pending_requests)):
            if (families := _wait_for(process.request("table_metrics"), deadline)) is not None:
                yield from _sum_metrics(families)
                return


class MetricsAggregator:
    """Sums the metrics of all worker processes. Thread-safe.

    The counters of exited workers stay in the sums, because Prometheus treats a decrease as a reset. The application's
    own gauges may not be additive, so they come from the newest process of each position.

    Args:
        labeled: Whether to label the application's gauges with the index of their position.
    """

    def __init__(self, *, labeled: bool = True) -> None:
        self._labeled = labeled
        self._lock = threading.Lock()
        self._running: dict[int, Families] = {}
        self._exited: Families = []

    def update(self, pid: int, index: int, families: Families | None) -> None:
        """Replace the metrics of a process. ``None``, sent when collecting failed, keeps the previous ones."""
        if families is None:
            return
        for name, _, metric_type, samples in families:
            if self._labeled and not _is_additive(name, metric_type):
                for _, labels, _ in samples:
                    labels[_PROCESS_LABEL] = str(index)
        with self._lock:
            self._running[pid] = families

    def mark_exited(self, pid: int) -> None:
        """Keep the counters of an exited process, and drop its gauges."""
        with self._lock:
            metrics = _sum_metrics(self._exited, self._running.pop(pid, []))
            self._exited = serialize_metrics(metric for metric in metrics if metric.type in _CUMULATIVE_TYPES)

    def collect(self) -> Iterable[Metric]:
        """Return the sums."""
        with self._lock:
            return _sum_metrics(self._exited, *self._running.values())


def serialize_metrics(metrics: Iterable[Metric]) -> Families:
    """Convert *metrics* to JSON-serializable values."""
    return [
        (metric.name, metric.documentation, metric.type, [sample[:3] for sample in metric.samples])
        for metric in metrics
    ]


def _is_additive(name: str, metric_type: str) -> bool:
    return metric_type in _CUMULATIVE_TYPES or name.startswith("brooq_")


def _sum_metrics(*sources: Families) -> Iterable[Metric]:
    """Deserialize metrics, adding up the samples that have the same name and labels.

    A sample that is not additive comes from the last source that has it.
    """
    metrics: dict[str, Metric] = {}
    totals: dict[tuple[str, str, frozenset[tuple[str, str]]], float] = {}
    for families in sources:
        for name, documentation, metric_type, samples in families:
            metrics.setdefault(name, Metric(name, documentation, metric_type))
            for sample, labels, value in samples:
                if metric_type in _CUMULATIVE_TYPES and sample.endswith("_created"):
                    continue  # a timestamp
                key = name, sample, frozenset(labels.items())
                totals[key] = totals.get(key, 0.0) + value if _is_additive(name, metric_type) else value
    for (name, sample, labels), value in totals.items():
        metrics[name].add_sample(sample, dict(labels), value)
    return metrics.values()
