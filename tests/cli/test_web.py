"""The ``web`` command: its options, its errors and its server."""

from __future__ import annotations

import re
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from flask import Flask
from sqlalchemy import Engine

from sqlalchemy_brooq.cli.web import bind_server
from sqlalchemy_brooq.web import Role, create_app
from tests.support.commands import COMMAND, RunningWorker, brooq_worker, command_after, invoke, render_url
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT
from tests.support.web import OFFLINE_ENGINE, OPENAPI_PATH, READ_TOKEN, TOKEN, bearer

INVALID_OPTIONS: dict[str, tuple[tuple[str, ...], dict[str, str], str]] = {
    "no token": ((), {}, "no token: set QUEUE_API_TOKEN"),
    "public": (("--listen", "0.0.0.0:0"), {"QUEUE_API_TOKEN": TOKEN}, "--listen: '0.0.0.0' is not a loopback"),
    "public, no token": (("--listen", "[::]:0"), {"QUEUE_ALLOW_PUBLIC": "1"}, "no token"),
    "public, anonymous": (
        ("--listen", "0.0.0.0:0", "--anonymous", "read"),
        {"QUEUE_ALLOW_PUBLIC": "1", "QUEUE_API_TOKEN": TOKEN},
        "--anonymous requires a loopback address",
    ),
    "proxy, anonymous": (("--trust-proxy", "127.0.0.1", "--anonymous", "read"), {}, "--anonymous requires a loopback"),
    "public, short token": (
        ("--listen", "0.0.0.0:0"),
        {"QUEUE_ALLOW_PUBLIC": "1", "QUEUE_API_TOKEN": "x" * 15},
        "tokens must have at least 16 characters",
    ),
    "proxy, short token": (
        ("--trust-proxy", "127.0.0.1"),
        {"QUEUE_API_TOKEN": "x" * 15},
        "tokens must have at least 16 characters",
    ),
    "any proxy": (("--trust-proxy", "*"), {"QUEUE_API_TOKEN": TOKEN}, "--trust-proxy: '*' does not appear"),
    "proxy host name": (
        ("--trust-proxy", "proxy"),
        {"QUEUE_API_TOKEN": TOKEN},
        "--trust-proxy: 'proxy' does not appear",
    ),
    "port only": (("--listen", "8091"), {}, "--listen: '8091' is not host:port"),
    "no file": (("--read-token-file", "nowhere"), {}, "--read-token-file: cannot read nowhere"),
    "empty file": (("--read-token-file", "/dev/null"), {}, "--read-token-file: /dev/null is empty"),
}


SHOP = """
import os
import sqlalchemy as sa
import sqlalchemy_brooq as brooq

queue = brooq.Queue(sa.create_engine(os.environ["SHOP_URL"]), brooq.Config(retention_ttl="5d"))
"""


@pytest.mark.parametrize("case", INVALID_OPTIONS)
def test_invalid_options(case: str) -> None:
    options, variables, reason = INVALID_OPTIONS[case]
    environ: Any = variables

    result = invoke("web", *options, "--database-url", "postgresql://u@127.0.0.1:1/none", **environ)

    assert result.code == 2
    assert result.error.startswith(reason)


def test_unreachable_database_or_missing_table(tmp_path: Path, empty_database_url: Any) -> None:
    down = invoke("web", "--anonymous", "read", cwd=tmp_path, DATABASE_URL="postgresql://u@127.0.0.1:1/none")
    empty = invoke("web", "--anonymous", "read", cwd=tmp_path, DATABASE_URL=render_url(empty_database_url))

    assert (down.code, "Connection refused" in down.error) == (1, True)
    assert (empty.code, "brooq-worker migrate" in empty.error) == (1, True)


class Dashboard(RunningWorker):
    """Runs ``brooq-worker web`` in the background."""

    def __init__(self, *arguments: str, cwd: Path, **variables: str) -> None:
        super().__init__(
            *arguments, cwd=cwd, stdout=None, command=(*COMMAND, "web", "--listen", "127.0.0.1:0"), **variables
        )

    @property
    def address(self) -> tuple[str, int, str]:
        """The host, port and path from the startup banner."""
        match = re.fullmatch(r"the dashboard is at http://([\d.]+):(\d+)(/\S*)", self.announcement())
        assert match, self.out
        return match[1], int(match[2]), match[3]

    def request(self, path: str, method: str = "GET", **headers: str) -> tuple[int, dict[str, str], str]:
        """Return the status code, headers and body of the response."""
        host, port, _ = self.address
        connection = HTTPConnection(host, port, timeout=10)
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        body = response.read().decode()
        connection.close()
        return response.status, dict(response.getheaders()), body


@pytest.mark.extended
def test_serves_with_token_until_sigterm(engine: Engine, tmp_path: Path) -> None:
    (job_id,) = insert_jobs(engine, "pending", payload='\'{"card": {"number": 1}}\'')
    (tmp_path / "token").write_text(f"{READ_TOKEN}\n")
    options: tuple[str, ...] = ("--mask", "card.number", "--read-token-file", "token", "--statement-timeout", "30s")
    options += ("--job-link", "Logs=https://logs.example/?q={id}")
    variables: Any = {"DATABASE_URL": render_url(engine.url), "QUEUE_API_TOKEN": TOKEN}
    with Dashboard(*options, cwd=tmp_path, **variables) as dashboard:
        assert dashboard.request("/api/jobs")[0] == 401
        code, headers, body = dashboard.request(f"/api/jobs/{job_id}", **bearer(READ_TOKEN))
        assert (code, '"number": "\\u2022' in body) == (200, True)
        assert f"https://logs.example/?q={job_id}" in dashboard.request(f"/jobs/{job_id}", **bearer())[2]
        assert "waitress" not in str(headers).lower()
        assert dashboard.request(f"/api/jobs/{job_id}/cancel", "POST", **bearer(READ_TOKEN))[0] == 403
        assert dashboard.request(f"/api/jobs/{job_id}/cancel", "POST", **bearer())[0] == 200
        assert f"sqlalchemy_brooq.web.audit: token at 127.0.0.1 canceled 1: {job_id}\n" in dashboard.err
        assert dashboard.request("/login", "POST", **{"Content-Length": str(1 << 30)})[0] == 413
        assert dashboard.request("/login", Cookie="x" * 70_000)[0] == 431
        host, port, _ = dashboard.address
        busy = brooq_worker("web", "--listen", f"{host}:{port}", cwd=tmp_path, **variables)
        assert busy.code == 2
        assert busy.error.startswith(f"cannot listen on {host}:{port}: Address already in use")
        with socket.create_connection((host, port)):  # an idle connection must not delay the exit
            assert dashboard.end(signal.SIGTERM) == 0


@pytest.mark.extended
def test_uses_database_and_settings_of_queue(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    variables = {"SHOP_URL": render_url(engine.url), "QUEUE_API_TOKEN": "local", "QUEUE_RETENTION_TTL_DEAD": "9d"}
    with Dashboard("shop:queue", "--read-only", "--log-format", "json", cwd=tmp_path, **variables) as dashboard:
        code, _, body = dashboard.request("/api/retention", **bearer("local"))
        assert (code, f'"done": {5 * 86_400}.0, "dead": {9 * 86_400}.0' in body) == (200, True)
        assert dashboard.request("/api/jobs/cancel", "POST", **bearer("local"))[0] == 403
        assert dashboard.end(signal.SIGINT) == 0


@pytest.mark.extended
def test_forwarded_headers_require_trusted_proxy(engine: Engine, tmp_path: Path) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    variables = {"DATABASE_URL": render_url(engine.url), "QUEUE_API_TOKEN": TOKEN}
    forwarded = {"X-Forwarded-For": "10.0.0.9", "X-Forwarded-Proto": "https", "X-Forwarded-Host": "jobs.example"}
    path = f"/queue/api/jobs/{job_id}/cancel"
    with Dashboard("--prefix", "/queue", "--trust-proxy", "127.0.0.1", cwd=tmp_path, **variables) as dashboard:
        assert dashboard.address[2] == "/queue/"
        assert dashboard.request(path, "POST", **bearer(), **forwarded)[0] == 200
        assert "token at 10.0.0.9 canceled" in dashboard.err
    with Dashboard("--prefix", "/queue", cwd=tmp_path, **variables) as dashboard:
        assert dashboard.request(path, "POST", **bearer(), **forwarded)[0] == 200
        assert "token at 127.0.0.1 canceled" in dashboard.err


@pytest.mark.extended
def test_anonymous_access_is_local_only(engine: Engine, tmp_path: Path) -> None:
    with Dashboard("--anonymous", "read", cwd=tmp_path, DATABASE_URL=render_url(engine.url)) as dashboard:
        assert dashboard.request("/api/jobs")[0] == 200
        assert dashboard.request("/api/jobs", Host="evil.example")[0] == 403
        assert dashboard.request("/api/jobs", **{"X-Forwarded-For": "10.0.0.9"})[0] == 403


@pytest.mark.extended
@pytest.mark.parametrize("module", ["flask", "waitress"])
def test_command_without_extra(engine: Engine, tmp_path: Path, module: str) -> None:
    command = command_after(f"import sys; sys.modules[{module!r}] = None")

    result = brooq_worker(
        *("web", "--anonymous", "read", "--listen", "127.0.0.1:0"),
        cwd=tmp_path,
        command=command,
        DATABASE_URL=render_url(engine.url),
    )

    assert result.code == 1
    assert result.error.startswith("missing dependency")
    assert all(f" '{name}>=" in result.error for name in ("flask", "a2wsgi", "waitress"))
    assert "sqlalchemy-brooq[" not in result.error
    assert result.error.count("pip install") == 1


@contextmanager
def serving(app: Flask, proxy: str | None = None) -> Iterator[Callable[..., int]]:
    """Run the command's server in a thread, and yield a function that returns the status of a request."""
    sockets: dict[int, Any] = {}
    server = bind_server(app, "127.0.0.1", 0, proxy=proxy, map=sockets)
    thread = threading.Thread(target=server.run)
    thread.start()

    def request(headers: dict[str, str]) -> int:
        with closing(HTTPConnection("127.0.0.1", int(server.effective_port), timeout=WAIT_TIMEOUT)) as connection:
            connection.request("GET", OPENAPI_PATH, headers=headers)
            return connection.getresponse().status

    try:
        yield request
    finally:
        server.task_dispatcher.shutdown()
        opened = list(sockets.values())
        server.trigger.pull_trigger(sockets.clear)  # ends the loop
        thread.join()
        for each in opened:
            each.close()


@pytest.mark.parametrize(("proxy", "client"), [("127.0.0.1", "10.0.0.9"), ("10.0.0.1", "127.0.0.1")])
def test_server_trusts_only_the_named_proxy(caplog: pytest.LogCaptureFixture, proxy: str, client: str) -> None:
    with serving(create_app(OFFLINE_ENGINE, token=TOKEN), proxy) as request:
        assert request({**bearer("guess"), "X-Forwarded-For": "10.0.0.9"}) == 401

    assert f"rejected a bearer token from {client}" in caplog.messages


def test_server_does_not_take_a_proxied_request_for_a_local_one() -> None:
    with serving(create_app(OFFLINE_ENGINE, anonymous=Role.READ)) as request:
        assert request({}) == 200
        assert request({"X-Forwarded-For": "10.0.0.9"}) == 403


def test_server_limits_the_size_of_requests() -> None:
    with serving(create_app(OFFLINE_ENGINE, token=TOKEN)) as request:
        assert request({"Content-Length": str(3 << 20)}) == 413  # without waiting for the body
