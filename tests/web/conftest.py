"""Clients for the API and the dashboard."""

from __future__ import annotations

import pytest
from flask.testing import FlaskClient
from sqlalchemy import Engine

from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.web import Role, auth, create_app
from tests.support.dashboard import api
from tests.support.web import CSRF_TOKEN

__all__ = ["api"]


@pytest.fixture
def client(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> FlaskClient:
    """An anonymous client with write access and a CSRF cookie, whose actions do not wait for locked jobs."""
    monkeypatch.setattr(bulk, "RETRY_DELAYS", ())
    client = create_app(engine, anonymous=Role.WRITE).test_client()
    client.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)
    return client
