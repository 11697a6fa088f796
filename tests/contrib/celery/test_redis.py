"""Celery's own worker on Redis: beside ours in one application, and as the standard that ours is compared with."""

from __future__ import annotations

import gc
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import celery
import pytest
from celery.result import AsyncResult
from sqlalchemy import Engine, NullPool, create_engine, text

from sqlalchemy_brooq import Config
from sqlalchemy_brooq.migrations import migrate
from tests.contrib.celery.conftest import SHOP, MakeApp, committed_jobs
from tests.support.commands import free_port
from tests.support.local_postgres import LocalPostgres
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server"),
    pytest.mark.filterwarnings("ignore:Call to .get_connection."),  # by kombu 5.3
]

OBSERVED = "tests.contrib.celery.observed"
BROOQ_WORKER = (sys.executable, "-m", "sqlalchemy_brooq", "run", f"{OBSERVED}:worker_queue", "--workers", "1")
Observations = dict[tuple[str, str], str]
"""What the application has seen, by scenario and aspect."""
needs_newest_celery = pytest.mark.skipif(celery.VERSION[:2] < (5, 7), reason="the reference describes Celery 5.7")


@pytest.fixture
def engine(postgres_server: LocalPostgres) -> Engine:
    """An engine for a server that the test may restart."""
    migrate(postgres_server.url())
    engine = create_engine(postgres_server.url(), poolclass=NullPool)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE ledger (name text)"))
    return engine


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
    """Return a signature for each scenario."""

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


def describe(result: Any) -> str:
    value = result.result
    return f"{result.state} {type(value).__name__ if isinstance(value, Exception) else value}"


def observe(app: Any, engine: Engine, events: Path) -> Observations:
    """Run each scenario."""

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
        seen[name, "result"] = describe(result)
        seen[name, "rows"] = ", ".join(sorted(rows))
        seen[name, "runs"] = str(names.count("run"))
        if name.startswith("`time_limit`"):  # Celery's parent and its dying child race, and it may report twice
            names = sorted(set(names) - {"task_postrun"})
        seen[name, "hooks and signals"] = ", ".join(names)
    return seen


class Incidents:
    """Scenarios in which something happens to the worker or the database. Each returns the results of its tasks."""

    def __init__(self, app: Any, server: LocalPostgres, directory: Path, start_worker: Callable[[], Any]) -> None:
        self.app, self.server, self.start_worker = app, server, start_worker
        self.events, self.release = directory / "events", directory / "release"
        self.worker = start_worker()

    def observe(self) -> Observations:
        """Run each scenario, and stop the worker."""
        seen = {}
        for name, scenario in INCIDENTS.items():
            eventually(self.app.send_task("commit").ready)
            self.events.write_text("")
            results = scenario(self)
            for result in results:
                eventually(result.ready)
            seen[name, "result"] = ", ".join(map(describe, results))
            seen[name, "runs"] = str(self.runs())
        self.worker.process.terminate()
        self.worker.process.wait(WAIT_TIMEOUT)
        return seen

    def runs(self) -> int:
        return self.events.read_text().split().count("run")

    def restart_database(self, *, in_chord: bool) -> list[Any]:
        first, second = self.app.signature("await_release"), self.app.signature("echo")
        result = (celery.chord([first], second, app=self.app) if in_chord else first | second).delay()
        eventually(self.runs)
        self.server.stop()
        self.release.touch()
        eventually(lambda: not self.release.exists())
        time.sleep(3)  # longer than Celery repeats a failed publish
        self.server.start()
        return [result]

    def deploy(self) -> list[Any]:
        result = self.app.send_task("await_release")
        eventually(self.runs)
        self.worker.process.terminate()
        with pytest.raises(subprocess.TimeoutExpired):
            self.worker.process.wait(Config().shutdown_grace.total_seconds() + 5)
        self.release.touch()
        assert self.worker.process.wait(WAIT_TIMEOUT) == 0
        self.worker = self.start_worker()
        return [result]

    def hold_gil(self) -> list[Any]:
        return [self.app.send_task("hold_gil")]

    def crash_repeatedly(self) -> list[Any]:
        return [*(self.app.send_task("crash") for _ in range(6)), self.app.send_task("echo", ["healthy"])]


INCIDENTS: dict[str, Callable[[Incidents], list[Any]]] = {
    "the database restarts in a chain": partial(Incidents.restart_database, in_chord=False),
    "the database restarts in a chord": partial(Incidents.restart_database, in_chord=True),
    "a deploy during a long task": Incidents.deploy,
    "`time_limit` in a call that holds the GIL": Incidents.hold_gil,
    "six tasks crash before a healthy one": Incidents.crash_repeatedly,
}


def compare(theirs: Observations, ours: Observations) -> dict[tuple[str, str], list[str]]:
    return {key: [theirs[key], ours[key]] for key in theirs if theirs[key] != ours[key]}


def documented_differences(*, of_incidents: bool) -> dict[tuple[str, str], list[str]]:
    page = (ROOT / "docs/reference/celery.md").read_text()
    table = re.findall(
        r"^\| (.*) \|$", page.partition("## Observed differences")[2].partition("\n## ")[0], re.MULTILINE
    )
    rows = [row.split(" | ") for row in table[1:]]
    rows = [row for row in rows if (row[0] in INCIDENTS) == of_incidents]
    return {(scenario, aspect): [cell.replace("`", "") for cell in cells] for scenario, aspect, *cells in rows}


@needs_newest_celery
@pytest.mark.timeout(600)
def test_an_application_sees_only_the_documented_differences(
    make_app: MakeApp, engine: Engine, tmp_path: Path, redis_url: str, start: Any, start_celery: Any
) -> None:
    worker = start_celery(OBSERVED)
    with celery.Celery(broker=redis_url, backend=redis_url, set_as_current=False) as app:
        theirs = observe(app, engine, tmp_path / "events")
    worker.process.terminate()
    worker.process.wait()

    start("--lease", "5s", command=BROOQ_WORKER, REDIS_URL=redis_url, WORKER="brooq", QUEUE_REAPER_PERIOD="200ms")
    ours = observe(make_app(result_backend=redis_url), engine, tmp_path / "events")

    differences = compare(theirs, ours)
    for scenario, aspect in list(differences):
        if aspect in ("result", "runs"):  # these imply other hooks
            differences.pop((scenario, "hooks and signals"), None)
    assert differences == documented_differences(of_incidents=False)


@needs_newest_celery
@pytest.mark.timeout(600)
def test_incidents_cause_only_the_documented_differences(
    make_app: MakeApp, postgres_server: LocalPostgres, tmp_path: Path, redis_url: str, start: Any, start_celery: Any
) -> None:
    with celery.Celery(broker=redis_url, backend=redis_url, set_as_current=False) as app:
        theirs = Incidents(app, postgres_server, tmp_path, partial(start_celery, OBSERVED)).observe()

    start_ours = partial(start, command=BROOQ_WORKER, REDIS_URL=redis_url, WORKER="brooq")
    ours = Incidents(make_app(result_backend=redis_url), postgres_server, tmp_path, start_ours).observe()

    assert compare(theirs, ours) == documented_differences(of_incidents=True)
