"""The alerts and the Grafana dashboard in ``docs/monitoring`` use existing metrics and labels."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
import yaml
from prometheus_client import CollectorRegistry

from sqlalchemy_brooq.cli.supervisor.monitoring import restarts_metric
from sqlalchemy_brooq.telemetry.metrics import Metrics, Sample, SampleKind
from tests.support.processes import ROOT

pytestmark = pytest.mark.slow


MONITORING = ROOT / "docs/monitoring"
DASHBOARD: dict[str, Any] = json.loads((MONITORING / "dashboard.json").read_text())
ALERTS: dict[str, Any] = yaml.safe_load((MONITORING / "alerts.yaml").read_text())
GUIDE = (ROOT / "docs/how-to/monitoring.md").read_text()

#: Labels that Prometheus adds, or a worker with several queues.
TARGET = {"instance", "job", "queue"}


def rules() -> list[dict[str, Any]]:
    return [rule for group in ALERTS["groups"] for rule in group["rules"]]


def expressions() -> dict[str, str]:
    found = {rule["alert"]: rule["expr"] for rule in rules()}
    for panel in DASHBOARD["panels"]:
        for target in panel["targets"]:
            found[f"{panel['title']} {target['refId']}"] = target["expr"]
    for number, block in enumerate(re.findall(r"```promql\n(.*?)```", GUIDE, re.DOTALL)):
        found[f"guide {number}"] = block
    return found


def labels_of_samples() -> dict[str, set[str]]:
    """Return the labels of every series that a worker exposes."""
    registry = CollectorRegistry()
    metrics = Metrics(registry)
    metrics.init_topics(["t"])
    metrics.enqueued.labels("t", "true")
    metrics.deleted.labels("t").inc(1)
    metrics.requests.labels("/healthz", "200").inc()
    metrics.samples.put(SampleKind.ACTIVE_COUNTS, Sample("db", {("t", "pending"): 1}))
    metrics.samples.put(SampleKind.SCHEDULE_DELAYS, Sample("db", {("t",): 1}))
    metrics.samples.put(SampleKind.READY_AGES, Sample("db", {("t",): 1}))
    families = [*registry.collect(), restarts_metric([])]
    return {sample.name: set(sample.labels) for family in families for sample in family.samples}


@pytest.mark.parametrize("expression", expressions().values(), ids=expressions())
def test_metrics_and_labels_exist(expression: str) -> None:
    known = labels_of_samples()

    named = set(re.findall(r"\bbrooq_\w+", expression))
    assert named
    assert named <= known.keys()
    for metric, matchers in re.findall(r"(brooq_\w+)\{([^}]*)\}", expression):
        assert set(re.findall(r"(\w+)\s*(?:=~|!=|=)", matchers)) <= known[metric] | TARGET
    grouped = {label.strip() for labels in re.findall(r"\bby \(([^)]*)\)", expression) for label in labels.split(",")}
    assert grouped <= set().union(*(known[metric] for metric in named)) | TARGET
