"""The list of live workers."""

from __future__ import annotations

import os
import signal
import socket
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.engines import Database
from sqlalchemy_brooq.worker.services import loopmonitor, presence
from tests.support.catalogs import run_sql
from tests.support.checks import findings_for, single_problem
from tests.support.commands import RunningWorker, invoke, invoke_json, render_url
from tests.support.dashboard import job_reason, plain_text, top_warnings, topic_headings, topic_reasons
from tests.support.incident import insert_worker
from tests.support.queues import MakeQueue, all_settled, count_rows
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually
from tests.support.web import ApiClient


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


def test_hung_slots_are_busy_with_and_without_a_lease(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(presence, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(Database, "has_free_connection", lambda _: False)  # so there is no spare slot
    release, api = threading.Event(), ApiClient(engine)
    queue = make_queue(engine, workers=2, watchdog_grace="50ms")
    queue.register("slow", lambda _claim: release.wait(), attempt_timeout="50ms", max_execution_timeout="1h")
    queue.register("t", lambda _claim: None)
    (job_id,) = insert_jobs(engine, "pending", topic="slow")

    def slots() -> list[tuple[int, int]]:
        return [(worker["busy"], len(worker["hung"].get("slow", ()))) for worker in api.get("workers")["workers"]]

    queue.start()
    try:
        eventually(lambda: slots() == [(1, 1)])
        assert "Its handler is hung" in api.get_page(f"/jobs/{job_id}")
        api.post(f"jobs/{job_id}/cancel")
        api.post(f"jobs/{job_id}/replay")
        eventually(lambda: slots() == [(2, 2)])
        (waiting,) = insert_jobs(engine, "pending")

        assert job_reason(api, waiting)["code"] == "hung"
        assert list(topic_reasons(api)) == ["busy", "hung"]
        assert api.get("topic?name=t")["counts"]["are_all_slots_hung"] is True
        assert "Hung handlers of slow occupy 2 slots" in plain_text(api.get_page("/"))
        assert "2 of 2 2 hung slow" in plain_text(api.get_page("/workers"))
        assert "2 hung slots of slow" in invoke("workers", url=engine.url).out
        assert "hung" in invoke("stats", url=engine.url).out
    finally:
        release.set()
    eventually(lambda: slots() == [(0, 0)])


@pytest.mark.extended
def test_job_in_the_spare_slot_is_shown(engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(presence, "CHECK_INTERVAL", 0.05)
    release, api = threading.Event(), ApiClient(engine)
    queue = make_queue(engine, workers=2, watchdog_grace="1h", max_execution_timeout="2h")
    queue.register("slow", lambda _claim: release.wait(), attempt_timeout="50ms")
    queue.register("t", lambda _claim: release.wait())
    insert_jobs(engine, "pending", topic="slow", count=2)

    def slots() -> list[tuple[int, int]]:
        return [(worker["busy"], len(worker["hung"].get("slow", ()))) for worker in api.get("workers")["workers"]]

    queue.start()
    try:
        eventually(lambda: slots() == [(2, 2)])
        insert_jobs(engine, "pending")
        eventually(lambda: slots() == [(3, 2)])
        insert_jobs(engine, "done", count=30, updated_at="now() - interval '30 s'")  # enough for a forecast
        (waiting,) = insert_jobs(engine, "pending")

        busy = "all slots are busy on the 1 worker for its topic; hung handlers of slow occupy 2 slots"
        assert job_reason(api, waiting)["text"] == busy
        assert "2 of 2 slots busy, plus 1 spare slot" in plain_text(api.get_page("/workers"))
        assert "runs a job in its spare slot" in invoke("workers", url=engine.url).out
        assert "No estimate yet for 1 ready job" in plain_text(api.get_page("/"))
    finally:
        release.set()
    eventually(lambda: slots() == [(0, 0)])


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["timeout", "cancellation"])
def test_overdue_handler_is_shown_before_it_affects_the_health(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr(presence, "CHECK_INTERVAL", 0.05)
    started, release, api = threading.Event(), threading.Event(), ApiClient(engine)
    queue = make_queue(engine, watchdog_grace="1h", max_execution_timeout="2h")

    @queue.handler("t", attempt_timeout="50ms" if cause == "timeout" else "1h")
    def hang(_claim: brooq.Claim) -> None:
        started.set()
        release.wait()

    (job_id,) = insert_jobs(engine, "pending")
    queue.start()
    try:
        eventually(started.is_set)
        if cause == "cancellation":
            api.post(f"jobs/{job_id}/cancel")
        eventually(lambda: "hung" in top_warnings(engine))

        assert topic_headings(api.get_page("/")) == ["t hung 1 slot"]
        assert "Its handler is hung" in api.get_page(f"/jobs/{job_id}")
        assert str(job_id) in single_problem(engine, "stalls").text
        assert (health := queue.health())
        assert (health.healthy, health.hung) == (True, 0)
    finally:
        release.set()
    eventually(lambda: not top_warnings(engine))


@pytest.mark.extended
def test_blocked_event_loop_is_shown(engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(presence, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(loopmonitor, "BLOCKED_AFTER", 0.2)
    monkeypatch.setattr(loopmonitor.LoopMonitor, "period", 0.05)
    release, queue = threading.Event(), make_queue(engine)
    queue.register("sync", lambda _claim: None)

    @queue.handler("t")
    async def block(_claim: brooq.Claim) -> None:
        release.wait()

    insert_jobs(engine, "pending")
    queue.start()
    try:
        eventually(lambda: [each["faults"] for each in invoke_json(engine.url, "workers")] == [{"eventloop": ["t"]}])

        assert "blocked event loop" in top_warnings(engine)["fault-1"]
        assert "blocked event loop" in single_problem(engine, "stalls").text
        assert "blocked event loop" in invoke("workers", url=engine.url).out
    finally:
        release.set()
    eventually(lambda: not top_warnings(engine))


@pytest.mark.extended
def test_worker_that_cannot_claim_is_shown(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda _claim: None)
    queue.start()
    run_sql(engine, "ALTER TABLE job RENAME COLUMN receiving TO renamed")
    insert_jobs(engine, "pending", available_at="now()")

    eventually(lambda: "cannot claim jobs" in invoke("workers", url=engine.url).out)
    assert any("cannot claim jobs" in finding.text for finding in findings_for(engine, "stalls"))
    run_sql(engine, "ALTER TABLE job RENAME COLUMN renamed TO receiving")
    eventually(lambda: not top_warnings(engine))


@pytest.mark.extended
def test_retry_beside_its_hung_attempt_has_its_own_slot(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "processing")
    insert_worker(engine, hung={"t": [{"job_id": str(job_id), "claimed_at": 1.5}]})

    assert invoke_json(engine.url, "workers")[0]["busy"] == 2
    assert "hung" not in invoke("jobs", url=engine.url).out


@pytest.mark.extended
def test_replacement_removes_the_killed_process_from_the_list(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        "import sqlalchemy_brooq\nqueue = sqlalchemy_brooq.Queue()\nqueue.register('t', lambda claim: None)"
    )

    def pids() -> set[int]:
        return {int(worker["name"].split(":")[1]) for worker in invoke_json(engine.url, "workers")}

    with RunningWorker("shop:queue", cwd=tmp_path, DATABASE_URL=render_url(engine.url)):
        (killed,) = eventually(pids)
        os.kill(killed, signal.SIGKILL)
        eventually(lambda: pids() - {killed})

        assert killed not in pids()
