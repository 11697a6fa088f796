"""The supervisor's HTTP service: ``/healthz`` for all workers together, and ``/metrics`` with their sums.

Each request asks the workers. A worker that doesn't answer in time is reported as not healthy.
"""

from __future__ import annotations

import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from types import MappingProxyType
from typing import Any, Final
from wsgiref.types import WSGIApplication

from prometheus_client import CollectorRegistry, Metric, make_wsgi_app

from sqlalchemy_brooq.cli.supervisor.channel import COUNTED, HEALTH, SAMPLED
from sqlalchemy_brooq.cli.supervisor.metrics import Totals, metric, plain
from sqlalchemy_brooq.cli.supervisor.pool import Place, Process
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.telemetry.server import HealthApp

PATIENCE: Final = 2.0
"""Seconds that the workers get to answer."""

_SILENT: Final = MappingProxyType({"healthy": False, "reason": "it did not answer in time"})
_OWN: Final = ""
"""The name under which the supervisor's own metrics are added."""


def crew_app(places: Sequence[Place], totals: Totals, token: str | None) -> WSGIApplication:
    """Return the WSGI application with ``/healthz`` and ``/metrics`` of the workers in *places*."""
    own = Metrics(CollectorRegistry())
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Counted(places, totals, own.collect_local))
    registry.register(_Sampled(places))
    return HealthApp(lambda: crew_report(places), make_wsgi_app(registry), token, own.requests, _traceback)


class _Counted:
    """Collects the metrics of all workers and of the supervisor itself."""

    def __init__(self, places: Sequence[Place], totals: Totals, own: Callable[[], Iterable[Metric]]) -> None:
        self._places = places
        self._totals = totals
        self._own = own

    def collect(self) -> Iterable[Metric]:
        """Ask all workers, and return the sums. If a worker doesn't answer, its last known values are used."""
        until = time.monotonic() + PATIENCE
        for question in [process.ask(COUNTED) for process in _ready(self._places)]:
            question.wait(until)
        self._totals.update(_OWN, 0, plain(self._own()))
        return self._totals.collect()


class _Sampled:
    """Collects the gauges about the whole table from the first worker that answers. The other workers may not sample
    at all.
    """

    def __init__(self, places: Sequence[Place]) -> None:
        self._places = places

    def collect(self) -> Iterable[Metric]:
        """Return the gauges; nothing if no worker answers."""
        until = time.monotonic() + PATIENCE
        # Those last that did not answer `_Counted` a moment ago: the first one could take all the time.
        for process in sorted(_ready(self._places), key=lambda process: process.is_silent):
            if (answer := process.ask(SAMPLED).wait(until)) is not None:
                return [metric(*family) for family in answer]
        return ()


def crew_report(places: Sequence[Place]) -> dict[str, Any]:
    """Return the JSON object for ``/healthz``. It is healthy if all workers are."""
    while True:
        asked = [place.process for place in places]
        report = _report_of(places, asked)
        # If a worker was replaced meanwhile, the report is about the old one: ask again.
        if asked == [place.process for place in places]:
            return report


def _report_of(places: Sequence[Place], processes: Sequence[Process | None]) -> dict[str, Any]:
    until = time.monotonic() + PATIENCE
    questions = [process.ask(HEALTH) if process and process.readiness else None for process in processes]
    reports = [
        {
            "process": place.number,
            "pid": process and process.pid,
            "restarts": place.restarts,
            **(_absence(place, process) if question is None else question.wait(until) or _SILENT),
        }
        for place, process, question in zip(places, processes, questions, strict=True)
    ]
    return {
        "healthy": all(report["healthy"] for report in reports),
        "database": all(report.get("database", True) for report in reports),
        **{name: sum(report.get(name, 0) for report in reports) for name in ("leases", "slots", "busy", "hung")},
        "processes": reports,
    }


def _absence(place: Place, process: Process | None) -> dict[str, Any]:
    if process is not None:
        return {"healthy": False, "reason": "it has not started yet"}
    wait = max(place.due - time.monotonic(), 0.0)
    return {"healthy": False, "reason": f"it ended; another one is started in {wait:.1f} s"}


def _ready(places: Sequence[Place]) -> list[Process]:
    processes = [place.process for place in places]
    return [process for process in processes if process is not None and process.readiness is not None]


def _traceback(error: BaseException) -> str:
    """Return the traceback of *error* for the log."""
    return "".join(traceback.format_exception(error)).rstrip()
