"""``brooq-worker run --processes N`` with real workers."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import time
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import URL, Engine, text

from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW
from tests.support.commands import RunningWorker, brooq_worker, command_after, http_get, invoke, render_url
from tests.support.processes import is_alive
from tests.support.queues import all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually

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


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """A directory that contains the application."""
    (tmp_path / "shop.py").write_text(SHOP)
    return tmp_path


def start_workers(shop: Path, engine: Engine, *options: str, **environ: Any) -> RunningWorker:
    return RunningWorker(
        "shop:queue", "--processes", "2", *options, cwd=shop, SHOP_URL=render_url(engine.url), **environ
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


def pids(worker: RunningWorker) -> list[int]:
    return [process["pid"] for process in health(worker)[1]["processes"]]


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


@pytest.mark.slow
def test_health_and_metrics_cover_all_processes(shop: Path, engine: Engine) -> None:
    insert(engine, "unhandled", 7)
    with start_workers(shop, engine, "--workers", "3", QUEUE_API_TOKEN="s3cr3t") as worker:  # noqa: S106
        pattern = r"2 processes serve environ, nap, sell in 6 slots; health at http://127\.0\.0\.1:\d+/healthz"
        assert re.fullmatch(pattern, worker.announcement())
        workers = pids(worker)
        insert(engine, "nap", 6)
        eventually(lambda: sorted(lease_holders(engine)) == sorted(workers * 3))
        (shop / "woken").touch()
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


def test_killed_process_is_replaced_and_its_job_rerun(shop: Path, engine: Engine) -> None:
    with start_workers(shop, engine, "--workers", "1") as worker:
        worker.announcement()
        insert(engine, "sell", 100)
        eventually(all_settled(engine))
        insert(engine, "nap", 2)
        (killed, survivor) = sorted(
            eventually(lambda: found if len(found := lease_holders(engine)) == 2 else None) or ()
        )
        sold = {"brooq_settle_total done sell": 100, "shop_sold_total": 100}
        wait_for_metrics(worker, {**sold, "brooq_workers": 2, "brooq_worker_busy nap": 2})
        os.kill(killed, signal.SIGKILL)
        eventually(lambda: health(worker)[0] == 503)

        wait_for_metrics(worker, {**sold, "brooq_workers": 1, "brooq_worker_busy nap": 1})
        eventually(lambda: health(worker)[0] == 200)
        _, report = health(worker)
        assert sorted(process["restarts"] for process in report["processes"]) == [0, 1]
        eventually(lambda: len(set(lease_holders(engine)) - {killed}) == 2, message="the job did not run again")
        (shop / "woken").touch()
        eventually(all_settled(engine))
        assert sorted(attempt for _, attempt in results(engine, "nap")) == [1, 2]
        assert survivor in {pid for pid, _ in results(engine, "nap")}
        found = metrics(worker)
        assert (found["brooq_claimed_total nap"], found["brooq_requeued_total lease_expired nap"]) == (3, 1)
        assert worker.end() == 0


@pytest.mark.slow
@pytest.mark.parametrize("parent_death_signal", [True, False])
def test_workers_finish_and_exit_when_supervisor_is_killed(
    shop: Path, engine: Engine, parent_death_signal: bool
) -> None:
    disable_signal = (
        "import sqlalchemy_brooq.cli.supervisor.child as child; child._set_parent_death_signal = lambda: None"
    )
    command = command_after("" if parent_death_signal else disable_signal)
    with RunningWorker(
        *("run", "shop:queue", "--processes", "2"), cwd=shop, command=command, SHOP_URL=render_url(engine.url)
    ) as worker:
        worker.announcement()
        insert(engine, "nap", 2)
        eventually(lambda: len(lease_holders(engine)) == 2)
        workers = pids(worker)
        worker.process.kill()
        worker.process.wait()
        eventually(lambda: worker.err.count(" is stopping; ") == 2)
        insert(engine, "sell")
        (shop / "woken").touch()

        eventually(lambda: not any(map(is_alive, workers)), message=worker.err)
    assert count_by_state(engine) == {"done": 2, "pending": 1}


@pytest.mark.slow
def test_duplicate_sigterm_keeps_grace_period(shop: Path, engine: Engine) -> None:
    with start_workers(shop, engine) as worker:
        worker.announcement()
        insert(engine, "nap", 2)
        eventually(lambda: len(lease_holders(engine)) == 2)
        for pid in pids(worker):  # and the supervisor, as systemd does by default
            os.kill(pid, signal.SIGTERM)
        eventually(lambda: worker.err.count(" is stopping; ") == 2)  # or two signals could arrive as one
        worker.process.terminate()
        eventually(lambda: "stopping 2 processes" in worker.err)
        time.sleep(0.5)  # long enough to notice a grace period that was cut short
        assert not (shop / "interrupted").exists()
        (shop / "woken").touch()

        assert worker.process.wait(WAIT_TIMEOUT) == 0
    assert count_by_state(engine) == {"done": 2}


@pytest.mark.slow
def test_second_signal_ends_grace_period(shop: Path, engine: Engine) -> None:
    with start_workers(shop, engine, "--workers", "1", "--shutdown-grace", "10m", "--log-format", "json") as worker:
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


@pytest.mark.slow
def test_rolling_restart_rejects_broken_code_and_deploys_fix(shop: Path, engine: Engine) -> None:
    with start_workers(shop, engine) as worker:
        worker.announcement()
        old = pids(worker)
        (shop / "shop.py").write_text("import missing_module")
        worker.process.send_signal(signal.SIGHUP)
        eventually(lambda: "rolling restart aborted" in worker.err)
        assert "Error: cannot load shop:queue: ModuleNotFoundError: " in worker.err
        assert (pids(worker), health(worker)[0]) == (old, 200)

        (shop / "shop.py").write_text(SHOP.replace("VERSION = 1", "VERSION = 'new'"))
        worker.process.send_signal(signal.SIGHUP)
        unhealthy = []

        def replaced() -> bool:
            code, report = health(worker)
            if code != 200:
                unhealthy.append(report)
            return not any(map(is_alive, old))

        eventually(replaced)
        eventually(lambda: "rolling restart complete" in worker.err)
        insert(engine, "sell", 20)
        eventually(all_settled(engine))
        assert unhealthy == []
        assert {version for _, version in results(engine, "sell")} == {"new"}
        assert metrics(worker)["brooq_workers"] == 4
        assert worker.end() == 0


# -- errors


@pytest.mark.slow
def test_usage_error_is_reported_once(shop: Path) -> None:
    result = brooq_worker("run", "shap:queue", "--processes", "3", cwd=shop)

    assert result.code == 2
    assert result.error.startswith("no module named 'shap' in ")


@pytest.mark.parametrize("number", ["0", "-1", "two", ""])
def test_invalid_process_count(number: str) -> None:
    result = invoke("run", "shop:queue", f"--processes={number}")

    assert result.code == 2
    assert "--processes" in result.err.splitlines()[-1]


@pytest.mark.slow
def test_busy_port_exits_before_claiming(shop: Path, engine: Engine) -> None:
    insert(engine, "sell")
    with socket.create_server(("127.0.0.1", 0)) as busy:
        address = f"127.0.0.1:{busy.getsockname()[1]}"
        arguments = ("run", "shop:queue", "--processes", "2", "--listen", address)
        result = brooq_worker(*arguments, cwd=shop, SHOP_URL=render_url(engine.url))

    assert result.code == 2
    assert result.error.startswith(f"can't listen on {address}: ")
    assert count_by_state(engine) == {"pending": 1}


@pytest.mark.slow
def test_missing_table_is_reported_once(shop: Path, empty_database_url: URL) -> None:
    result = brooq_worker("run", "shop:queue", "--processes", "2", cwd=shop, SHOP_URL=render_url(empty_database_url))

    assert result.code == 1
    assert result.error.startswith("the table job is missing; ")


@pytest.mark.slow
def test_schema_mismatch_stops_supervisor_with_last_worker(shop: Path, engine: Engine) -> None:
    with start_workers(shop, engine) as worker:
        worker.announcement()
        with engine.begin() as connection:
            connection.execute(text("COMMENT ON TABLE job IS 'sqlalchemy-brooq: brooq9999'"))
        killed, other = pids(worker)
        os.kill(killed, signal.SIGKILL)
        eventually(lambda: "is at revision brooq9999" in worker.err)
        assert is_alive(other)
        os.kill(other, signal.SIGKILL)

        assert worker.process.wait(WAIT_TIMEOUT) == 1


def test_processes_requires_command_line() -> None:
    result = invoke("run", "shop:queue", "--processes", "2")

    assert result.code == 2
    assert "--processes works only on the command line" in result.err
