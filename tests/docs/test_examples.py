"""The example applications in ``docs/examples``. The Flask example is tested with its integration."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import httpx
import pytest
from sqlalchemy import URL, Engine, text

from tests.support.commands import environment, render_url
from tests.support.processes import ROOT
from tests.support.queues import count_by_state, count_rows
from tests.support.scripts import EXAMPLES
from tests.support.waiting import WAIT_TIMEOUT

pytestmark = pytest.mark.slow


def test_plain_script_confirms_order(engine: Engine, database_url: URL) -> None:
    done = subprocess.run(
        [sys.executable, EXAMPLES / "plain.py"],
        env=environment({"DATABASE_URL": render_url(database_url)}),
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )

    assert done.returncode == 0, done.stderr
    # Two threads print, each its text and then the line's end.
    assert sorted(re.findall(r"order \d+|to Ada: thank you", done.stdout)) == ["order 1", "to Ada: thank you"]
    assert count_by_state(engine) == {"done": 2}
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT is_confirmed FROM orders"))


# -- FastAPI


@pytest.mark.parametrize("example", ["fastapi_app"], indirect=True)
def test_fastapi_request_enqueues_and_job_runs(example: ModuleType, engine: Engine) -> None:
    async def main() -> None:
        transport = httpx.ASGITransport(app=example.app)
        async with (
            example.app.router.lifespan_context(example.app),
            httpx.AsyncClient(transport=transport, base_url="http://shop") as client,
        ):
            assert (await client.post("/orders", json={"customer": ""})).status_code == 422
            assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)
            number = (await client.post("/orders", json={"customer": "Ada"})).json()["id"]
            async with asyncio.timeout(10):
                while (shown := (await client.get(f"/orders/{number}")).json())["confirmation"] is None:
                    await asyncio.sleep(0.01)
            assert shown == {"customer": "Ada", "confirmation": "thank you, Ada"}
            assert (await client.get("/orders/404")).status_code == 404
        assert example.queue.health() is None

    asyncio.run(main())

    assert count_by_state(engine) == {"done": 1}


# -- projects with tests of their own


@pytest.mark.parametrize("project", ["testing_flask", "testing_fastapi"])
def test_example_project_tests_pass_and_roll_back(
    project: str, engine: Engine, database_url: URL, installed: Path
) -> None:
    # Starlette's test client warns about its own dependencies.
    strict = ["-W", "error", "-W", "ignore:Using `httpx` with"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-c", os.devnull, "--rootdir=.", "-p", "no:cacheprovider", *strict],
        cwd=EXAMPLES / project,
        env=environment({"DATABASE_URL": render_url(database_url), "PYTHONPATH": f"{installed}:{ROOT}"}),
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)
