"""The list of live workers."""

from __future__ import annotations

import socket
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.services import presence
from tests.support.catalogs import run_sql
from tests.support.commands import invoke, invoke_json
from tests.support.incident import insert_worker
from tests.support.queues import MakeQueue, all_settled, count_rows
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually
from tests.support.web import ApiClient

pytestmark = pytest.mark.extended


def test_nothing_depends_on_the_list(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(presence, "RENEWALS_PER_TTL", 200)
    queue = make_queue(engine)
    queue.register("t", lambda _claim: None)
    queue.start()
    eventually(lambda: count_rows(engine, "brooq_worker"))

    with engine.begin() as connection:
        connection.execute(text("TRUNCATE brooq_worker"))
        eventually(lambda: "could not update the list of workers" in caplog.text)
        insert_jobs(engine, "processing")
        run_sql(engine, "UPDATE job SET locked_until = now()")  # for the reaper, which shares the connection
        eventually(all_settled(engine))
        health = queue.health()

    assert health is not None
    assert health.healthy
    assert "presence" not in [service.name for service in health.loops]
    eventually(lambda: count_rows(engine, "brooq_worker"))


def test_worker_is_listed_until_it_stops(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.worker.WITHDRAW_TIMEOUT", 60)
    insert_worker(engine, "killed", expires_at=datetime(2020, 1, 1, tzinfo=UTC))
    queue = make_queue(engine, workers=3)
    queue.register("plain", lambda _claim: None)
    queue.register("api", lambda _claim: None, rate_limit="5/s")
    queue.start()

    (worker,) = eventually(lambda: invoke_json(engine.url, "workers"))

    assert (worker["host"], worker["version"]) == (socket.gethostname(), brooq.__version__)
    assert (worker["topics"], worker["busy"], worker["slots"]) == (["api", "plain"], 0, 3)
    assert worker["limits"] == {"api": {"rate_limit": "5/s"}}
    assert "api (rate_limit=5/s), plain" in invoke("workers", url=engine.url).out
    api = ApiClient(engine, statement_timeout=timedelta(seconds=30))
    assert api.get("workers")["workers"][0]["name"] == worker["name"]
    assert worker["name"] in api.get_page("/workers")
    queue.stop()
    assert count_rows(engine, "brooq_worker") == 0
