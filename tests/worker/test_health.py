"""The service surface: what is answered to whom."""

from __future__ import annotations

import json
from collections.abc import Iterable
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

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.telemetry.metrics import Sample, SampleKind
from sqlalchemy_brooq.worker.health import MonitoredQueue, service_app
from sqlalchemy_brooq.worker.service import LoopHealth
from tests.support.health import HEALTHY, WELL, Reply, StandIn

TOKEN = "s3cr3t-tökén"  # noqa: S105 - a secret to look for


def ask(served: MonitoredQueue, path: str = "/healthz", method: str = "GET", **environ: str) -> Reply:
    """Ask the application, with the standard library's watch over the rules of WSGI."""
    setup: WSGIEnvironment = {
        "PATH_INFO": path,
        "REQUEST_METHOD": method,
        "QUERY_STRING": "",
        "SCRIPT_NAME": "",
        **environ,
    }
    setup_testing_defaults(setup)
    begun: list[tuple[str, list[tuple[str, str]]]] = []

    def start(status: str, headers: list[tuple[str, str]], _error: Any = None) -> Any:
        begun.append((status, headers))

    answer = validator(service_app(served))(setup, start)
    body = b"".join(answer)
    answer.close()  # type: ignore[attr-defined]
    [(status, headers)] = begun
    return Reply(status, dict(headers), body)


def requests(served: StandIn) -> dict[tuple[str, str], float]:
    families = served.metrics.registry.collect()
    return {
        (sample.labels["path"], sample.labels["code"]): sample.value
        for found in families
        for sample in found.samples
        if sample.name == "brooq_http_requests_total"
    }


def test_a_healthy_worker_answers_200_with_its_loops_and_leases(served: StandIn) -> None:
    reply = ask(served)

    assert reply.status == "200 OK"
    assert reply.headers["Content-Type"] == "application/json"
    assert json.loads(reply.body) == {
        "healthy": True,
        "database": True,
        "worker": "host:1:abcd",
        "leases": 3,
        "slots": 4,
        "busy": 2,
        "hung": 0,
        "loops": {"dispatcher": {"healthy": True, "alive": True, "failures": 0, "age_seconds": 0.25}},
    }


def test_a_worker_with_a_bad_loop_answers_503_and_names_it(served: StandIn) -> None:
    bad = LoopHealth("reaper", alive=True, failures=7, age=31.0, healthy=False)
    served.answer = replace(HEALTHY, healthy=False, loops=(WELL, bad))

    reply = ask(served)

    assert reply.status == "503 Service Unavailable"
    report = json.loads(reply.body)
    assert (report["healthy"], report["database"]) == (False, False)
    assert [name for name, loop in report["loops"].items() if not loop["healthy"]] == ["reaper"]


def test_a_dead_loop_is_not_blamed_on_the_database(served: StandIn) -> None:
    dead = LoopHealth("watchdog", alive=False, failures=0, age=90.0, healthy=False)
    served.answer = replace(HEALTHY, healthy=False, loops=(WELL, dead))

    assert json.loads(ask(served).body)["database"] is True


def test_a_queue_without_a_worker_answers_503_and_says_so(served: StandIn) -> None:
    served.answer = None

    reply = ask(served)

    assert reply.code == 503
    assert json.loads(reply.body) == {"healthy": False, "reason": "no worker runs in this process"}


def test_metrics_are_those_of_the_queues_registry_and_asking_for_them_is_a_scrape(served: StandIn) -> None:
    scrapes: list[None] = []
    served.metrics.samples.on_scrape = lambda: scrapes.append(None)
    served.metrics.samples.put(SampleKind.READY_AGES, Sample("db", {("t",): 2.5}))
    Counter("of_the_host", "The host's own.", registry=served.metrics.registry).inc()

    reply = ask(served, "/metrics")

    assert reply.code == 200
    assert reply.headers["Content-Type"].startswith("text/plain; version=")
    families = {family.name: family for family in text_string_to_metric_families(reply.body.decode())}
    assert families["brooq_ready_oldest_age_seconds"].samples[0].value == 2.5
    assert "of_the_host" in families
    assert len(scrapes) == 1


def test_health_is_no_scrape(served: StandIn) -> None:
    served.metrics.samples.on_scrape = lambda: pytest.fail("/healthz looked at the gauges")

    assert ask(served).code == 200


def test_metrics_come_in_the_format_that_the_client_prefers(served: StandIn) -> None:
    reply = ask(served, "/metrics", HTTP_ACCEPT="application/openmetrics-text; version=1.0.0")

    assert reply.headers["Content-Type"].startswith("application/openmetrics-text")
    assert reply.body.endswith(b"# EOF\n")


@pytest.mark.parametrize("path", ["/healthz", "/metrics", "/nowhere"])
def test_head_answers_like_get_without_a_body(served: StandIn, path: str) -> None:
    get, head = ask(served, path), ask(served, path, "HEAD")

    assert head.status == get.status
    assert head.headers.keys() == get.headers.keys()
    assert head.headers["Content-Type"] == get.headers["Content-Type"]
    assert head.body == b""


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "TRACE"])
@pytest.mark.parametrize("path", ["/healthz", "/metrics"])
def test_other_methods_are_refused_and_told_which_are_not(served: StandIn, path: str, method: str) -> None:
    reply = ask(served, path, method)

    assert reply.status == "405 Method Not Allowed"
    assert reply.headers["Allow"] == "GET, HEAD"


@pytest.mark.parametrize("path", ["", "/", "/healthz/", "/Metrics", "/metrics/x", "/jobs", "/\xff\x00"])
@pytest.mark.parametrize("method", ["GET", "POST"])
def test_without_a_token_set_every_other_path_is_404(served: StandIn, path: str, method: str) -> None:
    reply = ask(served, path, method, HTTP_AUTHORIZATION="Bearer ", SCRIPT_NAME="/mounted")

    assert (reply.status, reply.body) == ("404 Not Found", b"Not Found\n")


@pytest.mark.parametrize(
    "given",
    ["", "Bearer", "Bearer ", f"Basic {TOKEN}", f"Bearer {TOKEN}x", f"Bearer {TOKEN[:-1]}", TOKEN, "Bearer \xff"],
)
def test_with_a_token_set_every_other_path_is_401_without_it(given: str) -> None:
    served = StandIn(Config(api_token=TOKEN))

    reply = ask(served, "/jobs", HTTP_AUTHORIZATION=given.encode().decode("latin-1"))

    assert reply.status == "401 Unauthorized"
    assert reply.headers["WWW-Authenticate"] == "Bearer"
    assert TOKEN.encode() not in reply.body


@pytest.mark.parametrize("scheme", ["Bearer", "bearer"])
def test_with_the_right_token_a_path_that_does_not_exist_is_404(scheme: str) -> None:
    served = StandIn(Config(api_token=TOKEN))

    reply = ask(served, "/jobs", HTTP_AUTHORIZATION=f"{scheme} {TOKEN}".encode().decode("latin-1"))

    assert reply.code == 404


@pytest.mark.parametrize("path", ["/healthz", "/metrics"])
def test_health_and_metrics_need_no_token(path: str) -> None:
    assert ask(StandIn(Config(api_token=TOKEN)), path).code == 200


def test_an_error_is_a_500_without_a_word_about_it_and_logged_without_its_values(
    served: StandIn, caplog: pytest.LogCaptureFixture
) -> None:
    served.answer = IntegrityError(
        "INSERT INTO card VALUES (:card)", {"card": "4111111111111111"}, Exception("refused")
    )

    reply = ask(served)

    assert (reply.status, reply.body) == ("500 Internal Server Error", b"Internal Server Error\n")
    assert "IntegrityError" in caplog.text
    assert "4111111111111111" not in caplog.text


def test_a_collector_of_the_host_that_fails_is_a_500_not_a_traceback(
    served: StandIn, caplog: pytest.LogCaptureFixture
) -> None:
    class Broken:
        def collect(self) -> Iterable[Any]:
            raise RuntimeError("no metrics today")

    served.metrics.registry.register(Broken())

    assert ask(served, "/metrics").body == b"Internal Server Error\n"
    assert "no metrics today" in caplog.text


def test_requests_are_counted_under_a_few_names_whatever_is_asked_for(served: StandIn) -> None:
    ask(served)
    ask(served, "/healthz", "POST")
    ask(served, "/metrics")
    for n in range(20):
        ask(served, f"/wp-admin/{n}")

    assert requests(served) == {
        ("/healthz", "200"): 1,
        ("/healthz", "405"): 1,
        ("/metrics", "200"): 1,
        ("other", "404"): 20,
    }


def test_the_application_takes_a_queue_that_was_not_started() -> None:
    engine = create_engine("postgresql+psycopg://nobody@127.0.0.1:1/nothing")
    queue = Queue(engine, registry=CollectorRegistry())

    assert ask(queue).code == 503
    assert b"brooq_workers 0.0" in ask(queue, "/metrics").body
