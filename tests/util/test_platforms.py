"""Other runtimes and platforms: gevent, eventlet, simulated Windows, and processes with many open files."""

from __future__ import annotations

import resource
import sys
from pathlib import Path
from typing import Final

import pytest
from sqlalchemy import URL

from tests.support.commands import RunningWorker, brooq_worker, command_after, http_get, render_url

pytestmark = pytest.mark.extended


GEVENT: Final = "import gevent.monkey; gevent.monkey.patch_all()\n"
EVENTLET: Final = "import warnings; warnings.simplefilter('ignore'); import eventlet; eventlet.monkey_patch()\n"
IMPORTS: Final = "import sqlalchemy_brooq.testing, sqlalchemy_brooq.web\n"

WINDOWS: Final = """
import asyncio, os, select, signal, socket, stat, subprocess, sys, uuid  # these choose their implementation on import

for module, names in {
    os: "fork register_at_fork posix_spawn getuid geteuid chown killpg setsid set_blocking WNOHANG O_NOCTTY O_NONBLOCK",
    signal: "SIGHUP SIGCHLD SIGKILL SIGQUIT SIGPIPE SIGALRM SIGUSR1 SIG_BLOCK pthread_sigmask setitimer alarm",
    socket: "MSG_DONTWAIT",
}.items():
    for name in names.split():
        delattr(module, name)
sys.modules.update(dict.fromkeys(["pwd", "grp", "fcntl", "resource", "termios", "pty", "tty"]))

def select_sockets(readers, *args, select=select.select):
    for reader in readers:
        if not stat.S_ISSOCK(os.fstat(reader if isinstance(reader, int) else reader.fileno()).st_mode):
            raise OSError("not a socket")
    return select(readers, *args)

select.select = select_sockets
"""

MANY_FILES: Final = """
import os, resource
resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))
files = [os.open(os.devnull, os.O_RDONLY) for _ in range(1030)]
"""
needs_many_files = pytest.mark.skipif(
    0 < resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 2048, reason="the limit of open files is too low"
)

APPLICATION: Final = """
import os, signal, time, sqlalchemy, sqlalchemy_brooq as brooq
engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"])
queue = brooq.Queue(engine)
queue.register("t", lambda claim: None)
"""

RUN_WORKER: Final = """
@queue.handler("stop")
async def stop(claim):
    os.kill(os.getpid(), signal.SIGTERM)

queue.register("first", lambda claim, session: claim.chain(brooq.Job("stop")), brooq.HandlerOptions(transactional=True))
queue.enqueue(brooq.Job("first"))
assert queue.run().clean
"""

USE_GREENLETS: Final = """
from concurrent.futures import ThreadPoolExecutor
from sqlalchemy_brooq import testing, web

app = web.create_app(queue, anonymous=web.Role("read"))
with ThreadPoolExecutor(4) as pool:
    assert all(pool.map(lambda _: queue.enqueue(brooq.Job("t")).created, range(4)))
    assert set(pool.map(lambda _: app.test_client().get("/").status_code, range(4))) == {200}
with sqlalchemy.orm.Session(engine) as session:
    assert len(testing.drain(session, queue)) == 4
for start in (queue.start, queue.run):
    try:
        start()
    except brooq.LifecycleError as error:
        print(error, flush=True)
os._exit(0)  # after a late patch, gevent prints tracebacks at exit
"""


def run_python(code: str, url: URL, directory: Path) -> list[str]:
    """Run *code*, which must succeed, and return the lines that it prints."""
    result = brooq_worker(command=(sys.executable, "-c", code), cwd=directory, DATABASE_URL=render_url(url))
    assert result.code == 0, result.err
    return result.out.splitlines()


@pytest.mark.parametrize(
    ("library", "setup"),
    [
        pytest.param("gevent", IMPORTS + GEVENT, id="gevent-after-import"),
        pytest.param("eventlet", EVENTLET, id="eventlet", marks=pytest.mark.slow),
    ],
)
def test_green_threads_support_all_but_worker(database_url: URL, tmp_path: Path, library: str, setup: str) -> None:
    errors = run_python(setup + APPLICATION + USE_GREENLETS, database_url, tmp_path)

    assert [library in error for error in errors] == [True, True]


def test_run_command_rejects_patched_selectors(database_url: URL, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(GEVENT.replace("()", "(thread=False)") + APPLICATION)

    result = brooq_worker("run", "app:queue", cwd=tmp_path, DATABASE_URL=render_url(database_url))

    assert (result.code, "Error: gevent" in result.err) == (2, True)


def test_worker_reports_gevent_patch_after_start(database_url: URL, tmp_path: Path) -> None:
    start = "import logging; logging.basicConfig(filename='worker.log'); queue.start()\n"
    wait = "while queue.health().healthy: time.sleep(0.05)\nos._exit(0)"

    run_python(APPLICATION + start + GEVENT + wait, database_url, tmp_path)

    assert "gevent has monkey-patched" in (tmp_path / "worker.log").read_text()


def test_windows_migrates_enqueues_and_runs_worker(empty_database_url: URL, tmp_path: Path) -> None:
    migrate = """
import alembic, click
from sqlalchemy_brooq.cli import main
main(["migrate"], standalone_mode=False)
"""
    commands = """
for command in ("check", "config", "jobs", "stats"):
    assert not main([command], standalone_mode=False)
queue.enqueue(brooq.Job("t"))
os.dup2(os.pipe()[0], 0)
for command in ("cancel --topic t", "run app:queue --processes 2", "demo"):
    try:
        main(command.split(), standalone_mode=False)
    except click.ClickException as error:
        print(error)
"""
    code = WINDOWS + IMPORTS + migrate + APPLICATION + RUN_WORKER + commands

    *_, cancel, supervisor, demo = run_python(code, empty_database_url, tmp_path)

    assert "use --yes" in cancel
    assert "Windows" in supervisor
    assert "Windows" in demo


@needs_many_files
def test_worker_runs_with_many_open_files(database_url: URL, tmp_path: Path) -> None:
    run_python(MANY_FILES + APPLICATION + RUN_WORKER, database_url, tmp_path)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(MANY_FILES, "", id="many-files", marks=needs_many_files),
        pytest.param(WINDOWS.replace(" set_blocking", ""), "", id="windows"),  # waitress goes by os.name
        pytest.param("", GEVENT, id="gevent"),
    ],
)
def test_web_command_serves_and_stops(database_url: URL, tmp_path: Path, before: str, after: str) -> None:
    (tmp_path / "app.py").write_text(after + APPLICATION)
    arguments = ("web", "app:queue", "--anonymous", "read", "--listen", "127.0.0.1:0")

    with RunningWorker(
        *arguments, command=command_after(before), cwd=tmp_path, DATABASE_URL=render_url(database_url)
    ) as server:
        assert http_get(server.url(""))[0] == 200
        assert server.end() == 0
