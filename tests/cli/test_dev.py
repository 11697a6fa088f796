"""``brooq-worker dev``, ``run --reload``, and tasks that use the terminal."""

from __future__ import annotations

import re
import signal
import socket
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from sqlalchemy import Engine, NullPool, create_engine, inspect
from sqlalchemy.exc import OperationalError

from sqlalchemy_brooq.cli.dev import _run_postgres
from tests.support.cli_app import insert_job, wait_for_result, write_app
from tests.support.commands import RunningWorker, Terminal, brooq_worker, http_get, invoke, render_url
from tests.support.dev_server import DEV, printed_engine
from tests.support.queues import count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually

APP = """
import sqlalchemy_brooq as brooq

queue = brooq.Queue()

@queue.task
def version():
    return 1
"""


@pytest.mark.extended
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


@pytest.mark.extended
def test_tasks_can_use_the_terminal(tmp_path: Path, engine: Engine) -> None:
    write_app(tmp_path, APP + TERMINAL_TASKS)
    with Terminal("run", "--processes=1", "shop:queue", cwd=tmp_path, DATABASE_URL=render_url(engine.url)) as terminal:
        terminal.wait_for("process serves")
        assert wait_for_result(engine, insert_job(engine, "convert")) == 0

        job_id = insert_job(engine, "debug")
        terminal.wait_for("(Pdb)")
        terminal.send("p f'<{answer * 7}>'\n")
        terminal.wait_for("<42>")
        terminal.send("continue\n")
        assert wait_for_result(engine, job_id) == 6

        terminal.send("\N{END OF TEXT}")  # Ctrl-C
        assert terminal.wait() == 0


def test_state_directory_is_private(tmp_path: Path) -> None:
    (state := tmp_path / ".brooq").mkdir()
    state.chmod(0o755)
    (state / "url").write_text("postgresql+psycopg://postgres@127.0.0.1:20001/postgres")

    assert "has no password" in invoke("dev", cwd=tmp_path).error  # so no server is started

    assert state.stat().st_mode & 0o077 == 0
    assert (state / ".gitignore").read_text() == "*\n"


def test_database_needs_its_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path(".brooq").mkdir()

    with _run_postgres() as url:
        create_engine(url, poolclass=NullPool).connect().close()
        with pytest.raises(OperationalError, match="password"):
            create_engine(url.set(password="guess")).connect()  # noqa: S106


@pytest.mark.extended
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


@pytest.mark.extended
def test_dev_rejects_another_database(tmp_path: Path, engine: Engine) -> None:
    write_app(tmp_path, f"{APP}\nimport sqlalchemy\nqueue.bind(sqlalchemy.create_engine({render_url(engine.url)!r}))")
    insert_job(engine, "version")
    result = brooq_worker("dev", "shop:queue", cwd=tmp_path)

    assert result.code == 2
    assert (tmp_path / ".brooq/url").read_text() in result.err
    assert count_by_state(engine) == {"pending": 1}


@pytest.mark.extended
@pytest.mark.parametrize("module", ["flask", "waitress", "watchfiles"])
def test_missing_extra_is_reported_before_postgres_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: str
) -> None:
    monkeypatch.setitem(sys.modules, module, None)

    result = invoke("dev", cwd=tmp_path, BROOQ_PGBIN=str(tmp_path))  # a start would fail with another error

    assert result.error.startswith("missing dependency of the demo extra")
    assert not (tmp_path / ".brooq").exists()
