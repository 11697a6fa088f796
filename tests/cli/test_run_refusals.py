"""What keeps ``brooq-worker run`` from working: each is one error, and no password is shown."""

from __future__ import annotations

import signal
import socket
from pathlib import Path

import pytest
from sqlalchemy import URL, Engine, create_engine, text

from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.models import REVISION, VERSION_MARK
from tests.support.cli_app import REFUSING, SHOP, done, insert, write
from tests.support.commands import RunningWorker, brooq_worker, http_get, invoke, render_url
from tests.support.local_postgres import LocalPostgres
from tests.support.waiting import eventually, job_row


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """A folder with a program in it."""
    write(tmp_path, SHOP)
    return tmp_path


# -- what a user can do wrong


@pytest.mark.parametrize(
    ("target", "error"),
    [
        ("shop", "'shop' is not MODULE:QUEUE: "),
        ("shop:", "'shop:' is not MODULE:QUEUE: "),
        ("./shop.py:queue", "'./shop.py:queue' is not MODULE:QUEUE: "),
        ("shap:queue", "there is no module 'shap' in "),
        ("shop.jobs:queue", "there is no module 'shop.jobs' in "),
        ("shop:queu", "the module 'shop' has no 'queu'; its queues are called queue"),
        ("shop:engine", "shop:engine is an object of the type Engine: MODULE:QUEUE names a Queue, or a function"),
        ("shop:send", "shop:send can't be called without arguments (missing a required argument: 'claim'): "),
        ("shop:make_none", "shop:make_none returned None: "),
        ("shop:make_async", "shop:make_async is an async def function"),
        ("shop:make_error", "shop:make_error can't be loaded: ValueError: two (shop.py, line 38); --log-level debug"),
        ("shop:make_exit", "shop:make_exit can't be loaded: SystemExit: 0 (shop.py, line 39); --log-level debug"),
    ],
)
def test_a_target_that_gives_no_queue_is_wrong_usage(tmp_path: Path, target: str, error: str) -> None:
    program = f"""{SHOP}
def make_none(): pass
async def make_async(): return queue
def make_error():
    raise ValueError("two\\nlines")
def make_exit(): raise SystemExit(0)
"""
    write(tmp_path, program)

    answer = invoke("run", target, cwd=tmp_path, SHOP_URL=REFUSING)

    assert answer.code == 2
    assert answer.error.replace(f"{tmp_path}/", "").startswith(error)


def test_a_file_in_the_place_of_a_module_is_told_to_go_without_its_ending(shop: Path) -> None:
    answer = invoke("run", "shop.py:queue", cwd=shop, SHOP_URL=REFUSING)

    assert (answer.code, answer.error.endswith("on Python's path: leave out .py")) == (2, True), answer.error


@pytest.mark.parametrize(
    ("program", "error"),
    [
        ("import sqlalchemy_brook", "ModuleNotFoundError: No module named 'sqlalchemy_brook' (shop.py, line 1); --log"),
        ("import os; os.environ['SHOP']", "KeyError: 'SHOP' (shop.py, line 1); --log-level debug shows the traceback"),
        ("def queue(:", "SyntaxError: invalid syntax (shop.py, line 1); --log-level debug shows the traceback"),
        ("raise ValueError", "ValueError (shop.py, line 1); "),
        (SHOP.replace('os.environ["SHOP_URL"]', "'sqlite://'"), "TypeError: Queue needs PostgreSQL; this engine's"),
        (SHOP.replace("nap", "Nap"), "InvalidJob: "),
    ],
)
def test_a_program_that_raises_is_told_in_one_line_with_its_place(tmp_path: Path, program: str, error: str) -> None:
    write(tmp_path, program)

    answer = invoke("run", "shop:queue", cwd=tmp_path, SHOP_URL=REFUSING)

    assert answer.code == 2
    assert answer.error.replace(f"{tmp_path}/", "").startswith(f"shop:queue can't be loaded: {error}")


@pytest.mark.parametrize(
    "connecting",
    [
        "engine.connect()",
        "import psycopg; psycopg.connect(os.environ['SHOP_URL'].replace('+psycopg', ''))",
        "\ntry:\n    engine.connect()\nexcept Exception as error:\n    raise RuntimeError('no tables') from error",
        "\ntry:\n    engine.connect()\nexcept Exception:\n    raise SystemExit('no tables')",
    ],
    ids=["sqlalchemy", "psycopg", "cause", "context"],
)
def test_a_program_that_cannot_reach_its_database_while_it_is_loaded_has_failed(
    tmp_path: Path, connecting: str
) -> None:
    write(tmp_path, f"{SHOP}\n{connecting}")

    answer = invoke("run", "shop:queue", cwd=tmp_path, SHOP_URL=REFUSING)

    assert answer.code == 1
    assert answer.error.startswith("shop:queue can't be loaded: ")


@pytest.mark.slow
def test_several_processes_that_cannot_reach_the_database_while_they_load_have_failed(tmp_path: Path) -> None:
    write(tmp_path, f"{SHOP}\nengine.connect()")

    answer = brooq_worker("run", "shop:queue", "--processes", "2", cwd=tmp_path, SHOP_URL=REFUSING)

    assert answer.code == 1
    assert answer.error.startswith("shop:queue can't be loaded: ")


def test_the_traceback_of_a_program_is_shown_on_demand(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(f"def boom():\n    raise ValueError('{REFUSING}')\nboom()\n")

    answer = brooq_worker("run", "shop:queue", "--log-level", "debug", cwd=tmp_path, traceback=True)

    assert answer.code == 2
    assert f'File "{tmp_path}/shop.py", line 2, in boom' in answer.err
    assert "S3cr" not in answer.err


def test_refused_settings_are_told_all_at_once_one_a_line(shop: Path) -> None:
    options = ("--lease", "30", "--wakeup", "never", "--listen", "8090")

    answer = brooq_worker("run", "shop:queue", *options, cwd=shop, SHOP_URL=REFUSING, QUEUE_WORKERS="0")

    assert answer.code == 2
    told = [line.split(":")[1].strip() for line in answer.err.splitlines()]
    assert told == ["QUEUE_WORKERS", "--wakeup", "--lease", "--listen"]


def test_settings_that_the_program_itself_reads_are_told_all_at_once(tmp_path: Path) -> None:
    write(tmp_path, SHOP.replace('brooq.Config(poll_interval="100ms")', "brooq.Config.from_env()"))

    answer = invoke("run", "shop:queue", cwd=tmp_path, QUEUE_WORKERS="0", QUEUE_LEASE="30", SHOP_URL=REFUSING)

    assert answer.code == 2
    assert [line.split(":")[1].strip() for line in answer.err.splitlines()] == ["QUEUE_WORKERS", "QUEUE_LEASE"]


@pytest.mark.slow
def test_a_setting_that_disagrees_with_a_handler_names_the_handler(shop: Path) -> None:
    (shop / ".env").write_text("QUEUE_MAX_EXECUTION_TIMEOUT=50ms\nQUEUE_ATTEMPT_TIMEOUT=20ms\n")

    answer = brooq_worker("run", "shop:queue", cwd=shop, SHOP_URL=REFUSING)

    assert answer.code == 2
    assert answer.error.startswith(
        "handler for 'nap': attempt_timeout: 100ms must not exceed max_execution_timeout, which is 50ms"
    )


@pytest.mark.slow
def test_a_queue_without_handlers_is_wrong_usage(tmp_path: Path) -> None:
    program = SHOP.replace("@queue.handler", "@(lambda *_, **__: lambda function: function)")

    write(tmp_path, program)

    answer = brooq_worker("run", "shop:queue", cwd=tmp_path, SHOP_URL=REFUSING)

    assert answer.code == 2
    assert answer.error.startswith("shop:queue has no handlers: ")


@pytest.mark.parametrize(
    "options",
    [("--workers",), ("--colour", "red"), ("--log-level", "loud"), ("--app-dir", "/nowhere")],
)
def test_a_wrong_option_is_wrong_usage(shop: Path, options: tuple[str, ...]) -> None:
    answer = invoke("run", "shop:queue", *options, cwd=shop, SHOP_URL=REFUSING)

    assert answer.code == 2
    assert options[0] in answer.err.splitlines()[-1]


@pytest.mark.slow
def test_a_busy_port_is_one_error_before_any_job_is_claimed(shop: Path, engine: Engine) -> None:
    job_id = insert(engine, "email.send")
    with socket.create_server(("127.0.0.1", 0)) as busy:
        address = f"127.0.0.1:{busy.getsockname()[1]}"

        answer = brooq_worker("run", "shop:queue", "--listen", address, cwd=shop, SHOP_URL=render_url(engine.url))

    assert answer.code == 2
    assert answer.error.startswith(f"can't listen on {address}: ")
    assert job_row(engine, job_id)["attempts"] == 0


# -- what can fail


@pytest.mark.slow
def test_a_missing_table_is_one_error_with_the_commands(shop: Path, empty_database_url: URL) -> None:
    answer = brooq_worker("run", "shop:queue", cwd=shop, SHOP_URL=render_url(empty_database_url))

    assert answer.code == 1
    assert answer.error.startswith(f"the table job is missing; this version needs revision {REVISION}: ")
    assert "alembic upgrade head" in answer.error
    assert "brooq-worker migrate" in answer.error


@pytest.mark.slow
def test_a_table_of_another_revision_is_one_error_with_the_commands(shop: Path, engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text(f"COMMENT ON TABLE job IS '{VERSION_MARK}brooq9999'"))

    answer = brooq_worker("run", "shop:queue", cwd=shop, SHOP_URL=render_url(engine.url))

    assert answer.code == 1
    assert f"is at revision brooq9999; this version needs {REVISION}" in answer.error
    assert "run `alembic upgrade head`, or `brooq-worker migrate`" in answer.error


@pytest.mark.slow
def test_a_database_that_refuses_is_one_error_without_the_password(shop: Path, engine: Engine) -> None:
    url = engine.url.set(password="S3cr@t!%", database="nowhere")  # noqa: S106 - nobody's
    answer = brooq_worker("run", "shop:queue", "--log-level", "debug", cwd=shop, SHOP_URL=render_url(url))

    assert answer.code == 1
    assert 'database "nowhere" does not exist' in answer.err.splitlines()[-1]
    assert "S3cr" not in answer.err


@pytest.mark.slow
def test_a_server_that_is_not_there_yet_is_waited_for(shop: Path) -> None:
    with LocalPostgres(durable=False) as server:
        migrate(server.url())
        server.stop()
        with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(server.url())) as worker:
            eventually(lambda: worker.err.count("can't be reached, next try in") > 1)
            server.start()
            engine = create_engine(server.url())
            done(engine, insert(engine, "email.send"))
            engine.dispose()
            assert worker.end() == 0


@pytest.mark.slow
def test_the_password_is_not_in_what_is_said_while_waiting(shop: Path) -> None:
    with RunningWorker("shop:queue", "--log-level", "debug", cwd=shop, SHOP_URL=REFUSING) as worker:
        eventually(lambda: "refused" in worker.err)

    assert "S3cr" not in worker.err


def test_a_signal_ends_it_while_it_waits_for_a_server_that_says_nothing(shop: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"postgresql+psycopg://shop@127.0.0.1:{silent.getsockname()[1]}/shop"
        with RunningWorker("shop:queue", cwd=shop, SHOP_URL=url) as worker:
            silent.settimeout(20)
            with silent.accept()[0]:
                assert worker.end(signal.SIGTERM) == -signal.SIGTERM


@pytest.mark.slow
def test_no_password_is_shown_by_a_worker_at_work(shop: Path, engine: Engine) -> None:
    # Trust lets any password in; what counts is that it is part of the address.
    url = engine.url.set(password="S3cr@t!%")  # noqa: S106 - as above
    with RunningWorker("shop:queue", "--log-level", "debug", cwd=shop, SHOP_URL=render_url(url)) as worker:
        done(engine, insert(engine, "email.send"))
        served = http_get(worker.url("/healthz"))[1] + http_get(worker.url("/metrics"))[1]
        command_line = Path(f"/proc/{worker.process.pid}/cmdline").read_text()
        worker.end()

        assert "S3cr" not in served + command_line + worker.out + worker.err
