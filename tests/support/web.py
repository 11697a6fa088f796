"""Test clients for the dashboard and the API."""

from __future__ import annotations

from typing import Any, Final

from flask import Flask
from flask.testing import FlaskClient
from jinja2.bccache import Bucket, BytecodeCache
from sqlalchemy import Engine, create_engine
from werkzeug.test import TestResponse

from sqlalchemy_brooq.web import create_app

TOKEN: Final = "s3cr3t-tökén-0123456"  # noqa: S105
READ_TOKEN: Final = "look-but-do-not-touch"  # noqa: S105
OFFLINE_ENGINE = create_engine("postgresql+psycopg://u@127.0.0.1:1/none")
OPENAPI_PATH = "/api/openapi.json"
STATEMENT_TIMEOUT: Final = "30s"
"""A busy machine can exceed the dashboard's default with any statement."""
CSRF_TOKEN = "x" * 22
CSRF_HEADERS = {"X-CSRF-Token": CSRF_TOKEN}


class SharedTemplates(BytecodeCache):
    """Compiled templates for all applications in this process. Each test creates one, and would compile them again."""

    def __init__(self) -> None:
        self._code: dict[tuple[str, str], Any] = {}

    def load_bytecode(self, bucket: Bucket) -> None:
        bucket.code = self._code.get((bucket.key, bucket.checksum))

    def dump_bytecode(self, bucket: Bucket) -> None:
        self._code[bucket.key, bucket.checksum] = bucket.code


Flask.jinja_options = {"bytecode_cache": SharedTemplates()}


def bearer(token: str = TOKEN) -> dict[str, str]:
    """Return an Authorization header, decoded as Latin-1 like all WSGI headers."""
    return {"Authorization": f"Bearer {token}".encode().decode("latin-1")}


class ApiClient:
    """An authenticated client that checks the status and format of each response. Paths are relative to /api/."""

    def __init__(self, app: Flask | Engine, token: str = TOKEN, **options: Any) -> None:
        options.setdefault("statement_timeout", STATEMENT_TIMEOUT)
        self.app = create_app(app, token=TOKEN, read_token=READ_TOKEN, **options) if isinstance(app, Engine) else app
        self._client: FlaskClient = self.app.test_client()
        self._headers = bearer(token)

    def get(self, path: str, code: int = 200) -> Any:
        """Send a GET request and return the decoded body."""
        return self._decode(self._client.get(f"/api/{path}", headers=self._headers), code)

    def post(self, path: str, body: Any = None, code: int = 200, **request: Any) -> Any:
        """Send *body* as JSON and return the decoded response."""
        options = {"json": body, **request} if body is not None else request
        return self._decode(self._client.post(f"/api/{path}", headers=self._headers, **options), code)

    def get_page(self, path: str) -> str:
        """Return the HTML of the dashboard page at the absolute *path*."""
        response = self._client.get(path, headers=self._headers)
        assert response.status_code == 200, response.text
        return response.text

    def get_error(self, path: str, code: int = 422) -> str:
        """Return the error message of a GET request."""
        return str(self.get(path, code)["detail"])

    def list_ids(self, query: str = "") -> list[str]:
        """Return the IDs of the matching jobs from all pages."""
        result: list[str] = []
        after = ""
        while True:
            page = self.get(f"jobs?{query}{after}")
            result += (job["id"] for job in page["jobs"])
            if page["next"] is None:
                return result
            after = f"&after={page['next']}"

    def _decode(self, response: TestResponse, code: int) -> Any:
        assert response.status_code == code, response.text
        assert response.mimetype == ("application/json" if code < 400 else "application/problem+json")
        assert code < 400 or "Traceback" not in response.text
        result = response.get_json()
        if code >= 400:
            assert result.keys() == {"type", "title", "status", "detail"}
            assert result["status"] == code
        return result


def make_client(**options: Any) -> FlaskClient:
    return create_app(options.pop("source", OFFLINE_ENGINE), **options).test_client()


def get_status(client: FlaskClient, path: str = OPENAPI_PATH, **request: Any) -> int:
    return client.get(path, **request).status_code
