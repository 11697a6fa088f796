"""Prometheus metrics: counters for this process, and gauges sampled from the whole table.

A scrape never queries the database; it reads what the sampler last stored in a `SampleCache`. The process supervisor
uses this module too, so it must not import SQLAlchemy.

prometheus_client reads ``PROMETHEUS_MULTIPROC_DIR`` once, when it is imported. The application may set that variable
after it has imported this library or created a queue, so the import waits until a metric is used.
"""

from __future__ import annotations

import os
import sys
import time
import weakref
from collections.abc import Callable, Hashable, Iterable, Mapping
from contextvars import ContextVar
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from sqlalchemy_brooq.states import TERMINAL, UNFINISHED, OutcomeLabel
from sqlalchemy_brooq.util.forks import fork_safe_lock

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry
    from prometheus_client.core import GaugeMetricFamily, Metric

T = TypeVar("T")
Series = tuple[str, ...]
"""The label values of one series, starting with the topic."""

MAX_SAMPLE_AGE: Final = 300.0
"""Seconds for which a sample is exposed. This matches Prometheus' own staleness period."""
_REQUEUE_REASONS: Final = ("lease_expired", "shutdown", "response_lost", "snoozed", "prefetched", "batch")

_lock: Final = fork_safe_lock()
_by_registry: Final[weakref.WeakKeyDictionary[CollectorRegistry, dict[str, Any]]] = weakref.WeakKeyDictionary()
_skip_sampled: Final = ContextVar("brooq_skip_sampled", default=False)


class Metrics:
    """The metrics of one queue. Queues that use the same registry share them.

    Args:
        registry: Where to register the metrics. Defaults to prometheus_client's global registry.
    """

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        self.chosen_registry = registry
        self.samples = SampleCache()
        self._queues: dict[str, Metrics] = {}
        if "prometheus_client" in sys.modules:
            self._register_all()

    if not TYPE_CHECKING:  # type checkers would otherwise accept any attribute

        def __getattr__(self, name: str) -> Any:
            self._register_all()
            return object.__getattribute__(self, name)

    def _register_all(self) -> None:
        from prometheus_client import REGISTRY, Counter, Gauge, Summary

        self.registry: CollectorRegistry = REGISTRY if self.chosen_registry is None else self.chosen_registry
        add = self._register
        self.enqueued = add(Counter, "enqueued", "Jobs enqueued; created is false for duplicates.", "topic", "created")
        self.claimed = add(Counter, "claimed", "Jobs claimed by this process.", "topic")
        self.settled = add(Counter, "settle", "Finished attempts by outcome.", "topic", "outcome")
        self.durations = add(Summary, "attempt_duration_seconds", "Handler run time.", "topic")
        self.requeued = add(Counter, "requeued", "Jobs requeued without a failure.", "topic", "reason")
        self.busy = add(Gauge, "worker_busy", "Running handlers.", "topic", multiprocess_mode="livesum")
        self.workers = add(Gauge, "workers", "Handler slots.", multiprocess_mode="livesum")
        self.hung = add(Counter, "hung_workers", "Handlers that ignored their interruption.", "topic")
        self.deleted = add(Counter, "retention_deleted", "Finished jobs deleted by retention.", "topic")
        self.requests = add(Counter, "http_requests", "Requests to the health server.", "path", "code")
        self._collector = self._once_per_registry("collector", lambda: GaugeCollector(self.registry))
        self._collector.add(self.samples)

    def add_queue(self, name: str) -> Metrics:
        """Return separate metrics for the queue *name*, in a process that serves several queues.

        This object exposes them too, with the label ``queue``.
        """
        from prometheus_client import CollectorRegistry

        return self._queues.setdefault(name, Metrics(CollectorRegistry()))

    def init_topics(self, topics: Iterable[str]) -> None:
        """Create the series of *topics* at 0, because ``increase()`` misses the event that creates a series."""
        for topic in topics:
            for metric in (self.claimed, self.durations, self.busy, self.hung):
                metric.labels(topic)
            for outcome in set(OutcomeLabel) - {OutcomeLabel.REQUEUED}:
                self.settled.labels(topic, outcome)
            for reason in _REQUEUE_REASONS:
                self.requeued.labels(topic, reason)

    def count_enqueued(self, subscribe: Callable[[Callable[..., object]], Callable[[], object]]) -> None:
        """Count the jobs that this process commits, for as long as the registry exists.

        Args:
            subscribe: Registers a callback for committed transactions, and returns a function that removes it.
        """
        if "prometheus_client" not in sys.modules:  # so the registry is the global one, which is never freed
            subscribe(self._count_unless_duplicate)
            return
        on_commit = partial(_count_commit, self.enqueued)  # it must not keep the registry alive through self
        if self._once_per_registry("subscriber", lambda: on_commit) is on_commit:
            weakref.finalize(self.registry, subscribe(on_commit))

    def _count_unless_duplicate(self, commit: Any, schema: str | None) -> None:
        if self._once_per_registry("subscriber", lambda: self) is self:
            _count_commit(self.enqueued, commit, schema)

    def exposed(self) -> CollectorRegistry:
        """Return the registry to expose over HTTP.

        If ``PROMETHEUS_MULTIPROC_DIR`` is set, it has the totals of all processes. The sampled gauges describe the
        whole table, so they always come from this process alone.
        """
        from prometheus_client import CollectorRegistry, values
        from prometheus_client.multiprocess import MultiProcessCollector

        # If the variable was set too late, the values are in memory and the directory is empty.
        is_multiprocess = "PROMETHEUS_MULTIPROC_DIR" in os.environ and values.ValueClass is not values.MutexValue
        registry = CollectorRegistry(auto_describe=bool(self._queues))
        if self._queues:
            registry.register(self)
        elif is_multiprocess:
            MultiProcessCollector(registry)  # type: ignore[no-untyped-call]
            registry.register(self._collector)
        else:
            return self.registry
        return registry

    def collect(self) -> Iterable[Metric]:
        """Collect everything, as a Prometheus collector."""
        return self._with_queues(self.registry.collect(), Metrics.collect)

    def collect_sampled(self) -> Iterable[Metric]:
        """Collect only the gauges that are sampled from the table. Like a scrape, this keeps the sampler running."""
        return self._with_queues(self._collector.collect(), Metrics.collect_sampled)

    def collect_local(self) -> list[Metric]:
        """Collect everything except the gauges that are sampled from the table, without waking the sampler."""
        token = _skip_sampled.set(True)
        try:
            return list(self.collect())
        finally:
            _skip_sampled.reset(token)

    def _with_queues(self, own: Iterable[Metric], collect: Callable[[Metrics], Iterable[Metric]]) -> list[Metric]:
        """Return the metric families in *own*, merged with those of the queues from `add_queue`.

        If such a queue has samples of a family, they get the label ``queue`` and replace the samples in *own*.
        """
        from prometheus_client.core import Metric

        labeled: dict[str, Metric] = {}
        for name, metrics in self._queues.items():
            for family in collect(metrics):
                for sample in family.samples:
                    merged = labeled.setdefault(family.name, Metric(family.name, family.documentation, family.type))
                    merged.add_sample(sample.name, {**sample.labels, "queue": name}, sample.value)
        return [labeled.get(family.name, family) for family in own]

    def _register(self, cls: Callable[..., T], name: str, description: str, *labels: str, **options: Any) -> T:
        return self._once_per_registry(
            name, lambda: cls(name, description, labels, namespace="brooq", registry=self.registry, **options)
        )

    def _once_per_registry(self, key: str, create: Callable[[], T]) -> T:
        registry = self.registry  # outside the lock, because this may register the metrics
        with _lock:
            shared: dict[str, T] = _by_registry.setdefault(registry, {})
            if key not in shared:
                shared[key] = create()
            return shared[key]


def _count_commit(enqueued: Any, commit: Any, _schema: str | None) -> None:
    for (topic, created), count in commit.counts.items():
        enqueued.labels(topic, "true" if created else "false").inc(count)


class SampleKind(Enum):
    """The sampler's queries."""

    READY_AGES = "ages of the oldest ready jobs"
    ACTIVE_COUNTS = "counts of active jobs"
    TERMINAL_COUNTS = "counts of terminal jobs"
    SCHEDULE_DELAYS = "delays of schedules"

    @property
    def is_age(self) -> bool:
        """Whether the query returns seconds by topic, rather than counts by topic and state."""
        return self in (SampleKind.READY_AGES, SampleKind.SCHEDULE_DELAYS)

    def series(self, topics: Iterable[str]) -> list[Series]:
        """Return the series of *topics* that are reported even if they are 0."""
        if self.is_age:
            return [(topic,) for topic in topics]
        states = TERMINAL if self is SampleKind.TERMINAL_COUNTS else UNFINISHED
        return [(topic, state.value) for topic in topics for state in states]


class Sample(NamedTuple):
    """The result of one sampling query. Missing series have the value 0."""

    table: Hashable
    """Identifies the sampled table, so that two queues on the same table are not counted twice."""
    values: Mapping[Series, float]


class SampleCache:
    """The latest samples of one queue.

    A topic that was in an earlier sample is still reported, with the value 0. It is forgotten once the finished jobs
    have been counted again and no sample has it any more.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._samples: Mapping[SampleKind, tuple[float, Sample]] = {}
        self.topics: frozenset[str] = frozenset()
        self.on_scrape: Callable[[], None] = lambda: None
        """Called for each scrape, in the scraping thread."""

    def put(self, kind: SampleKind, sample: Sample) -> None:
        """Replace the sample of *kind*."""
        # Copy on write, because scrapes read from another thread.
        self._samples = {**self._samples, kind: (self._clock(), sample)}
        of_jobs = [latest for each, (_, latest) in self._samples.items() if each is not SampleKind.SCHEDULE_DELAYS]
        topics = frozenset(series[0] for latest in of_jobs for series in latest.values)
        self.topics = topics if kind is SampleKind.TERMINAL_COUNTS else self.topics | topics

    def get(self, kind: SampleKind) -> tuple[float, Sample] | None:
        """Return ``(taken_at, sample)``, or ``None`` if there is no recent sample of *kind*."""
        entry = self._samples.get(kind)
        return entry if entry is not None and self._clock() - entry[0] < MAX_SAMPLE_AGE else None

    def clear(self) -> None:
        """Discard all samples."""
        self._samples, self.topics = {}, frozenset()


class GaugeCollector:
    """Exposes the samples of all queues that share *registry*.

    For queues on the same table, the newest sample wins. Across tables, counts are summed and the highest age is used.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        self._caches: weakref.WeakSet[SampleCache] = weakref.WeakSet()
        registry.register(self)

    def add(self, cache: SampleCache) -> None:
        """Expose the samples of *cache* until it is garbage collected."""
        with _lock:
            self._caches.add(cache)

    def describe(self) -> list[GaugeMetricFamily]:
        """Return the gauges without values, so that registering the collector does not count as a scrape."""
        from prometheus_client.core import GaugeMetricFamily

        note = "Sampled from the whole table: aggregate with max(), not sum()."
        return [
            GaugeMetricFamily("brooq_jobs", f"Jobs by state. {note}", labels=["topic", "state"]),
            GaugeMetricFamily(
                "brooq_ready_oldest_age_seconds",
                f"Age of the oldest ready job; 0 if paused, or for up to an hour if held. {note}",
                labels=["topic"],
            ),
            GaugeMetricFamily(
                "brooq_schedule_lateness_seconds", f"Age of the oldest tick that has no job. {note}", labels=["topic"]
            ),
        ]

    def collect(self) -> list[GaugeMetricFamily]:
        """Return the gauges and notify the samplers of the scrape."""
        if _skip_sampled.get():
            return []
        with _lock:
            caches = list(self._caches)
        for cache in caches:
            cache.on_scrape()
        jobs, ages, lateness = self.describe()
        for kind in SampleKind:
            gauge = {SampleKind.READY_AGES: ages, SampleKind.SCHEDULE_DELAYS: lateness}.get(kind, jobs)
            for series, value in sorted(_merge_samples(caches, kind).items()):
                gauge.add_metric(series, value)
        return [jobs, ages, lateness]


def _merge_samples(caches: Iterable[SampleCache], kind: SampleKind) -> dict[Series, float]:
    entries: list[tuple[float, Sample]] = []
    topics: set[str] = set()
    for cache in caches:
        if (entry := cache.get(kind)) is not None:
            entries.append(entry)
            topics |= cache.topics
    newest = {sample.table: sample.values for _, sample in sorted(entries, key=lambda entry: entry[0])}
    combine: Callable[[Iterable[float]], float] = max if kind.is_age else sum
    reported = set(kind.series(topics)).union(*newest.values())  # adds the series of blocked jobs
    return {series: combine(values.get(series, 0.0) for values in newest.values()) for series in reported}
