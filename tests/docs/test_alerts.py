"""Each alert in ``docs/monitoring`` fires in ``promtool``, on the series that a real worker exports."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import Engine, NullPool, create_engine

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.migrations import migrate
from tests.support.commands import UNREACHABLE_URL, RunningWorker, free_port, http_get, render_url
from tests.support.local_postgres import LocalPostgres, frozen
from tests.support.processes import ROOT
from tests.support.queues import add_jobs
from tests.support.waiting import eventually

PROMTOOL: Final = shutil.which("promtool", path=f"{os.environ.get('PATH', '')}:{ROOT / 'build/promtool/usr/bin'}")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not PROMTOOL and "CI" not in os.environ, reason="promtool is missing: run .ci/get-promtool"),
]

ALERTS: Final = ROOT / "docs/monitoring/alerts.yaml"
APPLICATION: Final = """
import os, sqlalchemy, sqlalchemy_brooq as brooq

queue = brooq.Queue(sqlalchemy.create_engine(os.environ["DATABASE_URL"]))
queue.register("t", print)
"""
MINUTES: Final = 40
LATENESS: Final = "brooq_schedule_lateness_seconds"
AGE: Final = "brooq_ready_oldest_age_seconds"

#: For each alert, the series of a healthy worker that change, with their values in promtool's notation.
FAULTS: Final[dict[str, dict[str, str]]] = {
    "BrooqNoWorkers": {"brooq_workers{}": "2 stale"},
    "BrooqNoDatabase": {f'{LATENESS}{{topic="t"}}': "0 stale"},
    "BrooqBacklogUnknown": {f'{AGE}{{topic="t"}}': "0 stale"},
    "BrooqJobsWaitTooLong": {f'{AGE}{{topic="t"}}': f"0+60x{MINUTES}"},
    "BrooqSchedulesLate": {f'{LATENESS}{{topic="t"}}': f"0+60x{MINUTES}"},
    "BrooqJobsDied": {
        'brooq_settle_total{outcome="dead",topic="t"}': f"0+1x{MINUTES}",
        'brooq_settle_total{outcome="done",topic="t"}': f"0+9x{MINUTES}",
    },
    "BrooqMostAttemptsFail": {'brooq_settle_total{outcome="failed",topic="t"}': f"0+1x{MINUTES}"},
    "BrooqLeasesExpire": {'brooq_requeued_total{reason="lease_expired",topic="t"}': f"0+1x{MINUTES}"},
    "BrooqHandlersHang": {'brooq_hung_workers_total{topic="t"}': f"0+1x{MINUTES}"},
    "BrooqProcessesCrash": {"brooq_process_restarts_total{}": f"0+1x{MINUTES}"},
    "BrooqSlotsFull": {'brooq_worker_busy{topic="t"}': f"2+0x{MINUTES}"},
    "BrooqUnhealthy": {'brooq_http_requests_total{code="503",path="/healthz"}': f"0+1x{MINUTES}"},
}


class ScrapedWorker(RunningWorker):
    """A worker whose metrics can be read before it has announced its address."""

    def __init__(self, directory: Path, url: str, *options: str) -> None:
        (directory / "shop.py").write_text(APPLICATION)
        self.address = f"127.0.0.1:{free_port()}"
        super().__init__("shop:queue", "--listen", self.address, *options, cwd=directory, DATABASE_URL=url)

    def scrape(self) -> dict[str, str]:
        """Return each series with its current value, repeated in promtool's notation."""
        try:
            _, body = http_get(f"http://{self.address}/metrics")
        except OSError:
            return {}
        series = {}
        for family in text_string_to_metric_families(body):
            for sample in family.samples:
                labels = ",".join(f'{name}="{value}"' for name, value in sorted(sample.labels.items()))
                series[f"{sample.name}{{{labels}}}"] = f"{sample.value:f}+0x{MINUTES}"
        return series

    def scrape_until(self, condition: Callable[[str], bool]) -> dict[str, str]:
        """Return the first scrape whose series, joined into one string, meet *condition*."""
        return eventually(lambda: series if condition(" ".join(series := self.scrape())) else {})


def assert_firing(directory: Path, series: Mapping[str, str], expected: set[str]) -> None:
    """Assert that exactly the *expected* alerts fire at the end of *series*."""
    assert PROMTOOL, "promtool is missing: run .ci/get-promtool"
    test: dict[str, Any] = {
        "interval": "1m",
        "input_series": [
            {"series": name.replace("{", '{instance="worker1:8090",'), "values": values}
            for name, values in series.items()
        ],
        "promql_expr_test": [
            {
                "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
                "eval_time": f"{MINUTES}m",
                "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in expected],
            }
        ],
    }
    path = directory / "rules.json"
    path.write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": [test]}))
    result = subprocess.run([PROMTOOL, "test", "rules", path], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_each_alert_fires(tmp_path: Path, engine: Engine) -> None:
    rules = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
    assert {rule["alert"] for rule in rules} == FAULTS.keys()
    add_jobs(engine, Job("t", delay="1h"))
    with ScrapedWorker(tmp_path, render_url(engine.url)) as worker:
        healthy = worker.scrape_until(lambda names: LATENESS in names)
    with ScrapedWorker(tmp_path, UNREACHABLE_URL) as worker:
        eventually(worker.scrape)
        assert http_get(f"http://{worker.address}/healthz")[0] == 503
        never_connected = worker.scrape()

    assert_firing(tmp_path, healthy, set())
    assert_firing(tmp_path, never_connected, {"BrooqNoWorkers"})
    for alert, changes in FAULTS.items():
        assert changes.keys() <= healthy.keys() | never_connected.keys()
        also = {"BrooqUnhealthy"} if alert == "BrooqNoDatabase" else set()
        assert_firing(tmp_path, healthy | changes, {alert, *also})


@pytest.mark.parametrize(("is_frozen", "options"), [(False, ()), (True, ("--processes=2",))])
def test_lost_database_fires_without_a_health_probe(tmp_path: Path, is_frozen: bool, options: tuple[str, ...]) -> None:
    with LocalPostgres(durable=False) as server:
        migrate(create_engine(server.url(), poolclass=NullPool))
        with ScrapedWorker(tmp_path, render_url(server.url()), *options) as worker:
            assert_firing(tmp_path, worker.scrape_until(lambda names: LATENESS in names), set())  # an empty table

            if not is_frozen:
                server.stop()
            with frozen(server) if is_frozen else nullcontext():
                lost = worker.scrape_until(lambda names: LATENESS not in names)

    assert_firing(tmp_path, lost, {"BrooqNoDatabase", "BrooqUnhealthy"})
