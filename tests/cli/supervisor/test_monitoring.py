"""The supervisor's combined health and metrics."""

from __future__ import annotations

import json
import os
import signal
import socket
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry, Counter, Enum, Gauge, Histogram, Summary, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from sqlalchemy_brooq.cli.supervisor.monitoring import MetricsAggregator, serialize_metrics
from tests.support.commands import http_get
from tests.support.supervisors import DELAYED_WORKER, RunningSupervisor, all_exited
from tests.support.waiting import WAIT_TIMEOUT, eventually

LISTENING_WORKER = "run(listen=['127.0.0.1', 0])"


def test_health_combines_all_workers(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, LISTENING_WORKER) as supervisor:
        code, body = http_get(supervisor.url("/healthz"))

        assert code == 200
        assert '"leases": 4,\n  "slots": 2,' in body
        assert all(f'"pid": {pid}' in body for pid in supervisor.pids())


@pytest.mark.slow
def test_unhealthy_while_worker_is_missing(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, LISTENING_WORKER) as supervisor:
        url = supervisor.url("/healthz")
        assert http_get(url)[0] == 200
        os.kill(supervisor.pids()[0], signal.SIGKILL)

        reason = '"reason": "exited; restarting in '
        eventually(lambda: (response := http_get(url))[0] == 503 and reason in response[1])
        supervisor.pids(count=3)
        eventually(lambda: http_get(url)[0] == 200)


@pytest.mark.slow
def test_crash_during_rolling_restart_counts_as_restart(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, LISTENING_WORKER) as supervisor:
        url, old = supervisor.url("/healthz"), supervisor.pids()
        supervisor.deploy(DELAYED_WORKER)
        supervisor.process.send_signal(signal.SIGHUP)
        supervisor.pids("started", 3)
        os.kill(old[0], signal.SIGKILL)
        eventually(lambda: "its replacement takes over" in supervisor.err)
        (tmp_path / "open").touch()

        eventually(lambda: http_get(url)[0] == 200)
        assert '"restarts": 1' in http_get(url)[1]


def test_unhealthy_if_any_worker_is(tmp_path: Path) -> None:
    code = """
    settings(listen=["127.0.0.1", 0])
    ready()
    serve(healthy=len(open("events").readlines()) > 2)
    """
    with RunningSupervisor(tmp_path, code) as supervisor:
        status, body = http_get(supervisor.url("/healthz"))

        assert status == 503
        assert body.count('"healthy": true') == 1


def test_unresponsive_worker_is_unhealthy(tmp_path: Path) -> None:
    code = "settings(listen=['127.0.0.1', 0])\nready()\ntime.sleep(600)"
    with RunningSupervisor(tmp_path, code, setup="monitoring.RESPONSE_TIMEOUT = 0.2") as supervisor:
        status, body = http_get(supervisor.url("/healthz"))

        assert status == 503
        assert body.count("not responding") == 2
        for _ in range(3):
            http_get(supervisor.url("/healthz"))
        assert supervisor.end() == 0


def test_table_metrics_skip_unresponsive_worker(tmp_path: Path) -> None:
    code = """
    settings(listen=["127.0.0.1", 0])
    ready()
    if len(open("events").readlines()) == 2:
        time.sleep(600)
    for line in lines:
        send("response", name=json.loads(line)["name"], value=[["jobs", "", "gauge", [["jobs", {}, 7]]]])
    """
    with RunningSupervisor(tmp_path, code, setup="monitoring.RESPONSE_TIMEOUT = 0.5") as supervisor:
        assert "\njobs 7.0\n" in http_get(supervisor.url("/metrics"))[1]
        assert supervisor.end() == 0


def test_worker_with_closed_channel_is_unhealthy(tmp_path: Path) -> None:
    code = "settings(listen=['127.0.0.1', 0])\nready()\nlines.close()\nchannel.close()\ntime.sleep(600)"
    with RunningSupervisor(tmp_path, code, setup="monitoring.RESPONSE_TIMEOUT = 0.2") as supervisor:
        assert http_get(supervisor.url("/healthz"))[0] == 503
        assert supervisor.end() == 0


def test_large_final_metrics_are_kept(tmp_path: Path) -> None:
    code = """
    def stop(*_):
        samples = [["done_total", {"topic": "t" * 100 + str(number)}, 1.0] for number in range(1000)]
        send("metrics", value=[["done", "Jobs.", "counter", samples]])
        os._exit(0)

    signal.signal(signal.SIGTERM, stop)
    run(listen=["127.0.0.1", 0])
    """
    with RunningSupervisor(tmp_path, code) as supervisor:
        url = supervisor.url("/metrics")
        pid = supervisor.pids()[0]
        supervisor.process.send_signal(signal.SIGSTOP)  # so that the metrics and the exit arrive together
        os.kill(pid, signal.SIGTERM)
        eventually(lambda: all_exited(pid))
        supervisor.process.send_signal(signal.SIGCONT)
        supervisor.pids(count=3)

        assert http_get(url)[1].count("\ndone_total{") == 1000


def test_busy_port_exits_before_workers_start(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        with RunningSupervisor(tmp_path, f"run(listen=['127.0.0.1', {port}])", 3) as supervisor:
            assert supervisor.process.wait(WAIT_TIMEOUT) == 2

    assert supervisor.err.startswith(f"Error: can't listen on 127.0.0.1:{port}: ")
    assert len(supervisor.err.splitlines()) == 1
    assert supervisor.events("ready") == []
    assert all_exited(*supervisor.pids("started", 1))


# -- aggregation


def worker_metrics(sold: int = 0, busy: int = 0, heat: float = 0.0) -> Any:
    """Return metrics as a worker would send them."""
    registry = CollectorRegistry()
    Counter("sold", "Items sold.", ["what"], registry=registry).labels("tea").inc(sold)
    Gauge("brooq_busy", "A library gauge.", registry=registry).set(busy)
    Gauge("heat", "An application gauge.", registry=registry).set(heat)
    waits = Histogram("waits", "A histogram.", buckets=(1, 5), registry=registry)
    took = Summary("took", "A summary.", registry=registry)
    for _ in range(sold):
        waits.observe(2)
        took.observe(2)
    Enum("mood", "An application enum.", states=["good", "bad"], registry=registry)
    return json.loads(json.dumps(serialize_metrics(registry.collect())))


def scrape(aggregator: MetricsAggregator) -> dict[str, float]:
    """Return the samples, parsed from the exposition format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(aggregator)
    return {
        sample.name + "".join(f" {label}={value}" for label, value in sorted(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(generate_latest(registry).decode())
        for sample in family.samples
    }


def test_counters_are_summed() -> None:
    aggregator = MetricsAggregator()
    aggregator.update(101, 0, worker_metrics(sold=2))
    aggregator.update(102, 1, worker_metrics(sold=3))

    samples = scrape(aggregator)

    assert samples["sold_total what=tea"] == samples["took_count"] == samples["waits_count"] == 5
    assert samples["took_sum"] == samples["waits_sum"] == 10
    assert [samples[f"waits_bucket le={le}"] for le in ("1.0", "5.0", "+Inf")] == [0, 5, 5]


def test_update_replaces_previous_values() -> None:
    aggregator = MetricsAggregator()
    aggregator.update(101, 0, worker_metrics(sold=2))
    aggregator.update(101, 0, worker_metrics(sold=3))

    assert scrape(aggregator)["sold_total what=tea"] == 3


def test_exited_worker_keeps_counters_and_drops_gauges() -> None:
    aggregator = MetricsAggregator()
    aggregator.update(101, 0, worker_metrics(sold=2, busy=1, heat=20.0))
    aggregator.mark_exited(101)
    aggregator.update(102, 0, worker_metrics(sold=1, busy=2, heat=30.0))

    samples = scrape(aggregator)

    assert (samples["sold_total what=tea"], samples["took_count"], samples["waits_bucket le=5.0"]) == (3, 3, 3)
    assert (samples["brooq_busy"], samples["heat brooq_process=0"]) == (2, 30.0)
    aggregator.mark_exited(102)
    assert scrape(aggregator)["sold_total what=tea"] == 3
    assert "brooq_busy" not in scrape(aggregator)


def test_application_gauges_are_labeled_by_process() -> None:
    aggregator = MetricsAggregator()
    aggregator.update(101, 0, worker_metrics(heat=20.0))
    aggregator.update(102, 1, worker_metrics(heat=30.0))

    samples = scrape(aggregator)

    assert (samples["heat brooq_process=0"], samples["heat brooq_process=1"]) == (20.0, 30.0)
    assert samples["mood brooq_process=1 mood=good"] == 1


def test_created_timestamps_are_dropped() -> None:
    aggregator = MetricsAggregator()
    aggregator.update(101, 0, worker_metrics(sold=2))
    aggregator.update(102, 1, worker_metrics(sold=2))

    assert not [name for name in scrape(aggregator) if "_created" in name]


def test_exited_worker_without_metrics() -> None:
    aggregator = MetricsAggregator()
    aggregator.mark_exited(101)

    assert scrape(aggregator) == {}
