"""Celery's own worker on Redis: beside ours in one application, and as the standard that ours is compared with."""

from __future__ import annotations

import gc
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import celery
import pytest
from celery.result import AsyncResult
from sqlalchemy import Engine, text

from tests.contrib.celery.conftest import SHOP, MakeApp, committed_jobs
from tests.support.commands import free_port
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server"),
    pytest.mark.filterwarnings("ignore:Call to .get_connection."),  # by kombu 5.3
]

OBSERVED = "tests.contrib.celery.observed"


@pytest.fixture
def redis_url(tmp_path: Path) -> Iterator[str]:
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as redis:
        yield f"redis://127.0.0.1:{port}"
        # A result unsubscribes when it is collected, which would fail in whichever later test that happens.
        for result in [each for each in gc.get_objects() if issubclass(type(each), AsyncResult)]:
            result.backend = None
        redis.kill()


@pytest.fixture
def start_celery(redis_url: str, start: Any) -> Iterator[Callable[..., Any]]:
    """Starts Celery's prefork worker with one child process."""
    workers = []

    def start_worker(module: str, *arguments: str) -> Any:
        command = (sys.executable, "-m", "celery", "-A", f"{module}:app", "worker", "-c", "1", "--without-mingle")
        workers.append(start(*arguments, command=command, REDIS_URL=redis_url, WORKER="celery", PYTHONWARNINGS=""))
        return workers[-1]

    yield start_worker
    for worker in workers:
        worker.process.terminate()
        worker.process.wait()


def test_one_queue_stays_on_redis(make_app: MakeApp, redis_url: str, start: Any, start_celery: Any) -> None:
    start(REDIS_URL=redis_url, WORKER="brooq").announcement()
    start_celery(SHOP, "-Q", "old")
    app = make_app(broker_url=redis_url, result_backend=redis_url)

    result = celery.chain(
        app.signature("hop", [[]], queue="old"),
        app.signature("hop", queue="mail"),
        app.signature("move", ["old"]),
        app.signature("move", ["celery"], queue="old"),
    ).delay()

    path = result.get(WAIT_TIMEOUT)
    result.forget()
    assert path == ["old in celery", "mail in brooq", "retry in celery", "retry in brooq"]
    assert app.control.ping(limit=1, timeout=WAIT_TIMEOUT)


def scenarios(app: Any) -> dict[str, Any]:
    """Return a signature for each scenario. Crashes alternate with time limits, which reset the restart delay."""

    def call(name: str, *args: Any, **options: Any) -> Any:
        return app.signature(name, args, **options).on_error(app.signature("errback"))

    return {
        "a task returns": call("total", 1, 2),
        "a task raises": call("fail", "error"),
        "a task raises `Ignore`": call("fail", "ignore"),
        "a task raises `Reject`": call("fail", "reject"),
        "a task with `acks_late` raises `Reject(requeue=True)` once": call("requeue_once"),
        "a retry succeeds": call("flaky", 1),
        "all retries fail": call("flaky", 5),
        "a task is replaced": call("replace"),
        "a chain": call("total", 1, 2) | call("total", 3),
        "a chord": celery.chord([app.signature("total", [1]), app.signature("total", [2])], call("total"), app=app),
        "a call has expired": call("total", expires=-1),
        "a task waits for a result": call("wait_for_result"),
        "a task uses its thread's state and event loop": call("use_thread"),
        "a task sets a signal handler": call("set_signal_handler"),
        "`soft_time_limit` in Python code": call("clean_up", False),
        "`soft_time_limit` in a blocked call": call("clean_up", True),
        "a task crashes": call("crash"),
        "`time_limit` in Python code": call("transfer", False),
        "a task with `reject_on_worker_lost` crashes once": call("crash_once"),
        "`time_limit` in a blocked call": call("transfer", True),
        "a task with `acks_late` always crashes": call("crash_late"),
        "`time_limit` of one call": call("slow", time_limit=0.5),
        "a task calls `sys.exit`": call("fail", "exit"),
    }


def observe(app: Any, engine: Engine, events: Path) -> dict[tuple[str, str], str]:
    """Run each scenario, and return what the application has seen, by scenario and aspect."""

    def is_idle() -> bool:
        jobs = committed_jobs(engine)
        return all(job.state == "done" or job.hook_id or (job.state, job.on_failure) == ("dead", None) for job in jobs)

    def wait_for_worker() -> list[str]:
        """Let the next task commit what was left, and return the events since the last call."""
        eventually(is_idle)
        eventually(app.send_task("commit").ready)
        names = events.read_text().split()
        events.write_text("")
        return names

    start = wait_for_worker()
    seen = {("the worker starts", "signals"): ", ".join(sorted(start, key=lambda name: name == "worker_ready"))}
    for name, signature in scenarios(app).items():
        result = signature.delay()
        if "Ignore" not in name:
            eventually(result.ready)
        # A new process may start at any time after its predecessor has died.
        names = [each for each in wait_for_worker() if not each.endswith("_init")]
        with engine.begin() as connection:
            rows = connection.scalars(text("DELETE FROM ledger RETURNING name")).all()
        value = result.result
        seen[name, "result"] = f"{result.state} {type(value).__name__ if isinstance(value, Exception) else value}"
        seen[name, "rows"] = ", ".join(sorted(rows))
        seen[name, "runs"] = str(names.count("run"))
        if name.startswith("`time_limit`"):  # Celery's parent and its dying child race, and it may report twice
            names = sorted(set(names) - {"task_postrun"})
        seen[name, "hooks and signals"] = ", ".join(names)
    return seen


def documented_differences() -> dict[tuple[str, str], list[str]]:
    page = (ROOT / "docs/reference/celery.md").read_text()
    table = re.findall(
        r"^\| (.*) \|$", page.partition("## Observed differences")[2].partition("\n## ")[0], re.MULTILINE
    )
    rows = [row.split(" | ") for row in table[1:]]
    return {(scenario, aspect): [cell.replace("`", "") for cell in cells] for scenario, aspect, *cells in rows}


@pytest.mark.skipif(celery.VERSION[:2] < (5, 7), reason="the reference describes the newest version of Celery")
@pytest.mark.timeout(600)
def test_an_application_sees_only_the_documented_differences(
    make_app: MakeApp, engine: Engine, tmp_path: Path, redis_url: str, start: Any, start_celery: Any
) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE ledger (name text)"))
    worker = start_celery(OBSERVED)
    with celery.Celery(broker=redis_url, backend=redis_url, set_as_current=False) as app:
        theirs = observe(app, engine, tmp_path / "events")
    worker.process.terminate()
    worker.process.wait()

    command = (sys.executable, "-m", "sqlalchemy_brooq", "run", f"{OBSERVED}:worker_queue")
    options = ("--processes", "1", "--workers", "1", "--lease", "5s")
    start(*options, command=command, REDIS_URL=redis_url, WORKER="brooq", QUEUE_REAPER_PERIOD="200ms")
    ours = observe(make_app(result_backend=redis_url), engine, tmp_path / "events")

    differences = {key: [theirs[key], ours[key]] for key in theirs if theirs[key] != ours[key]}
    for scenario, aspect in list(differences):
        if aspect in ("result", "runs"):  # these imply other hooks
            differences.pop((scenario, "hooks and signals"), None)
    assert differences == documented_differences()
