"""The jobs that an earlier version has left run after an upgrade, during which its producer keeps enqueuing."""

from __future__ import annotations

import itertools
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final
from zipfile import ZipFile

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.db.schema import schema_state
from tests.support.alembic_projects import NEWEST, Project
from tests.support.catalogs import run_sql
from tests.support.commands import COMMAND, RunningWorker, render_url
from tests.support.lease_log import LEASE_LOG_DDL, LeaseLog
from tests.support.processes import ROOT
from tests.support.queues import add_jobs, count_rows
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.slow


RELEASES: Final = {
    "0.1.0": "972de40b6927779d86bb19f5a68362ed5487ee82",
    "0.4.0": "e8eda290007d597ed203209a074671c49bfca526",
    "0.5.0": "ccd19cc2332a3312ad28cb8d9ea113a48e09d039",
    "0.6.0": "d3274eed187c309666a1018e6bdde29ca048fb86",
    "0.6.1": "920d5ec31539a9149fef2d696118cf22baba5b95",
    "0.7.0": "349aad0c6e3777ae0201a71311a0c6f6dc5b585d",
    "0.8.0": "7641c1edfa68a0fb743a83d95e528fb9ea1c020c",
}
TOPICS: Final = ("parent", "child", "ordered", "stepped", "follow")
APPLICATION: Final = """
import contextlib, itertools, os, pathlib, signal, time

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq

engine = create_engine(os.environ["DATABASE_URL"])
queue = brooq.Queue(engine)
VERSION = os.environ["LIBRARY_VERSION"]
IS_BEHIND = "SELECT count(*) > 30 AND bool_or(state = 'processing') FROM job WHERE state <> 'done'"
assert pathlib.Path(brooq.__file__).parents[1].samefile(os.environ["PYTHONPATH"].split(":")[0])


def record(claim, session):
    values = {"id": claim.id, "topic": claim.topic, "version": VERSION}
    session.execute(text("INSERT INTO effect VALUES (:id, :topic, :version)"), values)


def stepped(claim):
    claim.step("first", lambda: 1)
    claim.sleep("nap", "10ms")
    if hasattr(claim, "receive"):  # not in 0.1.0
        with contextlib.suppress(TimeoutError):
            claim.receive("nothing", timeout=0)
            raise AssertionError("a timeout was taken for a message")
    claim.step("second", lambda: 2)
    if claim.attempt == 1:
        raise brooq.RetryLater("10ms")
    claim.chain(brooq.Job("follow"))
    claim.on_success(lambda session: record(claim, session))


def crash(claim, session):
    record(claim, session)
    if claim.requeues == 0:
        if claim.payload != VERSION:
            raise brooq.Snooze("10ms")
        os.kill(os.getpid(), signal.SIGKILL)


queue.register("crash", crash, transactional=True)
queue.register("stepped", stepped)
queue.register("ordered", record, transactional=True, fifo=True)
for topic in ("parent", "child", "follow"):
    queue.register(topic, record, transactional=True)

if __name__ == "__main__":
    for n in itertools.takewhile(lambda _: not pathlib.Path("stop").exists(), itertools.count()):
        time.sleep(0.1)
        with Session(engine) as session, session.begin():
            if session.scalar(text(IS_BEHIND)):  # on a busy machine, the workers would never catch up
                continue
            session.add(brooq.Job("child", depends_on=[brooq.Job("parent", idempotency_key=f"{VERSION}-{n}")]))
            session.add_all([brooq.Job("ordered", concurrency_key=str(n % 3)), brooq.Job("stepped", expires="1h")])
            session.execute(text("INSERT INTO round VALUES (:version)"), {"version": VERSION})
"""
MOVING_TASK: Final = """
import pathlib, time

import sqlalchemy_brooq as brooq

queue = brooq.Queue(config=brooq.Config(workers=8, poll_interval="50ms"))
HAS_LIMIT = hasattr(brooq, "Limit")
assert HAS_LIMIT == (pathlib.Path.cwd().name == "new")
options = {"limit": brooq.Limit("crm", global_concurrency=3)} if HAS_LIMIT else {"global_concurrency": 3}


@queue.task(**options)
def t() -> str:
    time.sleep(0.005)
    return pathlib.Path.cwd().name
"""
FIFO_MEMBERS: Final = """
import pathlib, time

import sqlalchemy_brooq as brooq

queue = brooq.Queue(config=brooq.Config(workers=4, poll_interval="50ms"))
options = {"limit": brooq.Limit("crm", fifo=True)} if hasattr(brooq, "Limit") else {"fifo": True}


def sync(n: int) -> str:
    time.sleep(0.005)
    return pathlib.Path.cwd().name


for topic in "abc":
    queue.task(topic, **options)(sync)
"""


def extract_release(version: str, directory: Path) -> None:
    """Extract the package of *version* into *directory*, or skip the test if its commit is missing."""
    if shutil.which("git") is None:
        pytest.skip(f"cannot find version {version} in the Git history: git is not installed")
    commit = RELEASES[version]
    git = subprocess.run(["git", "cat-file", "-t", commit], cwd=ROOT, capture_output=True, text=True, check=False)
    if git.returncode:
        pytest.skip(
            f"cannot find version {version} in the Git history ({git.stderr.strip()}): use a full clone"
            " (git fetch --unshallow), or correct RELEASES if the history was rewritten"
        )
    archive = directory / "package.zip"
    subprocess.run(["git", "archive", "--output", archive, commit, "sqlalchemy_brooq"], cwd=ROOT, check=True)
    with ZipFile(archive) as files:
        files.extractall(directory)


class Deployment:
    """A project on the *old* release of the library. Its processes use that release, or this one as ``new``."""

    def __init__(self, project: Project, engine: Engine, old: Path, processes: ExitStack) -> None:
        self._project = project
        self._engine = engine
        self._libraries = {"old": old, "new": ROOT}
        self._processes = processes
        self._workers: list[RunningWorker] = []
        project.init()
        project.library = old
        project.brooq_worker("init")
        project.alembic("upgrade head")
        run_sql(
            engine, "CREATE TABLE effect (job_id uuid, topic text, version text); CREATE TABLE round (version text)"
        )
        self._producers: dict[str, RunningWorker] = {}
        self.start_producer("old")

    def start_producer(self, version: str) -> None:
        self._producers[version] = self._start(f"producer-{version}", version, sys.executable, "app.py")

    def start_worker(self, version: str, *options: str) -> RunningWorker:
        name = f"worker-{len(self._workers)}"
        self._workers.append(self._start(name, version, *COMMAND, "run", "app:queue", *options))
        return self._workers[-1]

    def upgrade_schema(self) -> None:
        self._project.library = ROOT
        self._project.brooq_worker("init")
        self._project.alembic("upgrade head")
        with self._engine.connect() as connection:
            assert schema_state(connection).revision == NEWEST

    def wait_for_every_topic(self, version: str) -> None:
        effects = [f"effect WHERE (topic, version) = ('{topic}', '{version}')" for topic in TOPICS]
        before = {rows: count_rows(self._engine, rows) for rows in effects}
        eventually(lambda: all(count_rows(self._engine, rows) > count for rows, count in before.items()))

    def kill_during_a_job(self, worker: RunningWorker, version: str) -> None:
        add_jobs(self._engine, Job("crash", version))
        assert worker.process.wait(WAIT_TIMEOUT) == -signal.SIGKILL

    def stop_producers(self) -> None:
        for version, producer in self._producers.items():
            (self._project.directory / f"producer-{version}/stop").touch()
            assert producer.process.wait() == 0, producer.err

    def check_each_job_ran_once(self, *running: RunningWorker) -> None:
        """Wait until all jobs are done, stop the *running* workers, and compare the jobs with their effects."""
        engine = self._engine
        eventually(lambda: not count_rows(engine, "job WHERE state <> 'done'"))
        assert {worker.end() for worker in running} == {0}
        expected = count_rows(engine, "round") * len(TOPICS) + count_rows(engine, "job WHERE topic = 'crash'")
        assert count_rows(engine, "job") == count_rows(engine, "effect") == expected
        assert count_rows(engine, "job WHERE id IN (SELECT job_id FROM effect)") == expected
        assert [line for worker in self._workers for line in worker.err.splitlines() if " ERROR " in line] == []

    def _start(self, name: str, version: str, *command: str) -> RunningWorker:
        directory = self._project.directory / name
        directory.mkdir()
        (directory / "app.py").write_text(APPLICATION)
        variables = {
            "DATABASE_URL": render_url(self._project.database),
            "PYTHONPATH": str(self._libraries[version]),
            "LIBRARY_VERSION": version,
            "QUEUE_LEASE": "10s",
        }
        return self._processes.enter_context(RunningWorker(cwd=directory, command=command, stdout=None, **variables))


@pytest.fixture
def deployment(
    request: pytest.FixtureRequest, project: Project, empty_engine: Engine, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Deployment]:
    old = tmp_path_factory.mktemp("previous")
    extract_release(request.param, old)
    with ExitStack() as processes:
        yield Deployment(project, empty_engine, old, processes)


@pytest.mark.parametrize("deployment", ["0.4.0"], indirect=True)
def test_no_job_is_lost_in_an_upgrade(deployment: Deployment, empty_engine: Engine) -> None:
    old = deployment.start_worker("old")
    deployment.wait_for_every_topic("old")
    deployment.kill_during_a_job(old, "old")
    deployment.upgrade_schema()

    deployment.start_producer("new")
    new = deployment.start_worker("new")
    eventually(lambda: count_rows(empty_engine, "round WHERE version = 'new'"))
    deployment.wait_for_every_topic("new")
    deployment.stop_producers()
    deployment.check_each_job_ran_once(new)


@pytest.mark.parametrize("deployment", ["0.5.0", "0.6.1", "0.7.0", "0.8.0"], indirect=True)
def test_previous_version_runs_beside_this_one_without_a_migration(
    deployment: Deployment, empty_engine: Engine
) -> None:
    deployment.start_producer("new")
    killed = deployment.start_worker("old", "--processes=0")
    new = deployment.start_worker("new")
    eventually(lambda: count_rows(empty_engine, "round WHERE version = 'new'"))
    deployment.wait_for_every_topic("new")
    deployment.kill_during_a_job(killed, "old")

    old = deployment.start_worker("old")
    deployment.wait_for_every_topic("old")
    deployment.wait_for_every_topic("new")
    deployment.stop_producers()
    deployment.check_each_job_ran_once(old, new)


@pytest.mark.parametrize("deployment", ["0.1.0"], indirect=True)
def test_waiting_jobs_run_after_an_upgrade(deployment: Deployment, empty_engine: Engine) -> None:
    old = deployment.start_worker("old")
    deployment.wait_for_every_topic("old")
    assert old.end() == 0
    eventually(lambda: count_rows(empty_engine, "job WHERE waits_for IS NOT NULL") >= 3)
    deployment.stop_producers()
    deployment.upgrade_schema()

    deployment.check_each_job_ran_once(deployment.start_worker("new"))


def compete(engine: Engine, directory: Path, version: str, application: str, jobs: Callable[[], list[Job]]) -> None:
    """Run *application* with the old *version* and with this one, adding *jobs* until each has run 200."""
    extract_release(version, directory)
    run_sql(engine, LEASE_LOG_DDL)
    with ExitStack() as processes:
        for name, library in [("old", directory), ("new", ROOT)]:
            (cwd := directory / name).mkdir()
            (cwd / "app.py").write_text(application)
            variables = {"DATABASE_URL": render_url(engine.url), "PYTHONPATH": str(library)}
            worker = RunningWorker(
                "app:queue", "--listen=off", cwd=cwd, stdout=None, command=(*COMMAND, "run"), **variables
            )
            processes.enter_context(worker).announcement()

        def have_competed() -> bool:
            if count_rows(engine, "job WHERE state = 'pending'") < 100:
                add_jobs(engine, *jobs())
            return all(count_rows(engine, f"job WHERE result = '\"{name}\"'") > 200 for name in ("old", "new"))

        eventually(have_competed)


@pytest.mark.parametrize(("version", "ordered_together"), [("0.5.0", ["a", "b", "c"]), ("0.6.0", ["abc"])])
def test_fifo_order_holds_while_two_versions_compete_for_members(
    engine: Engine, tmp_path: Path, version: str, ordered_together: list[str]
) -> None:
    """Version 0.5.0 has no Limit, so it keeps only the order within each task."""
    numbers = itertools.count()

    def jobs() -> list[Job]:
        return [Job(topic, {"n": next(numbers)}, concurrency_key=key) for topic in "cabbac" * 3 for key in "0123456789"]

    compete(engine, tmp_path, version, FIFO_MEMBERS, jobs)

    for topics in ordered_together:
        log = LeaseLog(engine, *topics)
        assert (log.reordered(), log.peak(per_key=True)) == (0, 1)


def test_concurrency_holds_while_a_task_moves_into_a_limit(engine: Engine, tmp_path: Path) -> None:
    compete(engine, tmp_path, "0.5.0", MOVING_TASK, lambda: [Job("t") for _ in range(200)])

    assert LeaseLog(engine).peak() == 3
