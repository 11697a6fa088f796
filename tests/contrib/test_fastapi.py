"""The FastAPI integration."""

from __future__ import annotations

import asyncio

import httpx
import pytest
from fastapi import FastAPI
from sqlalchemy import Engine, NullPool
from sqlalchemy.ext.asyncio import create_async_engine

from sqlalchemy_brooq.contrib.fastapi import lifespan, mount_dashboard
from sqlalchemy_brooq.web import Role
from tests.support.queues import MakeQueue, add_jobs
from tests.support.web import READ_TOKEN


def test_lifespan_runs_tasks_in_the_application_loop_and_can_restart(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(create_async_engine(engine.url, poolclass=NullPool))
    app = FastAPI(lifespan=lifespan(queue))

    @queue.task
    async def which_loop() -> int:
        return id(asyncio.get_running_loop())

    async def serve() -> None:
        async with app.router.lifespan_context(app):
            assert await queue.aresult(add_jobs(engine, which_loop.job())[0]) == await which_loop()
        assert queue.health() is None

    asyncio.run(serve())
    asyncio.run(serve())


@pytest.mark.extended
def test_mounted_dashboard_keeps_its_access_rules(engine: Engine, make_queue: MakeQueue) -> None:
    app, queue = FastAPI(), make_queue(engine)
    mount_dashboard(app, queue, "/closed")
    mount_dashboard(app, queue, "/local", anonymous=Role.WRITE)
    mount_dashboard(app, queue, read_token=READ_TOKEN)

    def request(path: str, method: str = "GET", client: str = "127.0.0.1", **headers: str) -> httpx.Response:
        browser = httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(client, 1)), base_url="http://localhost")
        return asyncio.run(browser.request(method, path, headers=headers))

    assert request("/closed/").status_code == 404
    assert request("/queue/").headers["Location"].startswith("/queue/login")
    assert "/queue/static/" in request("/queue/jobs", Authorization=f"Bearer {READ_TOKEN}").text
    assert request("/queue/jobs", "POST", Authorization=f"Bearer {READ_TOKEN}").status_code == 403
    assert request("/local/jobs").status_code == 200
    assert request("/local/jobs", "POST").status_code == 403  # no CSRF token
    assert request("/local/jobs", client="203.0.113.9").status_code == 403
    assert request("/local/jobs", Via="proxy").status_code == 403
