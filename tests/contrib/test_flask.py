"""The Flask integration."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from flask import Flask, abort, current_app, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, NullPool, event

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.flask import init_app
from sqlalchemy_brooq.testing import drain, rolled_back
from tests.support.commands import environment, invoke, render_url
from tests.support.processes import ROOT
from tests.support.queues import add_jobs, count_by_state, count_rows
from tests.support.scripts import EXAMPLES
from tests.support.waiting import WAIT_TIMEOUT

db = SQLAlchemy(engine_options={"poolclass": NullPool})


def create_app(queue: brooq.Queue, url: Any, name: str = "shop") -> Flask:
    app = Flask(name)
    app.config["SQLALCHEMY_DATABASE_URI"] = url
    db.init_app(app)
    init_app(queue, app, db)
    return app


@pytest.mark.parametrize("status", [200, 400, 500])
def test_only_a_successful_view_is_warned_of_a_missing_commit(
    engine: Engine, caplog: pytest.LogCaptureFixture, status: int
) -> None:
    app = create_app(brooq.Queue(), engine.url)

    @app.get("/")
    def view() -> str:
        db.session.add(brooq.Job(f"view.{status}"))
        if status == 400:
            abort(400)
        if status == 500:
            raise OSError
        return ""

    assert app.test_client().get("/").status_code == status
    assert ("without a commit" in caplog.text) == (status == 200)


def test_each_test_can_have_its_own_app(engine: Engine) -> None:
    queue = brooq.Queue()
    seen: list[str] = []

    @queue.middleware
    def uses_context(claim: brooq.Claim) -> Iterator[None]:
        g.name = g.get("name", "") + current_app.name
        yield

    @queue.task
    def work() -> None:
        seen.append(g.name)

    @queue.task
    async def awork() -> None:
        work()

    for name in ("first", "second"):
        with create_app(queue, engine.url, name).app_context(), rolled_back(queue) as session:
            db.session.add_all([work.job(), awork.job()])
            db.session.commit()
            drain(session, queue)

    assert seen == ["first", "first", "second", "second"]
    assert count_rows(engine, "job") == 0


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_engine_listeners_can_use_the_app(engine: Engine, driver: str) -> None:
    queue = brooq.Queue()
    task = queue.task("mail")(lambda: brooq.current_claim().step("send", lambda: "sent"))
    with create_app(queue, engine.url.set(drivername=f"postgresql+{driver}")).app_context():
        for name in ("do_connect", "connect", "checkout", "begin", "before_cursor_execute"):
            event.listen(db.engine, name, lambda *_: current_app.config.get("UNSET"))
    (job_id,) = add_jobs(engine, task.job())

    with queue:
        assert brooq.Queue(engine).result(job_id) == "sent"


@pytest.mark.usefixtures("clean_environment")
def test_commands_use_the_queue_and_database_of_the_app(empty_engine: Engine) -> None:
    runner = create_app(brooq.Queue(config=brooq.Config(workers=37)), empty_engine.url).test_cli_runner()

    assert runner.invoke(args="brooq migrate").exit_code == 0
    (job_id,) = add_jobs(empty_engine, brooq.Job("mail"))
    assert str(job_id) in runner.invoke(args="brooq jobs --json").output
    assert "37" in runner.invoke(args="brooq config").output
    assert "mail has no handler" in runner.invoke(args="brooq check").output
    assert "flask brooq run" in runner.invoke(args="brooq run --help").output
    assert runner.invoke(args="brooq show nonsense").exit_code == 2


@pytest.mark.slow
@pytest.mark.usefixtures("clean_environment")
@pytest.mark.parametrize("command", ["check", "run --burst --topic other --listen off"])
def test_commands_leave_the_queue_usable(engine: Engine, command: str) -> None:
    queue = brooq.Queue()
    queue.task("other")(lambda: None)
    task = queue.task("mail")(lambda: "sent")
    with patch.multiple("sqlalchemy_brooq.cli.run", gc=Mock(), log_to_stderr=Mock()), patch.dict("os.environ"):
        assert "Error" not in create_app(queue, engine.url).test_cli_runner().invoke(args=f"brooq {command}").output

    with queue:
        queue.enqueue(job := task.job())
        assert queue.result(job.id) == "sent"


@pytest.mark.usefixtures("clean_environment")
def test_init_with_a_revision_that_needs_the_app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = tmp_path / "migrations/versions"
    versions.mkdir(parents=True)
    shutil.copy(ROOT / "alembic/script.py.mako", versions.parent)
    (versions.parent / "env.py").touch()
    (versions.parent / "alembic.ini").write_text("[alembic]\n")
    (versions / "a1.py").write_text("import flask\nrevision, down_revision, app = 'a1', None, flask.current_app.name")

    assert "run `flask brooq init`" in invoke("init", cwd=tmp_path).error

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    result = create_app(brooq.Queue(), "sqlite://").test_cli_runner().invoke(args="brooq init")
    assert "added a revision" in result.output


def test_app_starts_on_sqlite() -> None:
    result = create_app(brooq.Queue(), "sqlite://").test_cli_runner().invoke(args="brooq stats")

    assert result.exit_code == 1
    assert "requires PostgreSQL" in result.output


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--processes", "1"]], ids=["alone", "supervised"])
def test_flask_brooq_run(engine: Engine, options: list[str]) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE orders AS SELECT 1 AS id, 'Ada' AS customer, '' AS confirmation")
    add_jobs(engine, brooq.Job("order.confirm", {"order_id": 1}))
    subprocess.run(
        [sys.executable, "-m", "flask", "--app", "flask_app", "brooq", "run", "--burst", *options],
        cwd=EXAMPLES,
        env=environment({"DATABASE_URL": render_url(engine.url)}),
        timeout=WAIT_TIMEOUT,
        check=True,
    )

    assert count_by_state(engine) == {"done": 2}
