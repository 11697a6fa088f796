"""``brooq-worker dev``, ``run --reload`` and ``enqueue``."""

from __future__ import annotations

import re
import signal
import socket
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path
from uuid import UUID

import pytest
from sqlalchemy import Engine, NullPool, create_engine, inspect
from sqlalchemy.exc import OperationalError

from sqlalchemy_brooq.cli.supervisor.reloader import SourceWatcher
from tests.support.cli_app import insert_job, wait_for_result, write_app
from tests.support.commands import COMMAND, RunningWorker, Terminal, brooq_worker, http_get, invoke, render_url
from tests.support.processes import IS_ROOT, checkout_environment, python_for_nobody
from tests.support.queues import count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

APP = """
import sqlalchemy_brooq as brooq

queue = brooq.Queue()

@queue.task
def version():
    return 1
"""
FLASK_SETUP = """
import flask, flask_sqlalchemy, os
from sqlalchemy_brooq.contrib.flask import init_app

brooq.set_schema("queue")
app = flask.Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ.get("DATABASE_URL", "sqlite://")
init_app(queue, app, flask_sqlalchemy.SQLAlchemy(app))
"""
DEV = (*COMMAND, "dev")


def printed_engine(dev: RunningWorker) -> Engine:
    eventually(lambda: "process serves" in dev.out or dev.process.poll() is not None)
    assert dev.process.poll() is None, dev.err
    return create_engine(re.findall(r"DATABASE_URL=(\S+)", dev.out)[0], poolclass=NullPool)


def test_enqueue(engine: Engine) -> None:
    def enqueue(*arguments: str, stdin: str = "") -> UUID:
        return UUID(invoke("enqueue", "mail", *arguments, url=engine.url, stdin=stdin).out.strip())

    assert job_row(engine, enqueue())["payload"] == {}
    assert job_row(engine, enqueue("-", stdin="[1]"))["payload"] == [1]
    row = job_row(engine, enqueue('{"to": "ada"}', "--delay=1m", "--priority=-1", "--idempotency-key=k"))
    assert (row["payload"], row["priority"]) == ({"to": "ada"}, -1)
    assert (row["available_at"] - row["created_at"]).seconds == 60
    assert enqueue("--idempotency-key=k") == row["id"]

    for arguments in (["Mail!"], ["mail", "{s3cret"], ["mail", "NaN"], ["mail", ""], ["mail", "--priority=9"]):
        result = invoke("enqueue", *arguments, url=engine.url)
        assert (result.code, "s3cret" in result.error) == (2, False)
    assert count_by_state(engine) == {"pending": 3}


def test_only_the_application_is_watched(tmp_path: Path) -> None:
    root = tmp_path / ".hidden"
    paths = [root / name for name in (".brooq/a.py", "env/site-packages/a.py", "log.txt", ".env", "shop/jobs.py")]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
    watcher = SourceWatcher(str(root))
    for path in paths:
        path.touch()

    changed: list[str] = []
    while str(paths[-1]) not in changed:
        changed += eventually(watcher.poll)
    assert set(changed) == set(map(str, paths[-2:]))


@pytest.mark.slow
def test_reload_survives_syntax_errors(tmp_path: Path, engine: Engine) -> None:
    write_app(tmp_path, "def (")
    with RunningWorker("shop:queue", "--reload", cwd=tmp_path, DATABASE_URL=render_url(engine.url)) as worker:
        eventually(lambda: "waiting for the code to change" in worker.err)
        write_app(tmp_path, APP)
        assert wait_for_result(engine, insert_job(engine, "version")) == 1

        write_app(tmp_path, "def (")
        eventually(lambda: worker.err.count("SyntaxError") == 2)
        job_id = insert_job(engine, "version")
        write_app(tmp_path, APP.replace("return 1", "return 2"))
        assert wait_for_result(engine, job_id) == 2
        assert worker.end(signal.SIGINT) == 0


TERMINAL_TASKS = """
import subprocess

@queue.task
def convert():
    return subprocess.run(["stty", "sane"]).returncode

@queue.task
def debug():
    answer = 6
    breakpoint()
    return answer
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", ["dev", "run --processes=1"])
def test_tasks_can_use_the_terminal(tmp_path: Path, engine: Engine, command: str) -> None:
    write_app(tmp_path, APP + TERMINAL_TASKS)
    with Terminal(*command.split(), "shop:queue", cwd=tmp_path, DATABASE_URL=render_url(engine.url)) as terminal:
        terminal.wait_for("process serves")
        if command == "dev":
            engine = create_engine((tmp_path / ".brooq/url").read_text().strip(), poolclass=NullPool)
        assert wait_for_result(engine, insert_job(engine, "convert")) == 0

        job_id = insert_job(engine, "debug")
        terminal.wait_for("(Pdb)")
        terminal.send("p f'<{answer * 7}>'\n")
        terminal.wait_for("<42>")
        terminal.send("continue\n")
        assert wait_for_result(engine, job_id) == 6

        terminal.send("\N{END OF TEXT}")  # Ctrl-C
        assert terminal.wait() == 0


@pytest.mark.slow
def test_dev_is_private_and_survives_a_kill(tmp_path: Path) -> None:
    write_app(tmp_path, APP)
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    with ExitStack() as stack:
        with suppress(OSError):
            stack.enter_context(socket.create_server(("127.0.0.1", 8091)))
        dev = stack.enter_context(RunningWorker("shop:queue", cwd=tmp_path, command=DEV, DATABASE_URL="sqlite://"))
        engine = printed_engine(dev)
        assert wait_for_result(engine, insert_job(engine, "version")) == 1
        assert {name.partition("_")[0] for name in inspect(engine).get_table_names()} == {"job", "brooq"}

        with pytest.raises(OperationalError, match="password"):
            create_engine(engine.url.set(password="guess")).connect()  # noqa: S106
        with pytest.raises(OperationalError):
            create_engine(engine.url.set(host="127.0.0.2")).connect()
        assert (tmp_path / ".brooq").stat().st_mode & 0o077 == 0
        assert b".brooq" not in subprocess.check_output(["git", "status", "--short"], cwd=tmp_path)
        page = re.findall(r"http://127\.0\.0\.1:\d+/", dev.out)[0] + "jobs"
        token = re.findall(r"token (\w+)", dev.out)[0]
        waiting = insert_job(engine, "added")
        assert str(waiting) not in http_get(page)[1]
        request = urllib.request.Request(page, headers={"Authorization": f"Bearer {token}"})  # noqa: S310
        assert str(waiting) in stack.enter_context(urllib.request.urlopen(request)).read().decode()  # noqa: S310
        assert "already running" in invoke("dev", cwd=tmp_path).error

    with RunningWorker("shop:queue", cwd=tmp_path, command=DEV) as dev:
        assert printed_engine(dev).url == engine.url
        write_app(tmp_path, APP.replace("version", "added"))
        assert wait_for_result(engine, waiting) == 1
        assert dev.end(signal.SIGINT, timeout=WAIT_TIMEOUT) == 0

    with socket.create_server(("127.0.0.1", engine.url.port)):
        assert f"port {engine.url.port} is in use" in invoke("dev", cwd=tmp_path).error


@pytest.mark.slow
def test_dev_rejects_another_database(tmp_path: Path, engine: Engine) -> None:
    write_app(tmp_path, f"{APP}\nimport sqlalchemy\nqueue.bind(sqlalchemy.create_engine({render_url(engine.url)!r}))")
    insert_job(engine, "version")
    result = brooq_worker("dev", "shop:queue", cwd=tmp_path)

    assert result.code == 2
    assert (tmp_path / ".brooq/url").read_text() in result.err
    assert count_by_state(engine) == {"pending": 1}


@pytest.mark.slow
def test_dev_runs_a_flask_application_with_a_schema(tmp_path: Path) -> None:
    write_app(tmp_path, APP + FLASK_SETUP)
    with RunningWorker(cwd=tmp_path, command=(sys.executable, "-m", "flask", "--app=shop", "brooq", "dev")) as dev:
        url = printed_engine(dev).url.update_query_dict({"options": "-csearch_path=queue"})
        engine = create_engine(url, poolclass=NullPool)
        assert wait_for_result(engine, insert_job(engine, "version")) == 1
        assert dev.end(timeout=WAIT_TIMEOUT) == 0


@pytest.mark.slow
def test_dev_serves_the_demo_as_an_ordinary_user(public_directory: Path) -> None:
    command: tuple[str, ...] = DEV
    if IS_ROOT:
        public_directory.chmod(0o777)
        python = python_for_nobody() or pytest.skip("no interpreter that another user can run")
        command = ("setpriv", "--reuid=nobody", "--regid=65534", "--clear-groups", python, *DEV[1:])
    with RunningWorker(cwd=public_directory, command=command, PYTHONPATH=checkout_environment()["PYTHONPATH"]) as dev:
        engine = printed_engine(dev)
        eventually(lambda: count_by_state(engine).get("done", 0) >= 3)
        assert inspect(create_engine(engine.url.set(database="postgres"), poolclass=NullPool)).get_table_names() == []
        assert dev.end(timeout=WAIT_TIMEOUT) == 0


@pytest.mark.parametrize(("password", "problem"), [("", "url has no password"), (":added", "without a password")])
def test_dev_refuses_a_server_without_a_password(tmp_path: Path, password: str, problem: str) -> None:
    (tmp_path / ".brooq/data").mkdir(parents=True)
    (tmp_path / ".brooq/data/pg_hba.conf").write_text("host all all 127.0.0.1/32 trust\n")
    (tmp_path / ".brooq/url").write_text(f"postgresql+psycopg://postgres{password}@127.0.0.1:20001/postgres")

    result = invoke("dev", cwd=tmp_path)

    assert (result.code, problem in result.error) == (2, True)
