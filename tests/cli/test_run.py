"""The ``run``, ``config`` and ``demo`` commands."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, call

import pytest
from sqlalchemy import URL, Engine, create_engine, text

from sqlalchemy_brooq.config import SETTINGS
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.models import REVISION, VERSION_MARK
from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW
from tests.support.cli_app import SHOP, UNREACHABLE_SHOP_URL, insert_job, start_hung_job, wait_for_result, write_app
from tests.support.commands import (
    SECRET,
    UNREACHABLE_URL,
    RunningWorker,
    brooq_worker,
    http_get,
    invoke,
    render_url,
)
from tests.support.local_postgres import LocalPostgres
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

THREADED_APP = """
import asyncio
import atexit
import os
import time

import sqlalchemy as sa
import sqlalchemy_brooq as brooq

queue = brooq.Queue(sa.create_engine(os.environ["SHOP_URL"]), brooq.Config(shutdown_grace="50ms"))
atexit.register(lambda: print("atexit called", flush=True))


@queue.handler("t")
async def fetch(claim):
    print("fetching", flush=True)
    await asyncio.to_thread(time.sleep, claim.payload)
"""
CONFIGURED_APP = """
import sqlalchemy as sa
import sqlalchemy_brooq as brooq

queue = brooq.Queue(sa.create_engine("postgresql+psycopg://shop@127.0.0.1:1/shop"), brooq.Config(
    workers=7, prefetch=7, lease="7m", retention_ttl_dead="90d"))
queue.register("t", print, brooq.HandlerOptions(max_execution_timeout="3m"))
"""


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """A directory that contains the application."""
    write_app(tmp_path, SHOP)
    return tmp_path


# -- running


def test_worker_runs_job_and_stops_on_sigterm(shop: Path, engine: Engine) -> None:
    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        banner = worker.announcement()
        job_id = insert_job(engine, "email.send", '{"to": "ada"}')

        assert wait_for_result(engine, job_id) == {"sent": {"to": "ada"}}
        pattern = (
            rf"worker (\S+:{worker.process.pid}:\w+) serves email\.send, ledger\.post, nap in 2 slots; "
            r"health at http://127\.0\.0\.1:\d+/healthz"
        )
        match = re.fullmatch(pattern, banner)
        assert match, banner
        assert job_row(engine, job_id)["locked_by"] == match[1]
        assert http_get(worker.url("/healthz"))[0] == 200
        assert 'brooq_claimed_total{topic="email.send"} 1.0' in http_get(worker.url("/metrics"))[1]
        with engine.connect() as connection:
            names = text("SELECT application_name FROM pg_stat_activity WHERE datname = current_database()")
            assert set(connection.scalars(names)) - {""} == {match[1].rpartition(":")[0]}
        assert worker.end(signal.SIGTERM) == 0
        assert worker.out == banner + "\n"
        assert re.search(r"^[\d-]{10} [\d:,]+ INFO    sqlalchemy_brooq\.worker: worker ", worker.err, re.MULTILINE)


@pytest.mark.slow
def test_settings_precedence(shop: Path, engine: Engine) -> None:
    source = SHOP.replace('poll_interval="100ms"', 'workers=9, prefetch=9, lease="9s", wakeup="poll"')
    (shop / "shop.py").write_text(source)
    (shop / ".env").write_text("QUEUE_WORKERS=8\nQUEUE_PREFETCH=8\nQUEUE_LEASE=8s\n")
    (shop / "elsewhere").mkdir()

    with RunningWorker(
        "shop:queue",
        *("--workers", "6", "--app-dir", str(shop)),
        cwd=shop / "elsewhere",
        SHOP_URL=render_url(engine.url),
        QUEUE_WORKERS="7",
        QUEUE_PREFETCH="7",
    ) as worker:
        assert " in 6 slots; " in worker.announcement()
        effective = wait_for_result(engine, insert_job(engine, "ledger.post"))
        assert worker.end() == 0

    assert effective == {"workers": "6", "prefetch": "7", "lease": "0:00:08", "wakeup": "poll"}


@pytest.mark.slow
def test_handler_options_are_not_overridden(shop: Path, engine: Engine) -> None:
    source = SHOP + '\n@queue.handler("fails", max_attempts=1)\ndef fails(claim): raise ValueError\n'
    source += '\n@queue.handler("fails.too")\ndef fails_too(claim): raise ValueError\n'
    (shop / "shop.py").write_text(source)

    with RunningWorker(
        "shop:queue", cwd=shop, SHOP_URL=render_url(engine.url), QUEUE_MAX_ATTEMPTS="2", QUEUE_BACKOFF_BASE="10ms"
    ) as worker:
        worker.announcement()
        own, shared = insert_job(engine, "fails"), insert_job(engine, "fails.too")
        for job_id in (own, shared):
            eventually(lambda job_id=job_id: job_row(engine, job_id)["state"] == "dead")  # type: ignore[misc]

    assert job_row(engine, own)["attempts"] == 1
    assert job_row(engine, shared)["attempts"] == 2


@pytest.mark.slow
def test_log_level_and_disabled_health_server(shop: Path, engine: Engine) -> None:
    options = ("--log-level", "WARNING", "--listen", "off")
    with RunningWorker("shop:queue", *options, cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        assert worker.announcement().endswith("; health server disabled")
        assert worker.end(signal.SIGINT) == 0
        assert worker.err == ""


@pytest.mark.slow
def test_application_logging_is_kept(shop: Path, engine: Engine) -> None:
    (shop / "shop.py").write_text(f"import logging\nlogging.basicConfig(format='mine: %(message)s', level=20)\n{SHOP}")

    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        worker.announcement()
        worker.end()

        assert worker.err.startswith("mine: worker ")


@pytest.mark.slow
def test_printed_lines_survive_a_crash(tmp_path: Path) -> None:
    (tmp_path / "crash.py").write_text("import os; print('last words'); os._exit(1)")

    assert brooq_worker("run", "crash:queue", cwd=tmp_path, PYTHONUNBUFFERED="").out == "last words\n"


@pytest.mark.slow
def test_worker_survives_broken_stdout_pipe(shop: Path, engine: Engine) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with RunningWorker("shop:queue", cwd=shop, stdout=writer, SHOP_URL=render_url(engine.url)) as worker:
        os.close(writer)
        wait_for_result(engine, insert_job(engine, "email.send"))

        assert worker.end() == 0
        assert "Broken" not in worker.err


@pytest.mark.slow
def test_async_engine(shop: Path, engine: Engine) -> None:
    source = SHOP.replace("sa.create_engine", "create_async_engine")
    write_app(shop, f"from sqlalchemy.ext.asyncio import create_async_engine\n{source}")

    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        wait_for_result(engine, insert_job(engine, "email.send"))
        wait_for_result(engine, insert_job(engine, "ledger.post"))

        assert worker.end() == 0


@pytest.mark.slow
def test_worker_does_not_import_alembic(shop: Path, engine: Engine) -> None:
    source = f"import sys\n{SHOP}"
    write_app(shop, source.replace('{"sent": claim.payload}', '[name for name in sys.modules if "alembic" in name]'))

    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        assert wait_for_result(engine, insert_job(engine, "email.send")) == []
        worker.end()


# -- shutdown


@pytest.mark.slow
def test_abandoned_handler_exits_with_1(shop: Path, engine: Engine) -> None:
    with RunningWorker("shop:queue", "--shutdown-grace", "0", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        worker.announcement()
        start_hung_job(engine, shop)

        assert worker.end() == 1
        assert worker.err.splitlines()[-1].startswith("Error: 1 handler did not stop: ")


@pytest.mark.slow
def test_second_signal_ends_grace_period(shop: Path, engine: Engine) -> None:
    with RunningWorker("shop:queue", "--shutdown-grace", "10m", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        worker.announcement()
        start_hung_job(engine, shop)
        worker.process.send_signal(signal.SIGTERM)
        eventually(lambda: " is stopping; " in worker.err)
        time.sleep(SIGNAL_REPEAT_WINDOW)  # an earlier signal would count as a repeat

        assert worker.end(signal.SIGTERM) == 1


@pytest.mark.slow
def test_worker_exits_when_all_slots_hang(shop: Path, engine: Engine) -> None:
    with RunningWorker(
        "shop:queue",
        *("--workers", "1", "--shutdown-grace", "0"),
        cwd=shop,
        SHOP_URL=render_url(engine.url),
        QUEUE_WATCHDOG_GRACE="100ms",
        QUEUE_ATTEMPT_TIMEOUT="100ms",
        QUEUE_MAX_EXECUTION_TIMEOUT="200ms",
    ) as worker:
        worker.announcement()
        insert_job(engine, "nap")

        assert worker.process.wait(WAIT_TIMEOUT) == 1
        assert "Error: all slots (1) were occupied by hung handlers" in worker.err
        assert "stopping the worker" in worker.err.partition(" is stopping; ")[0]  # the reason is logged first
        assert "Traceback" not in worker.err


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "code"), [(600, 1), (1.5, 0)])
def test_handler_thread_cannot_block_exit(tmp_path: Path, engine: Engine, seconds: float, code: int) -> None:
    (tmp_path / "shop.py").write_text(THREADED_APP)
    with RunningWorker("shop:queue", cwd=tmp_path, SHOP_URL=render_url(engine.url)) as worker:
        job_id = insert_job(engine, "t", str(seconds))
        eventually(lambda: "fetching" in worker.out)

        assert worker.end(signal.SIGTERM) == code

    assert worker.out.endswith("atexit called\n")
    assert ("asyncio_0" in worker.err) is bool(code)
    assert job_row(engine, job_id)["state"] == "pending"


# -- usage errors


def test_all_invalid_settings_are_reported(shop: Path) -> None:
    options = ("--lease", "30", "--wakeup", "never", "--listen", "8090")

    result = invoke("run", "shop:queue", *options, cwd=shop, SHOP_URL=UNREACHABLE_SHOP_URL, QUEUE_WORKERS="0")

    assert result.code == 2
    labels = [line.split(":")[1].strip() for line in result.err.splitlines()]
    assert labels == ["QUEUE_WORKERS", "--wakeup", "--lease", "--listen"]


def test_config_error_on_import_reports_all_problems(tmp_path: Path) -> None:
    write_app(tmp_path, SHOP.replace('brooq.Config(poll_interval="100ms")', "brooq.Config.from_env()"))

    result = invoke(
        "run", "shop:queue", cwd=tmp_path, QUEUE_WORKERS="0", QUEUE_LEASE="30", SHOP_URL=UNREACHABLE_SHOP_URL
    )

    assert result.code == 2
    assert [line.split(":")[1].strip() for line in result.err.splitlines()] == ["QUEUE_WORKERS", "QUEUE_LEASE"]


def test_conflict_with_handler_option_names_handler(shop: Path) -> None:
    (shop / ".env").write_text("QUEUE_MAX_EXECUTION_TIMEOUT=1h\nQUEUE_ATTEMPT_TIMEOUT=20m\n")
    (shop / "shop.py").write_text(CONFIGURED_APP)

    result = invoke("run", "shop:queue", cwd=shop, SHOP_URL=UNREACHABLE_SHOP_URL)

    assert result.code == 2
    assert result.error.startswith(
        "handler for 't': attempt_timeout: 20m (queue setting) must not exceed max_execution_timeout, which is 3m"
    )


def test_queue_without_handlers(tmp_path: Path) -> None:
    source = SHOP.replace("@queue.handler", "@(lambda *_, **__: lambda function: function)")

    write_app(tmp_path, source)

    result = invoke("run", "shop:queue", cwd=tmp_path, SHOP_URL=UNREACHABLE_SHOP_URL)

    assert result.code == 2
    assert result.error.startswith("shop:queue has no handlers: ")


@pytest.mark.parametrize(
    "options",
    [("--workers",), ("--colour", "red"), ("--log-level", "loud"), ("--app-dir", "/nowhere")],
)
def test_invalid_option(shop: Path, options: tuple[str, ...]) -> None:
    result = invoke("run", "shop:queue", *options, cwd=shop, SHOP_URL=UNREACHABLE_SHOP_URL)

    assert result.code == 2
    assert options[0] in result.err.splitlines()[-1]


def test_busy_port_exits_before_claiming(shop: Path, engine: Engine) -> None:
    job_id = insert_job(engine, "email.send")
    with socket.create_server(("127.0.0.1", 0)) as busy:
        address = f"127.0.0.1:{busy.getsockname()[1]}"

        result = invoke("run", "shop:queue", "--listen", address, cwd=shop, SHOP_URL=render_url(engine.url))

    assert result.code == 2
    assert result.error.startswith(f"can't listen on {address}: ")
    assert job_row(engine, job_id)["attempts"] == 0


# -- failures


def test_missing_table_suggests_migration(shop: Path, empty_database_url: URL) -> None:
    result = invoke("run", "shop:queue", "--listen", "off", cwd=shop, SHOP_URL=render_url(empty_database_url))

    assert result.code == 1
    assert result.error.startswith(f"the table job is missing; this version needs revision {REVISION}: ")
    assert "alembic upgrade head" in result.error
    assert "brooq-worker migrate" in result.error


def test_wrong_revision_suggests_migration(shop: Path, engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text(f"COMMENT ON TABLE job IS '{VERSION_MARK}brooq9999'"))

    result = invoke("run", "shop:queue", "--listen", "off", cwd=shop, SHOP_URL=render_url(engine.url))

    assert result.code == 1
    assert f"is at revision brooq9999; this version needs {REVISION}" in result.error
    assert "run `brooq-worker init` and `alembic upgrade head`, or run `brooq-worker migrate`" in result.error


@pytest.mark.slow
def test_rejected_connection_hides_password(shop: Path, engine: Engine) -> None:
    url = engine.url.set(password="S3cr@t!%", database="nowhere")  # noqa: S106
    result = brooq_worker("run", "shop:queue", "--log-level", "debug", cwd=shop, SHOP_URL=render_url(url))

    assert result.code == 1
    assert 'database "nowhere" does not exist' in result.err.splitlines()[-1]
    assert "S3cr" not in result.err


@pytest.mark.slow
def test_worker_waits_for_database(shop: Path) -> None:
    with LocalPostgres(durable=False) as server:
        migrate(server.url())
        server.stop()
        with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(server.url())) as worker:
            eventually(lambda: worker.err.count("cannot reach the database, retrying in") > 1)
            server.start()
            engine = create_engine(server.url())
            wait_for_result(engine, insert_job(engine, "email.send"))
            engine.dispose()
            assert worker.end() == 0


@pytest.mark.slow
def test_connection_retries_hide_password(shop: Path) -> None:
    with RunningWorker("shop:queue", "--log-level", "debug", cwd=shop, SHOP_URL=UNREACHABLE_SHOP_URL) as worker:
        eventually(lambda: "refused" in worker.err)

    assert "S3cr" not in worker.err


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), pytest.param(("--processes", "2"), marks=pytest.mark.slow)])
def test_sigterm_while_connecting(shop: Path, options: tuple[str, ...]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"postgresql+psycopg://shop@127.0.0.1:{silent.getsockname()[1]}/shop"
        with RunningWorker("shop:queue", *options, cwd=shop, SHOP_URL=url) as worker:
            silent.settimeout(20)
            with silent.accept()[0]:
                assert worker.end(signal.SIGTERM) == 0


@pytest.mark.slow
def test_running_worker_never_exposes_password(shop: Path, engine: Engine) -> None:
    # Trust authentication accepts any password.
    url = engine.url.set(password="S3cr@t!%")  # noqa: S106
    with RunningWorker("shop:queue", "--log-level", "debug", cwd=shop, SHOP_URL=render_url(url)) as worker:
        wait_for_result(engine, insert_job(engine, "email.send"))
        served = http_get(worker.url("/healthz"))[1] + http_get(worker.url("/metrics"))[1]
        command_line = Path(f"/proc/{worker.process.pid}/cmdline").read_text()
        worker.end()

        assert "S3cr" not in served + command_line + worker.out + worker.err


# -- config and demo


def show_config(directory: Path, *arguments: str, **variables: Any) -> dict[str, tuple[Any, str, str]]:
    result = invoke("config", "--json", *arguments, cwd=directory, **variables)
    assert result.code == 0, result
    rows = json.loads(result.out)
    return {row["variable"]: (row["value"], row["source"], row["detail"]) for row in rows}


def test_config_shows_source_of_each_setting(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(CONFIGURED_APP)
    (tmp_path / ".env").write_text("QUEUE_MAX_ATTEMPTS=9\nQUEUE_PREFETCH=8\n")
    (tmp_path / "token").write_text("s3cret-token\n")

    rows = show_config(
        tmp_path,
        "shop:queue",
        "--shutdown-grace",
        "9s",
        QUEUE_PREFETCH="9",
        QUEUE_API_TOKEN_FILE=str(tmp_path / "token"),
    )

    assert rows["QUEUE_SHUTDOWN_GRACE"] == ("9s", "option", "--shutdown-grace")
    assert rows["QUEUE_PREFETCH"] == (9, "environment", "QUEUE_PREFETCH")
    assert rows["QUEUE_MAX_ATTEMPTS"] == (9, ".env", str(tmp_path / ".env"))
    assert rows["QUEUE_API_TOKEN"] == ("***", "file", str(tmp_path / "token"))
    assert rows["QUEUE_WORKERS"] == (7, "application", "shop:queue")
    assert rows["QUEUE_RETENTION_TTL_DEAD"] == ("90d", "application", "shop:queue")
    assert rows["QUEUE_REAPER_PERIOD"] == ("1m45s", "default", "max(5s, lease/4)")
    assert rows["QUEUE_POLL_INTERVAL"] == ("1s", "default", "")
    assert rows["DATABASE_URL"] == (None, "default", "")
    assert list(rows) == [*(row.variable for row in SETTINGS.values()), "DATABASE_URL"]


def test_variable_overrides_systemd_credential(tmp_path: Path) -> None:
    credentials = tmp_path / "credentials"
    credentials.mkdir()
    (credentials / "QUEUE_API_TOKEN").write_text("s3cret-token\n")
    (credentials / "DATABASE_URL").write_text(f"postgres://shop:{SECRET}@db/shop\n")
    directory = {"CREDENTIALS_DIRECTORY": str(credentials)}

    rows = show_config(tmp_path, **directory)
    assert rows["QUEUE_API_TOKEN"] == ("***", "credential", str(credentials / "QUEUE_API_TOKEN"))
    url = "postgresql+psycopg://shop:***@db/shop"
    assert rows["DATABASE_URL"] == (url, "credential", str(credentials / "DATABASE_URL"))

    rows = show_config(tmp_path, **directory, QUEUE_API_TOKEN="another-one", DATABASE_URL="postgres:///other")  # noqa: S106
    assert rows["QUEUE_API_TOKEN"] == ("***", "environment", "QUEUE_API_TOKEN")
    assert rows["DATABASE_URL"] == ("postgresql+psycopg:///other", "environment", "DATABASE_URL")


def test_empty_credential_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "QUEUE_API_TOKEN").write_text("")

    result = invoke("config", cwd=tmp_path, CREDENTIALS_DIRECTORY=str(tmp_path))

    assert result.code == 2
    assert result.error.startswith("QUEUE_API_TOKEN: ")
    assert "is empty" in result.error


def test_config_text_output(tmp_path: Path) -> None:
    result = invoke("config", "--workers", "3", cwd=tmp_path, QUEUE_LEASE="30s")

    lines = [line.split(maxsplit=2) for line in result.out.splitlines()]
    assert ["QUEUE_WORKERS", "3", "option (--workers)"] in lines
    assert ["QUEUE_LEASE", "30s", "environment"] in lines
    assert ["QUEUE_WATCHDOG_GRACE", "30s", "default (lease)"] in lines
    assert ["QUEUE_MAX_REQUEUES", "none", "default"] in lines


def test_config_reports_all_problems(tmp_path: Path) -> None:
    result = invoke("config", "--workers", "0", cwd=tmp_path, QUEUE_LEASE="30", DATABASE_URL=f"mysql://u:{SECRET}@h/d")
    assert result.code == 2
    assert [line.split(":")[1].strip() for line in result.err.splitlines()] == [
        "--workers",
        "QUEUE_LEASE",
        "DATABASE_URL",
    ]
    assert "S3cr" not in result.err

    (tmp_path / "shop.py").write_text(CONFIGURED_APP)
    result = invoke("config", "shop:queue", cwd=tmp_path, QUEUE_ATTEMPT_TIMEOUT="4m")
    assert result.code == 2
    assert "handler for 't': attempt_timeout: 4m (queue setting) must not exceed" in result.error


@pytest.mark.parametrize("query", ["", "?password=S3cr%40t!%25", "?sslpassword=S3cr%40t!%25"])
def test_config_masks_secrets(tmp_path: Path, query: str) -> None:
    url = f"postgresql://shop:{SECRET}@db/shop{query}"

    token = "S3cr-token"  # noqa: S105
    for arguments in ((), ("--json",)):
        result = invoke("config", *arguments, cwd=tmp_path, DATABASE_URL=url, QUEUE_API_TOKEN=token)
        assert result.code == 0
        assert "S3cr" not in result.out + result.err


def test_demo_forwards_options_and_exit_code(monkeypatch: pytest.MonkeyPatch) -> None:
    run_demo = Mock(return_value=3)
    monkeypatch.setitem(sys.modules, "sqlalchemy_brooq.demo.runner", SimpleNamespace(run_demo=run_demo))

    embedded = invoke("demo", DATABASE_URL=UNREACHABLE_URL)
    external = invoke("demo", "--database-url", "postgres://db/shop", "--seed", "7")

    assert (embedded.code, external.code) == (3, 3)
    assert run_demo.mock_calls == [call(None, seed=1), call("postgresql+psycopg://db/shop", seed=7)]


def test_demo_without_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "sqlalchemy_brooq.demo.runner", None)

    result = invoke("demo")

    assert result.code == 1
    assert "pip install 'sqlalchemy-brooq[demo]'" in result.error


def test_demo_rejects_other_dialect(tmp_path: Path) -> None:
    result = invoke("demo", "--database-url", "mysql://db/shop", cwd=tmp_path)

    assert result.code == 2
    assert result.error.startswith("--database-url: the database URL names 'mysql'")


def test_run_requires_a_queue() -> None:
    result = invoke("run")

    assert result.code == 2
    assert "Missing argument 'MODULE:QUEUE...'" in result.err
