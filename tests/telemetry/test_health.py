"""The WSGI application that serves ``/healthz`` and ``/metrics``."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any
from wsgiref.types import WSGIEnvironment
from wsgiref.util import setup_testing_defaults
from wsgiref.validate import validator

import pytest
from prometheus_client import CollectorRegistry, Counter
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import create_engine
from sqlalchemy.exc import IntegrityError

from sqlalchemy_brooq import service_app
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.telemetry.metrics import Sample, SampleKind
from sqlalchemy_brooq.worker.service import ServiceHealth
from tests.support.health import HEALTHY, HEALTHY_SERVICE, FakeQueue, Response

TOKEN = "s3cr3t-tökén"  # noqa: S105 - a secret to look for


def call_app(fake_queue: Queue, path: str = "/healthz", method: str = "GET", **environ: str) -> Response:
    """Call the application through the standard library's WSGI validator."""
    setup: WSGIEnvironment = {
        "PATH_INFO": path,
        "REQUEST_METHOD": method,
        "QUERY_STRING": "",
        "SCRIPT_NAME": "",
        **environ,
    }
    setup_testing_defaults(setup)
    started: list[tuple[str, list[tuple[str, str]]]] = []

    def start(status: str, headers: list[tuple[str, str]], _error: Any = None) -> Any:
        started.append((status, headers))

    chunks = validator(service_app(fake_queue))(setup, start)
    body = b"".join(chunks)
    chunks.close()  # type: ignore[attr-defined]
    [(status, headers)] = started
    return Response(status, dict(headers), body)


def request_counts(fake_queue: FakeQueue) -> dict[tuple[str, str], float]:
    families = fake_queue.metrics.registry.collect()
    return {
        (sample.labels["path"], sample.labels["code"]): sample.value
        for family in families
        for sample in family.samples
        if sample.name == "brooq_http_requests_total"
    }


def test_healthy_worker_returns_200(fake_queue: FakeQueue) -> None:
    response = call_app(fake_queue)

    assert response.status == "200 OK"
    assert response.headers["Content-Type"] == "application/json"
    assert json.loads(response.body) == {
        "healthy": True,
        "database": True,
        "worker": "host:1:abcd",
        "leases": 3,
        "slots": 4,
        "busy": 2,
        "hung": 0,
        "loops": {"dispatcher": {"healthy": True, "alive": True, "failures": 0, "age_seconds": 0.25}},
    }


def test_failing_service_returns_503(fake_queue: FakeQueue) -> None:
    bad = ServiceHealth("reaper", alive=True, failures=7, age=31.0, healthy=False)
    fake_queue.current = replace(HEALTHY, healthy=False, loops=(HEALTHY_SERVICE, bad))

    response = call_app(fake_queue)

    assert response.status == "503 Service Unavailable"
    report = json.loads(response.body)
    assert (report["healthy"], report["database"]) == (False, False)
    assert [name for name, loop in report["loops"].items() if not loop["healthy"]] == ["reaper"]


def test_dead_service_is_not_a_database_failure(fake_queue: FakeQueue) -> None:
    dead = ServiceHealth("watchdog", alive=False, failures=0, age=90.0, healthy=False)
    fake_queue.current = replace(HEALTHY, healthy=False, loops=(HEALTHY_SERVICE, dead))

    assert json.loads(call_app(fake_queue).body)["database"] is True


def test_metrics_exposes_registry_and_counts_as_scrape(fake_queue: FakeQueue) -> None:
    scrapes: list[None] = []
    fake_queue.metrics.samples.on_scrape = lambda: scrapes.append(None)
    fake_queue.metrics.samples.put(SampleKind.READY_AGES, Sample("db", {("t",): 2.5}))
    Counter("application_counter", "An application metric.", registry=fake_queue.metrics.registry).inc()

    response = call_app(fake_queue, "/metrics")

    assert response.code == 200
    assert response.headers["Content-Type"].startswith("text/plain; version=")
    families = {family.name: family for family in text_string_to_metric_families(response.body.decode())}
    assert families["brooq_ready_oldest_age_seconds"].samples[0].value == 2.5
    assert "application_counter" in families
    assert len(scrapes) == 1


def test_healthz_is_not_a_scrape(fake_queue: FakeQueue) -> None:
    fake_queue.metrics.samples.on_scrape = lambda: pytest.fail("/healthz looked at the gauges")

    assert call_app(fake_queue).code == 200


def test_metrics_honors_accept_header(fake_queue: FakeQueue) -> None:
    response = call_app(fake_queue, "/metrics", HTTP_ACCEPT="application/openmetrics-text; version=1.0.0")

    assert response.headers["Content-Type"].startswith("application/openmetrics-text")
    assert response.body.endswith(b"# EOF\n")


@pytest.mark.parametrize(
    ("path", "method"), [("", "GET"), ("/healthz/", "GET"), ("/jobs", "POST"), ("/\xff\x00", "GET")]
)
def test_unknown_path_returns_404_if_no_token_is_configured(fake_queue: FakeQueue, path: str, method: str) -> None:
    response = call_app(fake_queue, path, method, HTTP_AUTHORIZATION="Bearer ", SCRIPT_NAME="/mounted")

    assert (response.status, response.body) == ("404 Not Found", b"Not Found\n")


@pytest.mark.parametrize("header", ["", "Bearer ", f"Basic {TOKEN}", f"Bearer {TOKEN}x", f"Bearer {TOKEN[:-1]}"])
def test_unknown_path_returns_401_for_invalid_token(header: str) -> None:
    fake_queue = FakeQueue(Config(api_token=TOKEN))

    response = call_app(fake_queue, "/jobs", HTTP_AUTHORIZATION=header.encode().decode("latin-1"))

    assert response.status == "401 Unauthorized"
    assert response.headers["WWW-Authenticate"] == "Bearer"
    assert TOKEN.encode() not in response.body


@pytest.mark.parametrize("path", ["/healthz", "/metrics"])
def test_healthz_and_metrics_need_no_token(path: str) -> None:
    assert call_app(FakeQueue(Config(api_token=TOKEN)), path).code == 200


def test_error_returns_500_and_is_logged_without_values(
    fake_queue: FakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    fake_queue.current = IntegrityError(
        "INSERT INTO card VALUES (:card)", {"card": "4111111111111111"}, Exception("refused")
    )

    response = call_app(fake_queue)

    assert (response.status, response.body) == ("500 Internal Server Error", b"Internal Server Error\n")
    assert "IntegrityError" in caplog.text
    assert "4111111111111111" not in caplog.text


def test_unknown_paths_share_one_label(fake_queue: FakeQueue) -> None:
    call_app(fake_queue)
    call_app(fake_queue, "/healthz", "POST")
    call_app(fake_queue, "/metrics")
    for n in range(20):
        call_app(fake_queue, f"/wp-admin/{n}")

    assert request_counts(fake_queue) == {
        ("/healthz", "200"): 1,
        ("/healthz", "405"): 1,
        ("/metrics", "200"): 1,
        ("other", "404"): 20,
    }


def test_app_accepts_unstarted_queue() -> None:
    engine = create_engine("postgresql+psycopg://nobody@127.0.0.1:1/nothing")
    queue = Queue(engine, metrics_registry=CollectorRegistry())

    assert call_app(queue).code == 503
    assert b"brooq_workers 0.0" in call_app(queue, "/metrics").body
