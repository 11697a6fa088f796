"""Error responses and what they log."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import Engine, create_engine

from sqlalchemy_brooq.web import backend
from tests.support.web import TOKEN, ApiClient, bearer, make_client


def test_connection_details_are_logged_but_not_returned(caplog: pytest.LogCaptureFixture) -> None:
    response = make_client(token=TOKEN).get("/api/topics", headers=bearer())

    assert response.status_code == 503
    assert response.get_json()["detail"] == "Could not connect to the database."
    (record,) = caplog.records
    assert (record.levelname, record.name) == ("WARNING", "sqlalchemy_brooq.web")
    assert "'/api/topics' failed" in record.getMessage()
    assert "127.0.0.1" in record.getMessage()


def test_internal_error_is_logged_but_not_returned(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(*_: Any) -> None:
        raise RuntimeError("secret detail")

    monkeypatch.setattr(backend.Backend, "list_holders", broken)

    assert ApiClient(engine).get_error("holders", 500) == "Internal error. See the server log for details."
    assert "RuntimeError: secret detail" in caplog.text
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [RuntimeError]


def test_missing_table_returns_503(empty_database_url: Any) -> None:
    engine = create_engine(empty_database_url)
    assert 'relation "job" does not exist' in ApiClient(engine).get_error("jobs", 503)
    engine.dispose()


def test_invalid_host_is_a_bad_request(caplog: pytest.LogCaptureFixture) -> None:
    response = make_client(token=TOKEN).get("/", environ_overrides={"HTTP_HOST": "a..b"})

    assert (response.status_code, caplog.records) == (400, [])
