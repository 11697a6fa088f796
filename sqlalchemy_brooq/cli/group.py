"""The queues that one process of ``brooq-worker run`` serves."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from sqlalchemy_brooq.queue import Queue, run_queues
from sqlalchemy_brooq.telemetry.metrics import LabeledMetrics
from sqlalchemy_brooq.telemetry.server import combine_health
from sqlalchemy_brooq.worker.autostop import RunOptions, StopReason
from sqlalchemy_brooq.worker.health import health_report
from sqlalchemy_brooq.worker.signals import StopSignals
from sqlalchemy_brooq.worker.worker import StopReport


class QueueGroup:
    """One or more queues, with their names, that stop together and share ``/healthz`` and ``/metrics``."""

    def __init__(self, queues: Mapping[Queue, str]) -> None:
        self.queues = queues
        self.topics = frozenset(topic for queue in queues for topic in queue.topics)
        self.slots = sum(queue.config.workers for queue in queues)
        first = next(iter(queues))
        self.config, self.metrics = first.config, first.metrics
        if len(queues) > 1:
            self.metrics = labeled = LabeledMetrics(first.metrics.registry)
            for queue, name in queues.items():
                queue.metrics = labeled.add_queue(name)

    def health_report(self) -> dict[str, Any]:
        """Return the JSON body of ``/healthz``."""
        reports = {name: health_report(queue.health()) for queue, name in self.queues.items()}
        return {**combine_health(reports.values()), "queues": reports} if len(reports) > 1 else reports.popitem()[1]

    def run(self, options: RunOptions, ready: Callable[[], None], signals: StopSignals) -> StopReport:
        """Run the queues until a signal arrives, or all of them have asked to stop."""
        drained: set[Queue] = set()

        def request_stop(queue: Queue, reason: StopReason) -> None:
            drained.add(queue)
            # A burst waits for a database that is down. Recycling must not, because no queue takes jobs meanwhile.
            if all(other in drained or (reason == "recycled" and _is_down(other)) for other in self.queues):
                options.request_stop("recycled" if options.recycling.is_set() else reason)

        for queue in self.queues:
            queue.run_options = replace(options, request_stop=partial(request_stop, queue))
        try:
            return run_queues(self.queues, ready, signals)
        finally:
            for queue in self.queues:  # they outlive the command in an application's tests
                queue.run_options = RunOptions()
                queue.database.close()


def _is_down(queue: Queue) -> bool:
    return (health := queue.health()) is None or not (health.healthy or health.busy)
