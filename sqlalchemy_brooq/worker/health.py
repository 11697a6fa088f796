"""A queue's ``/healthz`` and ``/metrics``. Neither queries the database."""

from __future__ import annotations

from typing import Any, Protocol
from wsgiref.types import WSGIApplication

from prometheus_client import make_wsgi_app

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.telemetry.logs import redact_tracebacks
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.telemetry.server import HealthApp, log
from sqlalchemy_brooq.worker.worker import Health

redact_tracebacks(log)  # the server cannot do this itself, because the supervisor must not import SQLAlchemy


class MonitoredQueue(Protocol):
    """The part of `Queue` that `service_app` uses."""

    @property
    def config(self) -> Config: ...  # noqa: D102

    @property
    def metrics(self) -> Metrics: ...  # noqa: D102

    def health(self) -> Health | None: ...  # noqa: D102


def service_app(queue: MonitoredQueue) -> WSGIApplication:
    """Return a WSGI application that serves ``/healthz`` and ``/metrics`` for *queue*, which can be mounted anywhere.

    Args:
        queue: A `Queue`, started or not. If it has an ``api_token``, all other paths require that token.
    """
    return HealthApp(
        lambda: health_report(queue.health()),
        make_wsgi_app(queue.metrics.exposed()),
        queue.config.api_token,
        queue.metrics.requests,
    )


def health_report(health: Health | None) -> dict[str, Any]:
    """Return the JSON body of ``/healthz``."""
    if health is None:
        return {"healthy": False, "reason": "no worker runs in this process"}
    return {
        "healthy": health.healthy,
        # Only database errors make an iteration of a service fail.
        "database": all(service.healthy or not service.failures for service in health.loops),
        "worker": health.worker,
        "leases": health.leases,
        "slots": health.slots,
        "busy": health.busy,
        "hung": health.hung,
        "loops": {
            service.name: {
                "healthy": service.healthy,
                "alive": service.alive,
                "failures": service.failures,
                "age_seconds": round(service.age, 3),
            }
            for service in health.loops
        },
    }
