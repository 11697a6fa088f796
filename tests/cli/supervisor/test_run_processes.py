"""``brooq-worker run --processes N`` with real workers."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from pathlib import Path

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW
from tests.support.cli_app import write_app
from tests.support.commands import RunningWorker, command_after, http_get, render_url
from tests.support.processes import is_alive
from tests.support.queues import count_by_state
from tests.support.supervised_app import (
    SHOP,
    health,
    insert,
    lease_holders,
    metrics,
    results,
    start_workers,
    wait_for_metrics,
)
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


def pids(worker: RunningWorker) -> list[int]:
    return [process["pid"] for process in health(worker)[1]["processes"]]


def test_health_and_metrics_cover_all_processes(tmp_path: Path, engine: Engine) -> None:
    insert(engine, "unhandled", 7)
    with start_workers(tmp_path, engine, "--workers", "3", QUEUE_API_TOKEN="s3cr3t") as worker:  # noqa: S106
        pattern = r"2 processes serve environ, nap, sell in 6 slots; health at http://127\.0\.0\.1:\d+/healthz"
        assert re.fullmatch(pattern, worker.announcement())
        workers = pids(worker)
        insert(engine, "nap", 6)
        eventually(lambda: sorted(lease_holders(engine)) == sorted(workers * 3))
        (tmp_path / "woken").touch()
        insert(engine, "sell", 300)
        eventually(lambda: count_by_state(engine) == {"done": 306, "pending": 7})

        code, report = health(worker)
        assert (code, report["healthy"], report["database"], report["slots"]) == (200, True, True, 6)
        assert {process["worker"].split(":")[1] for process in report["processes"]} == set(map(str, workers))
        wait_for_metrics(
            worker,
            {
                "brooq_claimed_total sell": 300,
                "brooq_settle_total done sell": 300,
                "brooq_attempt_duration_seconds_count sell": 300,
                "shop_sold_total": 300,
                "brooq_workers": 6,
                "brooq_worker_busy sell": 0,
                "brooq_jobs pending unhandled": 7,  # table-wide, so not summed
            },
        )
        assert metrics(worker)["brooq_http_requests_total 200 /healthz"] >= 2
        assert http_get(worker.url("/elsewhere"))[0] == 401
        insert(engine, "environ")
        eventually(lambda: count_by_state(engine) == {"done": 307, "pending": 7})
        assert [found for _, found in results(engine, "environ")] == [False], "subprocesses must not inherit it"
        command_line = Path(f"/proc/{worker.process.pid}/cmdline").read_text()
        assert worker.end(signal.SIGTERM) == 0
        assert len(worker.out.splitlines()) == 1
        assert "s3cr3t" not in command_line + worker.out + worker.err
    assert not any(map(is_alive, workers))


@pytest.mark.parametrize("parent_death_signal", [True, False])
def test_workers_finish_and_exit_when_supervisor_is_killed(
    tmp_path: Path, engine: Engine, parent_death_signal: bool
) -> None:
    write_app(tmp_path, SHOP)
    disable_signal = (
        "import sqlalchemy_brooq.cli.supervisor.child as child; child._set_parent_death_signal = lambda: None"
    )
    command = command_after("" if parent_death_signal else disable_signal)
    with RunningWorker(
        *("run", "shop:queue", "--processes", "2"), cwd=tmp_path, command=command, SHOP_URL=render_url(engine.url)
    ) as worker:
        worker.announcement()
        insert(engine, "nap", 2)
        eventually(lambda: len(lease_holders(engine)) == 2)
        workers = pids(worker)
        worker.process.kill()
        worker.process.wait()
        eventually(lambda: worker.err.count(" is stopping; ") == 2)
        insert(engine, "sell")
        (tmp_path / "woken").touch()

        eventually(lambda: not any(map(is_alive, workers)), message=worker.err)
    assert count_by_state(engine) == {"done": 2, "pending": 1}


def test_duplicate_sigterm_keeps_grace_period(tmp_path: Path, engine: Engine) -> None:
    with start_workers(tmp_path, engine) as worker:
        worker.announcement()
        insert(engine, "nap", 2)
        eventually(lambda: len(lease_holders(engine)) == 2)
        for pid in pids(worker):  # and the supervisor, as systemd does by default
            os.kill(pid, signal.SIGTERM)
        eventually(lambda: worker.err.count(" is stopping; ") == 2)  # or two signals could arrive as one
        worker.process.terminate()
        eventually(lambda: "stopping 2 processes" in worker.err)
        time.sleep(0.5)  # long enough to notice a grace period that was cut short
        assert not (tmp_path / "interrupted").exists()
        (tmp_path / "woken").touch()

        assert worker.process.wait(WAIT_TIMEOUT) == 0
    assert count_by_state(engine) == {"done": 2}


def test_second_signal_ends_grace_period(tmp_path: Path, engine: Engine) -> None:
    with start_workers(tmp_path, engine, "--workers", "1", "--shutdown-grace", "10m", "--log-format", "json") as worker:
        worker.announcement()
        insert(engine, "nap", 2)
        eventually(lambda: json.loads(http_get(worker.url("/healthz"))[1])["busy"] == 2)
        worker.process.send_signal(signal.SIGTERM)
        eventually(lambda: worker.err.count(" is stopping; ") == 2)
        time.sleep(SIGNAL_REPEAT_WINDOW)  # an earlier signal would count as a repeat

        assert worker.end(signal.SIGTERM) == 1
        assert worker.err.count("Error: 1 handler did not stop: ") == 2

    records = [json.loads(line) for line in worker.err.splitlines() if not line.startswith("Error: ")]
    messages = [record["message"] for record in records if record["logger"] == "sqlalchemy_brooq.supervisor"]
    assert messages[:2] == ["stopping 2 processes", "stopping 2 processes immediately"]
    assert all(record["time"].endswith("+00:00") for record in records)
