"""The supervisor's ``/healthz`` and ``/metrics``, which query all workers and combine their responses."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, Final
from wsgiref.types import WSGIApplication

from prometheus_client import CollectorRegistry, Metric

from sqlalchemy_brooq.cli.supervisor.process import Replica
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.telemetry.server import HealthApp, combine_health

RESPONSE_TIMEOUT: Final = 2.0
"""Seconds to wait for the workers to respond."""

_PROCESS_LABEL: Final = "brooq_process"
_CUMULATIVE_TYPES: Final = frozenset({"counter", "summary", "histogram"})

Families = list[Any]
"""Serialized metrics: ``(name, documentation, type, samples)``, where a sample is ``(name, labels, value)``."""


def create_health_app(replicas: Sequence[Replica], aggregator: MetricsAggregator, token: str | None) -> WSGIApplication:
    """Return the WSGI application that serves the combined health and metrics of *replicas*."""
    return HealthApp(lambda: _check_health(replicas), _SupervisorMetrics(replicas, aggregator), token)


def _check_health(replicas: Sequence[Replica]) -> dict[str, Any]:
    deadline = time.monotonic() + RESPONSE_TIMEOUT
    processes = [replica.process for replica in replicas]
    futures = {process: process.request("health") for process in processes if process and process.ready}
    reports: list[dict[str, Any]] = []
    for replica, process in zip(replicas, processes, strict=True):
        if replica.finished or time.monotonic() < replica.recycling_until:
            health = {"healthy": True, "reason": "finished" if replica.finished else "recycling"}
        elif process is None:
            delay = max(replica.start_at - time.monotonic(), 0.0)
            health = {"healthy": False, "reason": f"exited; restarting in {delay:.1f} s"}
        elif process not in futures:
            health = {"healthy": False, "reason": "starting"}
        else:
            health = _wait_for(futures[process], deadline) or {"healthy": False, "reason": "not responding"}
        pid = process and process.pid
        reports.append({"process": replica.index, "pid": pid, "restarts": replica.restarts, **health})
    if processes != [replica.process for replica in replicas]:  # a process was replaced, so its report is stale
        return _check_health(replicas)
    return {**combine_health(reports), "processes": reports}


def _wait_for(future: Future[Any], deadline: float) -> Any:
    try:
        return future.result(max(deadline - time.monotonic(), 0.0))
    except TimeoutError:
        return None


class _SupervisorMetrics(Metrics):
    """The supervisor's own metrics, together with those of the workers, which it queries on every scrape."""

    def __init__(self, replicas: Sequence[Replica], aggregator: MetricsAggregator) -> None:
        super().__init__(CollectorRegistry())
        self.replicas = replicas
        self.aggregator = aggregator

    def exposed(self) -> CollectorRegistry:
        registry = CollectorRegistry()
        registry.register(self)
        return registry

    def collect(self) -> Iterator[Metric]:
        processes = [process for replica in self.replicas if (process := replica.process) and process.ready]

        # The main loop feeds the responses to the aggregator. An unresponsive worker keeps its last values.
        deadline = time.monotonic() + RESPONSE_TIMEOUT
        for future in [process.request("metrics") for process in processes]:
            _wait_for(future, deadline)
        self.aggregator.update(pid=0, index=0, families=serialize_metrics(self.requests.collect()))
        yield from self.aggregator.collect()

        # Table-wide gauges come from a single worker. Try unresponsive ones last, as they would use up the timeout.
        deadline = time.monotonic() + RESPONSE_TIMEOUT
        for process in sorted(processes, key=lambda process: bool(process.pending_requests)):
            if (families := _wait_for(process.request("table_metrics"), deadline)) is not None:
                yield from _sum_metrics(families)
                return


class MetricsAggregator:
    """Sums the metrics of all worker processes. Thread-safe.

    The counters of exited workers stay in the sums, because Prometheus treats a decrease as a reset. The application's
    own gauges may not be additive, so they are labeled with the index of the process instead.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: dict[int, Families] = {}
        self._exited: Families = []

    def update(self, pid: int, index: int, families: Families | None) -> None:
        """Replace the metrics of a process. ``None``, sent when collecting failed, keeps the previous ones."""
        if families is None:
            return
        for name, _, metric_type, samples in families:
            if metric_type not in _CUMULATIVE_TYPES and not name.startswith("brooq_"):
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


def _sum_metrics(*sources: Families) -> Iterable[Metric]:
    """Deserialize metrics, adding up the samples that have the same name and labels."""
    metrics: dict[str, Metric] = {}
    totals: dict[tuple[str, str, frozenset[tuple[str, str]]], float] = {}
    for families in sources:
        for name, documentation, metric_type, samples in families:
            metrics.setdefault(name, Metric(name, documentation, metric_type))
            for sample, labels, value in samples:
                if metric_type in _CUMULATIVE_TYPES and sample.endswith("_created"):
                    continue  # a timestamp
                key = name, sample, frozenset(labels.items())
                totals[key] = totals.get(key, 0.0) + value
    for (name, sample, labels), value in totals.items():
        metrics[name].add_sample(sample, dict(labels), value)
    return metrics.values()
