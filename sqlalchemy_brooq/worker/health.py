"""A queue's ``/healthz`` and ``/metrics``. Nothing here queries the database; `serving` has the HTTP server."""

from __future__ import annotations

from typing import Any, Protocol
from wsgiref.types import WSGIApplication

from prometheus_client import make_wsgi_app

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.telemetry.logs import format_traceback
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.telemetry.server import HealthApp
from sqlalchemy_brooq.worker.worker import Health


class Served(Protocol):
    """What the service needs of a `Queue`."""

    @property
    def config(self) -> Config: ...  # noqa: D102 - as the queue's

    @property
    def metrics(self) -> Metrics: ...  # noqa: D102

    def health(self) -> Health | None: ...  # noqa: D102


def service_app(queue: Served) -> WSGIApplication:
    """Return a WSGI application with ``/healthz`` and ``/metrics`` of *queue*, which can be mounted anywhere.

    Args:
        queue: A `Queue`. It doesn't have to be started. If its configuration has an ``api_token``, other paths ask for
            it.
    """
    return HealthApp(
        lambda: health_report(queue.health()),
        make_wsgi_app(queue.metrics.exposed()),
        queue.config.api_token,
        queue.metrics.requested,
        format_traceback,
    )


def health_report(health: Health | None) -> dict[str, Any]:
    """Return the JSON object that ``/healthz`` answers with."""
    if health is None:
        return {"healthy": False, "reason": "no worker runs in this process"}
    return {
        "healthy": health.healthy,
        # The rounds of a loop fail only because of the database.
        "database": all(loop.healthy or not loop.failures for loop in health.loops),
        "worker": health.worker,
        "leases": health.leases,
        "slots": health.slots,
        "busy": health.busy,
        "hung": health.hung,
        "loops": {
            loop.name: {
                "healthy": loop.healthy,
                "alive": loop.alive,
                "failures": loop.failures,
                "age_seconds": round(loop.age, 3),
            }
            for loop in health.loops
        },
    }
