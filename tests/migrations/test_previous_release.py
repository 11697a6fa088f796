"""A worker and a producer of version 0.1.0 keep running through an upgrade, and beside a worker of this version."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final
from zipfile import ZipFile

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.db.schema import schema_state
from tests.support.alembic_projects import NEWEST, Project
from tests.support.catalogs import run_sql
from tests.support.commands import COMMAND, RunningWorker, render_url
from tests.support.processes import ROOT
from tests.support.queues import count_rows
from tests.support.waiting import eventually

PREVIOUS_RELEASE: Final = "972de40"
TOPICS: Final = ("parent", "child", "ordered", "stepped", "follow")
APPLICATION: Final = """
import itertools, os, pathlib, time

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq

engine = create_engine(os.environ["DATABASE_URL"])
queue = brooq.Queue(engine)
VERSION = "new" if hasattr(brooq, "send") else "old"


def record(claim, session):
    values = {"id": claim.id, "topic": claim.topic, "version": VERSION}
    session.execute(text("INSERT INTO effect VALUES (:id, :topic, :version)"), values)


def stepped(claim):
    claim.step("first", lambda: 1)
    claim.sleep("nap", "10ms")
    if claim.attempt == 1:
        raise brooq.RetryLater("10ms")
    claim.chain(brooq.Job("follow"))
    claim.on_success(lambda session: record(claim, session))


queue.register("stepped", stepped)
queue.register("ordered", record, transactional=True, fifo=True)
for topic in ("parent", "child", "follow"):
    queue.register(topic, record, transactional=True)

if __name__ == "__main__":
    for n in itertools.takewhile(lambda _: not pathlib.Path("stop").exists(), itertools.count()):
        with Session(engine) as session, session.begin():
            session.add(brooq.Job("child", depends_on=[brooq.Job("parent", idempotency_key=str(n))]))
            session.add_all([brooq.Job("ordered", concurrency_key=str(n % 3)), brooq.Job("stepped", expires="1h")])
            session.execute(text("INSERT INTO round VALUES (:version)"), {"version": VERSION})
        time.sleep(0.1)
"""


@pytest.fixture
def previous_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the package as of `PREVIOUS_RELEASE`."""
    directory = tmp_path_factory.mktemp("previous")
    archive = directory / "package.zip"
    command = ["git", "archive", "--output", str(archive), PREVIOUS_RELEASE, "sqlalchemy_brooq"]
    try:
        subprocess.run(command, cwd=ROOT, capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs a clone with the full history")
    with ZipFile(archive) as files:
        files.extractall(directory)
    return directory


@pytest.mark.slow
def test_no_job_is_lost_in_a_rolling_upgrade(project: Project, empty_engine: Engine, previous_release: Path) -> None:
    engine = empty_engine
    project.init()
    project.library = previous_release
    project.brooq_worker("init")
    project.alembic("upgrade head")
    run_sql(engine, "CREATE TABLE effect (job_id uuid, topic text, version text); CREATE TABLE round (version text)")
    processes = ExitStack()

    def start(name: str, library: Path, *command: str) -> RunningWorker:
        directory = project.directory / name
        directory.mkdir()
        (directory / "app.py").write_text(APPLICATION)
        variables = {"DATABASE_URL": render_url(project.database), "PYTHONPATH": str(library)}
        return processes.enter_context(RunningWorker(cwd=directory, command=command, stdout=None, **variables))

    def wait_for_every_topic(version: str) -> None:
        effects = [f"effect WHERE (topic, version) = ('{topic}', '{version}')" for topic in TOPICS]
        before = {rows: count_rows(engine, rows) for rows in effects}
        eventually(lambda: all(count_rows(engine, rows) > count for rows, count in before.items()))

    with processes:
        producer = start("producer", previous_release, sys.executable, "app.py")
        workers = [start("old", previous_release, *COMMAND, "run", "app:queue")]
        wait_for_every_topic("old")

        project.library = ROOT
        assert "added a revision" in project.brooq_worker("init")
        project.alembic("upgrade head")
        with engine.connect() as connection:
            assert schema_state(connection).revision == NEWEST
        wait_for_every_topic("old")

        workers.append(start("new", ROOT, *COMMAND, "run", "app:queue"))
        wait_for_every_topic("new")
        wait_for_every_topic("old")
        assert workers[0].end() == 0
        workers.append(start("restarted", previous_release, *COMMAND, "run", "app:queue"))
        workers[-1].announcement()
        wait_for_every_topic("old")

        (project.directory / "producer/stop").touch()
        assert producer.process.wait() == 0, producer.err
        eventually(lambda: not count_rows(engine, "job WHERE state <> 'done'"))
        assert [worker.end() for worker in workers[1:]] == [0, 0]

    expected = count_rows(engine, "round WHERE version = 'old'") * len(TOPICS)
    assert count_rows(engine, "job") == count_rows(engine, "effect") == expected
    assert count_rows(engine, "job WHERE id IN (SELECT job_id FROM effect)") == expected
    assert [line for worker in workers for line in worker.err.splitlines() if " ERROR " in line] == []
