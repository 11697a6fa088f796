"""The process of ``brooq-worker run``: its output, its exit, and the secrets that it must not print."""

from __future__ import annotations

import os
import signal
import socket
import string
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from sqlalchemy import Engine

from sqlalchemy_brooq.util.credentials import mask_secrets
from tests.support.cli_app import SHOP, UNREACHABLE_SHOP_URL, insert_job, wait_for_result, write_app
from tests.support.commands import RunningWorker, brooq_worker, http_get, invoke, render_url
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.extended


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


def test_worker_survives_broken_stdout_pipe(shop: Path, engine: Engine) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with RunningWorker("shop:queue", cwd=shop, stdout=writer, SHOP_URL=render_url(engine.url)) as worker:
        os.close(writer)
        wait_for_result(engine, insert_job(engine, "email.send"))

        assert worker.end() == 0
        assert "Broken" not in worker.err


def test_unsupervised_worker_exits_when_all_slots_hang(shop: Path, engine: Engine) -> None:
    with RunningWorker(
        "shop:queue",
        *("--processes", "0", "--workers", "1", "--shutdown-grace", "0"),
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


@pytest.mark.parametrize(
    ("module", "fix"), [("os", "import the"), ("sqlalchemy_brooq.contrib.celery", "call register_tasks()")]
)
def test_queue_without_handlers(tmp_path: Path, module: str, fix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "sqlalchemy_brooq.contrib.celery", raising=False)
    source = SHOP.replace("@queue.handler", "@(lambda *_, **__: lambda function: function)") + f"\nimport {module}"

    write_app(tmp_path, source)

    result = invoke("run", "shop:queue", cwd=tmp_path, SHOP_URL=UNREACHABLE_SHOP_URL)

    assert result.code == 2
    assert result.error.startswith(f"shop:queue has no handlers: {fix}")


def test_rejected_connection_hides_password(shop: Path, engine: Engine) -> None:
    url = engine.url.set(password="S3cr@t!%", database="nowhere")  # noqa: S106
    result = brooq_worker("run", "shop:queue", "--log-level", "debug", cwd=shop, SHOP_URL=render_url(url))

    assert result.code == 1
    assert 'database "nowhere" does not exist' in result.err.splitlines()[-1]
    assert "S3cr" not in result.err


def test_connection_retries_hide_password(shop: Path) -> None:
    with RunningWorker("shop:queue", "--log-level", "debug", cwd=shop, SHOP_URL=UNREACHABLE_SHOP_URL) as worker:
        eventually(lambda: "refused" in worker.err)

    assert "S3cr" not in worker.err


def test_sigterm_while_connecting(shop: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"postgresql+psycopg://shop@127.0.0.1:{silent.getsockname()[1]}/shop"
        with RunningWorker("shop:queue", "--processes", "2", cwd=shop, SHOP_URL=url) as worker:
            silent.settimeout(20)
            with silent.accept()[0]:
                assert worker.end(signal.SIGTERM) == 0


def test_running_worker_never_exposes_password(shop: Path, engine: Engine) -> None:
    # Trust authentication accepts any password.
    url = engine.url.set(password="S3cr@t!%")  # noqa: S106
    with RunningWorker("shop:queue", "--log-level", "debug", cwd=shop, SHOP_URL=render_url(url)) as worker:
        wait_for_result(engine, insert_job(engine, "email.send"))
        served = http_get(worker.url("/healthz"))[1] + http_get(worker.url("/metrics"))[1]
        command_line = Path(f"/proc/{worker.process.pid}/cmdline").read_text()
        worker.end()

        assert "S3cr" not in served + command_line + worker.out + worker.err


@given(
    st.text(string.ascii_letters + string.digits + string.punctuation, min_size=1).map("S3cr{}".format),
    st.sampled_from(["postgres://shop:{}@db/shop", "postgres//shop:{}@db", "shop:{}@db", "://:{}@"]),
)
def test_password_is_masked_in_malformed_url(password: str, url: str) -> None:
    masked = mask_secrets(f"the URL {url.format(password)} is invalid")

    assert "S3cr" not in masked
    assert masked.startswith("the URL ")
    assert masked.endswith(" is invalid")
