"""The examples in the docs that mount the dashboard in Flask, FastAPI, Litestar and Django."""

from __future__ import annotations

import asyncio
from types import ModuleType
from typing import Any

import httpx
import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.waiting import job_row
from tests.support.web import CSRF_HEADERS, CSRF_TOKEN

pytestmark = pytest.mark.slow


def assert_access(client: Any, engine: Engine, *, can_write: bool) -> None:
    """Read and cancel a job as a user of the host application."""
    with engine.begin() as connection:
        enqueued = brooq.enqueue(connection, brooq.Job("t", {"password": "hidden"}))
    job = f"/queue/api/jobs/{enqueued.id}"

    response = client.get(job)
    assert (response.status_code, response.json()["payload"]) == (200, {"password": "•••"})
    document = client.get("/queue/api/openapi.json").json()
    assert document["servers"] == [{"url": "/queue"}]
    assert client.post(f"{job}/cancel").status_code == 403
    code = client.post(f"{job}/cancel", headers=CSRF_HEADERS).status_code
    assert code == (200 if can_write else 403)
    assert job_row(engine, enqueued.id)["state"] == ("canceled" if can_write else "pending")


class AsgiClient:
    """A sync client for an ASGI application."""

    def __init__(self, application: Any, **cookies: str) -> None:
        self._application = application
        self._cookies = {"brooq_csrf": CSRF_TOKEN, **cookies}

    def get(self, path: str) -> httpx.Response:
        return asyncio.run(self._request("GET", path))

    def post(self, path: str, **request: Any) -> httpx.Response:
        return asyncio.run(self._request("POST", path, **request))

    async def _request(self, method: str, path: str, **request: Any) -> httpx.Response:
        transport = httpx.ASGITransport(app=self._application)
        async with httpx.AsyncClient(
            transport=transport, base_url="http://shop.example", cookies=self._cookies
        ) as client:
            response = await client.request(method, path, **request)
            self._cookies |= dict(client.cookies)
            return response


def wsgi_client(application: Any) -> httpx.Client:
    client = httpx.Client(transport=httpx.WSGITransport(app=application), base_url="http://shop.example")
    client.cookies.set("brooq_csrf", CSRF_TOKEN, domain="shop.example")
    return client


@pytest.mark.parametrize("example", ["dashboard_flask"], indirect=True)
def test_mount_in_flask(example: ModuleType, engine: Engine) -> None:
    for user, can_write in (("ada", True), ("bob", False)):
        client = wsgi_client(example.app)
        assert client.get("/queue/api/topics").status_code == 403
        assert client.post("/login", data={"user": user}).status_code == 302
        assert_access(client, engine, can_write=can_write)
    assert client.post("/login", data={"user": "eve"}).status_code == 302
    assert client.get("/queue/api/topics").status_code == 403
    assert client.get("/elsewhere").status_code == 404


@pytest.mark.parametrize("example", ["dashboard_fastapi"], indirect=True)
def test_mount_in_fastapi(example: ModuleType, engine: Engine) -> None:
    for user, can_write in (("ada", True), ("bob", False)):
        client = AsgiClient(example.app)
        assert client.get("/queue/api/topics").status_code == 403
        assert client.post("/login", params={"user": user}).status_code == 303
        assert_access(client, engine, can_write=can_write)
    forged = AsgiClient(example.app, user="forged")
    assert forged.get("/queue/api/topics").status_code == 403
    asyncio.run(example.engine.dispose())


@pytest.mark.parametrize("example", ["dashboard_litestar"], indirect=True)
def test_mount_in_litestar(example: ModuleType, engine: Engine) -> None:
    for user, can_write in (("ada", True), ("bob", False)):
        client = AsgiClient(example.app)
        assert client.get("/queue/api/topics").status_code == 403
        assert client.post("/login", params={"user": user}).status_code == 303
        assert_access(client, engine, can_write=can_write)
    assert client.get("/queue").headers["location"].endswith("/queue/")
    assert 'href="/queue/static/app.css' in client.get("/queue/").text
    assert client.get("/queue/static/app.css").status_code == 200
    assert client.get("/queued").status_code == 404


@pytest.mark.parametrize("example", ["dashboard_django"], indirect=True)
def test_mount_in_django(example: ModuleType, engine: Engine) -> None:
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from django.db import connections
    from django.test import Client

    call_command("migrate", verbosity=0)
    for is_admin in (True, False):
        user = User.objects.create_user(f"ada-{is_admin}", is_staff=True, is_superuser=is_admin)
        login = Client()
        login.force_login(user)
        client = wsgi_client(example.application)
        assert client.get("/queue/api/topics").status_code == 403
        client.cookies.set("sessionid", login.cookies["sessionid"].value, domain="shop.example")
        assert_access(client, engine, can_write=is_admin)
        User.objects.update(is_staff=False)
        assert client.get("/queue/api/topics").status_code == 403
    connections.close_all()
