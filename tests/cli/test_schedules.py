"""The ``schedules`` command."""

from __future__ import annotations

import json
from functools import partial

from sqlalchemy import Engine

from tests.support.commands import invoke
from tests.support.schedules import insert_sample_schedules, run_sql


def test_list(engine: Engine) -> None:
    schedules = partial(invoke, "schedules", url=engine.url)
    assert schedules().err == "no schedules\n"
    insert_sample_schedules(engine)

    table, document = schedules().out, schedules("--json").out

    assert [row["status"] for row in json.loads(document)] == ["active", "paused", "invalid", "undeclared", "active"]
    assert all(part in table for part in ("0 8 * * mon Europe/Berlin", "every 10m", "error: InvalidJob"))
    assert "s3cret" not in table + document
    assert schedules("list", "digest", "--limit", "1").err == "next page: --after 'digest/eu:1'\n"
    [last] = json.loads(schedules("list", "digest", "--after", "digest/eu:1", "--json").out)
    assert last["name"] == "digest/us:2"


def test_pause_run_and_resume(engine: Engine) -> None:
    schedules = partial(invoke, "schedules", url=engine.url)
    insert_sample_schedules(engine)

    assert schedules("pause", "sync_stock").out == "paused sync_stock\n"
    assert schedules("pause", "sync_stock").out == "sync_stock is already paused\n"
    assert schedules("run", "sync_stock").out.split() == run_sql(
        engine, "SELECT id::text FROM job WHERE payload ? 'token'"
    )
    assert schedules("resume", "sync_stock").out == "resumed sync_stock\n"
    assert schedules("run", "unknown").error == "there is no schedule 'unknown'"
    assert schedules("pause").code == 2
