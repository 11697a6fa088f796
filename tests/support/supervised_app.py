"""An application for ``run --processes``, and helpers that read its jobs, health and metrics."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import Engine, text

from tests.support.cli_app import write_app
from tests.support.commands import RunningWorker, http_get, render_url
from tests.support.waiting import eventually

SHOP = """
import os
import time

import sqlalchemy as sa
import sqlalchemy_brooq as brooq
from prometheus_client import Counter

engine = sa.create_engine(os.environ["SHOP_URL"])
queue = brooq.Queue(engine, brooq.Config(poll_interval="50ms", lease="1m", reaper_period="200ms", shutdown_grace="10s"))
sold = Counter("shop_sold", "An application metric.")
VERSION = 1


@queue.handler("sell", keep_result=True)
def sell(claim):
    sold.inc()
    time.sleep(0.01)
    return [os.getpid(), VERSION]


@queue.handler("nap", keep_result=True, max_attempts=50)
def nap(claim):
    while not os.path.exists("woken"):
        if claim.interrupted:
            open("interrupted", "w").close()
        time.sleep(0.01)
    return [os.getpid(), claim.attempt]


@queue.handler("environ", keep_result=True)
def environ(claim):
    return [os.getpid(), "BROOQ_SUPERVISOR" in os.environ]
"""


def start_workers(directory: Path, engine: Engine, *options: str, **environ: Any) -> RunningWorker:
    """Write the application, and run it in two processes."""
    write_app(directory, SHOP)
    return RunningWorker(
        "shop:queue", "--processes", "2", *options, cwd=directory, SHOP_URL=render_url(engine.url), **environ
    )


def insert(engine: Engine, topic: str, number: int = 1) -> None:
    with engine.begin() as connection:
        statement = "INSERT INTO job (topic) SELECT :topic FROM generate_series(1, :number)"
        connection.execute(text(statement), {"topic": topic, "number": number})


def results(engine: Engine, topic: str) -> list[Any]:
    with engine.connect() as connection:
        return list(connection.scalars(text("SELECT result FROM job WHERE topic = :topic"), {"topic": topic}))


def lease_holders(engine: Engine) -> list[int]:
    """Return the pids of the workers that hold jobs."""
    with engine.connect() as connection:
        held = connection.scalars(text("SELECT locked_by FROM job WHERE state = 'processing'"))
        return [int(holder.split(":")[1]) for holder in held]


def health(worker: RunningWorker) -> tuple[int, dict[str, Any]]:
    code, body = http_get(worker.url("/healthz"))
    return code, json.loads(body)


def metrics(worker: RunningWorker) -> dict[str, float]:
    """Scrape the metrics, keyed by name and by label values in the order of the label names."""
    code, body = http_get(worker.url("/metrics"))
    assert code == 200, body
    return {
        " ".join([sample.name, *(sample.labels[label] for label in sorted(sample.labels))]): sample.value
        for family in text_string_to_metric_families(body)
        for sample in family.samples
    }


def wait_for_metrics(worker: RunningWorker, expected: dict[str, float]) -> None:
    """Wait for the *expected* values, because an outcome is counted shortly after it is committed."""

    def mismatches() -> dict[str, float | None]:
        found = metrics(worker)
        return {name: found.get(name) for name, value in expected.items() if found.get(name) != value}

    eventually(lambda: not mismatches(), message=f"not as expected: {expected}")
