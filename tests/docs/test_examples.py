"""The example applications in ``docs/examples``."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any
from uuid import UUID

import httpx
import pytest
from sqlalchemy import URL, Engine, text
from sqlalchemy.orm import scoped_session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.cli_app import UNREACHABLE_SHOP_URL
from tests.support.commands import environment, invoke, render_url
from tests.support.processes import ROOT
from tests.support.queues import count_by_state, count_rows
from tests.support.scripts import EXAMPLES
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


@pytest.mark.slow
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


@pytest.mark.parametrize("example", ["plain", "flask_app", "fastapi_app"])
def test_example_imports_without_database(example: str) -> None:
    result = invoke("config", f"{example}:queue", cwd=EXAMPLES, DATABASE_URL=UNREACHABLE_SHOP_URL)

    assert result.code == 0, result.err


# -- Flask

flask_app = pytest.mark.parametrize("example", ["flask_app"], indirect=True)


@pytest.fixture
def flask_queue(example: ModuleType) -> Iterator[brooq.Queue]:
    created = example.app.test_cli_runner().invoke(args=["create-tables"])
    assert created.exit_code == 0, created.output
    yield example.queue
    example.queue.close()
    with example.app.app_context():
        example.db.engine.dispose()


@flask_app
def test_flask_request_enqueues_and_handler_has_app_context(
    example: ModuleType, flask_queue: brooq.Queue, engine: Engine, capsys: pytest.CaptureFixture[str]
) -> None:
    client = example.app.test_client()

    assert client.post("/orders", json={"customer": ""}).status_code == 422
    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)
    number = client.post("/orders", json={"customer": "Ada"}).get_json()["id"]
    assert client.get(f"/orders/{number}").get_json() == {"customer": "Ada", "confirmation": None}

    with flask_queue:
        eventually(lambda: count_by_state(engine) == {"done": 2})
    assert client.get(f"/orders/{number}").get_json()["confirmation"] == "The Shop thanks Ada"
    assert capsys.readouterr().out == "to Ada: The Shop thanks Ada\n"


@flask_app
def test_flask_queue_session_is_separate_from_db_session(
    example: ModuleType, flask_queue: brooq.Queue, engine: Engine
) -> None:
    order, db = example.Order, example.db
    with example.app.app_context():
        db.session.add(order(customer="waits"))
        with flask_queue.begin() as session:
            assert type(session) is type(db.session())
            assert session is not db.session()
            session.add_all([order(customer="Ada"), Job("email.send", {"order_id": 1})])
        assert (count_rows(engine, "orders"), count_rows(engine, "job")) == (1, 1)
        assert len(db.session.new) == 1
        with pytest.raises(ZeroDivisionError), flask_queue.begin() as session:
            session.add_all([order(customer="Bob"), Job("email.send", {"order_id": 2})])
            _ = 1 / 0
        db.session.commit()

    assert (count_rows(engine, "orders"), count_rows(engine, "job")) == (2, 1)


@flask_app
def test_flask_handlers_get_separate_db_sessions(example: ModuleType, flask_queue: brooq.Queue, engine: Engine) -> None:
    seen: list[Any] = []

    def forgetful(claim: brooq.Claim) -> None:
        seen.append(example.db.session())
        example.db.session.add(example.Order(customer="never committed"))
        example.db.session.flush()
        claim.chain(Job("chained"))  # written by the queue's session

    flask_queue.register("forgetful", forgetful)
    flask_queue.register("chained", lambda claim: None)
    with example.app.app_context():
        brooq.enqueue_many(example.db.session, [Job("forgetful"), Job("forgetful")])
        assert isinstance(example.db.session, scoped_session)
        seen.append(example.db.session())
        example.db.session.commit()

    with flask_queue:
        eventually(lambda: count_by_state(engine) == {"done": 4})

    assert len({id(session) for session in seen}) == 3
    assert count_rows(engine, "orders") == 0


# -- FastAPI

fastapi_app = pytest.mark.parametrize("example", ["fastapi_app"], indirect=True)


@fastapi_app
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


@fastapi_app
def test_abegin_uses_session_factory(example: ModuleType, engine: Engine) -> None:
    async def main() -> UUID:
        async with example.engine.begin() as connection:
            await connection.run_sync(example.Base.metadata.create_all)
        async with example.queue.abegin() as session:
            order = example.Order(customer="Ada")
            session.add(order)
            await session.flush()
            job = Job("order.confirm", {"order_id": order.id})
            session.add(job)
        assert job.state == "pending"  # the factory's sessions don't expire
        with pytest.raises(ZeroDivisionError):
            async with example.queue.abegin() as session:
                session.add_all([example.Order(customer="Bob"), Job("order.confirm")])
                await session.flush()
                _ = 1 / 0
        await example.engine.dispose()
        return job.id

    job_id = asyncio.run(main())

    assert job_row(engine, job_id)["state"] == "pending"
    assert (count_rows(engine, "orders"), count_rows(engine, "job")) == (1, 1)


# -- projects with tests of their own


@pytest.mark.slow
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
