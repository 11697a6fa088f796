"""The Prometheus metrics of a process: their names, labels and meanings, and the registry that a scrape reads.

Counters are moved where the counted things happen. The gauges about the whole table are in `gauges`.
"""

from __future__ import annotations

import contextlib
import operator
import os
import threading
import time
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, Final, Generic, NamedTuple, TypeVar
from weakref import WeakKeyDictionary, WeakSet

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Gauge, Summary
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.multiprocess import MultiProcessCollector

from sqlalchemy_brooq.states import TERMINAL, JobState, OutcomeLabel
from sqlalchemy_brooq.util.forks import fork_safe_lock

# The gauges about the whole table: the samples that the queues took last, and how a scrape combines them.
#
# A scrape never queries the database; `worker.maintenance` does that from time to time.


FRESH: Final = 300.0
"""Seconds for which a sample is shown. Prometheus, too, drops a series after five minutes without a value."""

Series = tuple[str, ...]
"""The label values of one series; the first is the topic."""


class SampleKind(Enum):
    """What a sampler queries."""

    READY_AGES = "ages of the oldest ready jobs"
    ACTIVE_COUNTS = "counts of active jobs"
    TERMINAL_COUNTS = "counts of terminal jobs"

    def series(self, topic: str) -> Iterator[Series]:
        """Return the series that a known *topic* has, whether it has such jobs or not."""
        if self is SampleKind.READY_AGES:
            return iter([(topic,)])
        wanted = TERMINAL if self is SampleKind.TERMINAL_COUNTS else frozenset(JobState) - TERMINAL
        return ((topic, state.value) for state in JobState if state in wanted)

    def merge(self, one: float, other: float) -> float:
        """Combine the values that two tables have for the same series."""
        return max(one, other) if self is SampleKind.READY_AGES else one + other


class Sample(NamedTuple):
    """The result of one sampling query. A series that is missing has the value 0."""

    table: Hashable
    """Identifies the table: equal for two queues that use the same one."""
    values: Mapping[Series, float]


class SampleCache:
    """The last samples of one queue.

    A topic that was seen once stays, with the value 0, until a sample of the terminal states shows that it has no rows
    left.

    Args:
        clock: Returns monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._samples: Mapping[SampleKind, tuple[float, Sample]] = {}
        self.topics: frozenset[str] = frozenset()
        self.on_scrape: Callable[[], None] = lambda: None
        """Called at each scrape, in the scraping thread."""

    def put(self, kind: SampleKind, sample: Sample) -> None:
        """Replace the last sample of *kind*."""
        # Replaced, never changed: a scrape reads on another thread.
        self._samples = {**self._samples, kind: (self._clock(), sample)}
        if kind is SampleKind.TERMINAL_COUNTS:
            self.topics = _topics(found for _, found in self._samples.values())
        else:
            self.topics |= _topics([sample])

    def clear(self) -> None:
        """Forget all samples, because nobody samples any longer."""
        self._samples, self.topics = {}, frozenset()

    def shown(self, kind: SampleKind) -> tuple[float, Sample] | None:
        """Return the last sample of *kind* with the time when it was taken, or ``None`` if there is none or it is
        too old.
        """
        found = self._samples.get(kind)
        return found if found is not None and self._clock() - found[0] < FRESH else None


class GaugeCollector:
    """A Prometheus collector of the samples of all queues that share a registry.

    Queues on the same table are shown once, by the newest sample. If there are several tables, the numbers of jobs of a
    topic are added up, and the highest age of a ready job is shown.
    """

    def __init__(self) -> None:
        self._guard = threading.Lock()
        # Weak: a queue that was dropped takes its samples with it.
        self._watches: WeakSet[SampleCache] = WeakSet()
        self._here = threading.local()

    def add(self, watch: SampleCache) -> None:
        """Include the samples of *watch*."""
        with self._guard:
            self._watches.add(watch)

    def describe(self) -> Iterable[GaugeMetricFamily]:
        """Return the gauges without values. Prometheus calls this when the collector is registered, which is not a
        scrape.
        """
        return _sampled_gauges()

    def collect(self) -> Iterable[GaugeMetricFamily]:
        """Return the gauges for a scrape; nothing inside `passed_by`."""
        return () if getattr(self._here, "passed_by", False) else self.gauges()

    @contextlib.contextmanager
    def passed_by(self) -> Iterator[None]:
        """Leave these gauges out of what the current thread collects within the ``with`` block."""
        self._here.passed_by = True
        try:
            yield
        finally:
            self._here.passed_by = False

    def gauges(self) -> Iterable[GaugeMetricFamily]:
        """Return the gauges with their last samples, and tell the samplers that there was a scrape."""
        with self._guard:
            watches = list(self._watches)
        for watch in watches:
            watch.on_scrape()
        jobs, ages = _sampled_gauges()
        for kind in SampleKind:
            gauge = ages if kind is SampleKind.READY_AGES else jobs
            for series, value in sorted(_merged(watches, kind).items()):
                gauge.add_metric(series, value)
        return jobs, ages


def _sampled_gauges() -> tuple[GaugeMetricFamily, GaugeMetricFamily]:
    everywhere = "Sampled from the whole table: over processes take max(), not sum()."
    return (
        GaugeMetricFamily("brooq_jobs", f"Jobs by state. {everywhere}", labels=["topic", "state"]),
        GaugeMetricFamily(
            "brooq_ready_oldest_age_seconds",
            f"Seconds for which the oldest ready job has been waiting; 0 if there is none. {everywhere}",
            labels=["topic"],
        ),
    )


def _merged(watches: Iterable[SampleCache], kind: SampleKind) -> dict[Series, float]:
    """Return the value of each series of *kind*, over all tables."""
    tables: dict[Hashable, list[tuple[float, Sample, frozenset[str]]]] = {}
    for watch in watches:
        if (found := watch.shown(kind)) is not None:
            taken_at, sample = found
            tables.setdefault(sample.table, []).append((taken_at, sample, watch.topics))
    merged: dict[Series, float] = {}
    for samples in tables.values():
        for series, value in _of_one_table(samples, kind):
            merged[series] = kind.merge(merged.get(series, 0.0), value)
    return merged


def _of_one_table(
    samples: Sequence[tuple[float, Sample, frozenset[str]]], kind: SampleKind
) -> Iterator[tuple[Series, float]]:
    _, newest, _ = max(samples, key=operator.itemgetter(0))
    for topic in frozenset().union(*(topics for _, _, topics in samples)):
        for series in kind.series(topic):
            yield series, newest.values.get(series, 0.0)


def _topics(samples: Iterable[Sample]) -> frozenset[str]:
    return frozenset(series[0] for sample in samples for series in sample.values)


REASONS: Final = ("lease_expired", "shutdown", "answer_lost")
"""The values of the label ``reason``: why jobs became available again without a recorded failure."""

Child = TypeVar("Child")


class Metrics:
    """The metrics of one queue. Queues that use the same registry share their metrics.

    Args:
        registry: Where the metrics are registered. By default, prometheus_client's global registry.
    """

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        self.registry = REGISTRY if registry is None else registry
        self._families = families = _families_in(self.registry)
        self._claimed = _Children(families.claimed.labels)
        self._settled = _Children(families.settled.labels)
        self._attempts = _Children(families.attempts.labels)
        self._requeued = _Children(families.requeued.labels)
        self._busy = _Children(families.busy.labels)
        self._workers = families.workers
        self._hung = _Children(families.hung.labels)
        self._deleted = _Children(families.deleted.labels)
        self._requests = _Children(families.requests.labels)
        self._dropped = _Children(families.dropped.labels)
        self.samples = SampleCache()
        """What the queue's sampler finds."""
        families.board.add(self.samples)

    def count_enqueued(self, subscribe: Callable[[Callable[[Any], object]], Callable[[], object]]) -> None:
        """Count what the transactions of this process enqueue, once for all queues that share the registry.

        Args:
            subscribe: Is called with a callback, and has to call that with what each committed transaction enqueued.
                Returns a function that ends the subscription.
        """
        with _registering:
            if self._families.counting:
                return
            self._families.counting = True
        families = weakref.ref(self._families)  # the subscription must not keep alive what nobody else has
        unsubscribe = subscribe(lambda note: _count(families(), note.counts))
        weakref.finalize(self._families, unsubscribe)

    def exposed(self) -> CollectorRegistry:
        """Return the registry to expose: the queue's own, or, if ``PROMETHEUS_MULTIPROC_DIR`` is set, one of all
        processes.

        The gauges about the whole table always come from this process and are not written to that directory, so they
        are never added up over processes.
        """
        if "PROMETHEUS_MULTIPROC_DIR" not in os.environ:
            return self.registry
        registry = CollectorRegistry()
        MultiProcessCollector(registry)  # type: ignore[no-untyped-call]
        registry.register(self._families.board)
        return registry

    def init_topics(self, topics: Iterable[str]) -> None:
        """Create the counters of *topics* with the value 0.

        A series that first appears with the value 1 would show no increase in Prometheus' ``increase()``.
        """
        for topic in topics:
            for each in (self._claimed, self._attempts, self._busy, self._hung):
                each[topic,]
            for label in set(OutcomeLabel) - {OutcomeLabel.REQUEUED}:
                self._settled[topic, label]
            for reason in REASONS:
                self._requeued[topic, reason]

    def collect_sampled(self) -> Iterable[GaugeMetricFamily]:
        """Return only the gauges about the whole table. The samplers treat this as a scrape."""
        return self._families.board.gauges()

    def collect_local(self) -> list[Metric]:
        """Return everything in the registry except the gauges about the whole table. The samplers don't treat this
        as a scrape.
        """
        with self._families.board.passed_by():
            return list(self.registry.collect())

    def claimed(self, topic: str, count: int) -> None:
        """Count claimed jobs."""
        self._claimed[topic,].inc(count)

    def settled(self, topic: str, label: OutcomeLabel, count: int = 1) -> None:
        """Count attempts that ended with the outcome *label*."""
        self._settled[topic, label].inc(count)

    def attempted(self, topic: str, seconds: float) -> None:
        """Count a handler that ran for *seconds*."""
        self._attempts[topic,].observe(seconds)

    def requeued(self, topic: str, reason: str, count: int) -> None:
        """Count jobs that became available again without a recorded failure; *reason* is one of `REASONS`."""
        self._requeued[topic, reason].inc(count)

    def busy(self, topic: str, change: int) -> None:
        """Add *change*, which may be negative, to the number of running handlers."""
        self._busy[topic,].inc(change)

    def workers(self, change: int) -> None:
        """Add *change*, which may be negative, to the number of slots for handlers in this process."""
        self._workers.inc(change)

    def hung(self, topic: str) -> None:
        """Count a handler that ignored its interruption."""
        self._hung[topic,].inc()

    def deleted(self, topic: str, count: int) -> None:
        """Count jobs that retention deleted."""
        self._deleted[topic,].inc(count)

    def event_dropped(self, event: str) -> None:
        """Count an event that was dropped because the application's callbacks were too slow."""
        self._dropped[event,].inc()

    def requested(self, path: str, code: str) -> None:
        """Count an answered HTTP request. *path* becomes a label, so it has to be one of a few known paths."""
        self._requests[path, code].inc()


class _Families:
    """The metrics as registered in one registry."""

    def __init__(self, registry: CollectorRegistry) -> None:
        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(f"brooq_{name}_total", text, labels, registry=registry)

        def gauge(name: str, text: str, *labels: str) -> Gauge:
            # The mode matters only where forked processes share PROMETHEUS_MULTIPROC_DIR.
            return Gauge(f"brooq_{name}", text, labels, registry=registry, multiprocess_mode="livesum")

        self.enqueued = counter(
            "enqueued",
            "Jobs enqueued by committed transactions of this process; created is false where the key existed already.",
            "topic",
            "created",
        )
        self.claimed = counter("claimed", "Jobs claimed by this process.", "topic")
        self.settled = counter(
            "settle",
            "Attempts that ended, by the outcome written; lost where none was ours to write.",
            "topic",
            "outcome",
        )
        self.attempts = Summary(
            "brooq_attempt_duration_seconds",
            "How long handlers ran, whatever came of it.",
            ["topic"],
            registry=registry,
        )
        self.requeued = counter(
            "requeued", "Jobs returned to circulation without a recorded failure.", "topic", "reason"
        )
        self.busy = gauge("worker_busy", "Handlers that run in this process.", "topic")
        self.workers = gauge("workers", "Slots for handlers in this process.")
        self.hung = counter("hung_workers", "Handlers that ignored their interruption.", "topic")
        self.deleted = counter("retention_deleted", "Terminal jobs deleted by retention.", "topic")
        self.requests = counter("http_requests", "Requests answered by the service surface.", "path", "code")
        self.dropped = counter("events_dropped", "Events that callbacks were too slow to be told of.", "event")
        self.board = GaugeCollector()
        self.counting = False
        """Whether enqueued jobs are counted."""
        registry.register(self.board)


def _count(families: _Families | None, counts: Mapping[tuple[str, bool], int]) -> None:
    if families is not None:
        for (topic, created), count in counts.items():
            families.enqueued.labels(topic, "true" if created else "false").inc(count)


class _Children(dict[Series, Child], Generic[Child]):
    """The labeled metrics of a family by their label values. A lookup here takes no lock, unlike ``labels()``."""

    def __init__(self, labels: Callable[..., Child]) -> None:
        super().__init__()
        self._labels = labels

    def __missing__(self, series: Series) -> Child:
        child = self[series] = self._labels(*series)
        return child


_registered: Final[WeakKeyDictionary[CollectorRegistry, _Families]] = WeakKeyDictionary()
_registering: Final = fork_safe_lock()


def _families_in(registry: CollectorRegistry) -> _Families:
    with _registering:
        families = _registered.get(registry)
        if families is None:
            families = _registered[registry] = _Families(registry)
        return families
