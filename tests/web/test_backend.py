"""The audit log, the timeout for connecting, and the cache."""

from __future__ import annotations

import logging
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, event

from sqlalchemy_brooq.admin.jobs import QueryTimeout
from sqlalchemy_brooq.db.connecting import CONNECT_TIMEOUT
from sqlalchemy_brooq.web import Grant, Role, auth, create_app
from sqlalchemy_brooq.web.backend import Backend
from sqlalchemy_brooq.web.cache import CACHE_TTL, Cache
from sqlalchemy_brooq.web.errors import DatabaseUnavailableError
from tests.support.rows import insert_jobs
from tests.support.web import CSRF_HEADERS, CSRF_TOKEN, OFFLINE_ENGINE, ApiClient, bearer

SECOND = timedelta(seconds=1)


def test_changes_are_audited_without_payload_values(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq.web.audit")
    (job_id,) = insert_jobs(engine, "dead", payload="'\"secret\"'")
    insert_jobs(engine, "pending", count=3, topic="mail", payload='\'{"card": "secret"}\'')
    api = ApiClient(engine)

    api.post(f"jobs/{job_id}/replay")
    api.post("jobs/cancel", {"filter": {"topics": ["mail", "a\nb"], "payload": {"card": "secret"}}, "expected": 9})
    api.post("jobs/cancel", {"filter": {"topics": ["mail"]}, "expected": 0}, 200)
    api.post("jobs/cancel", {"filter": {"topics": ["mail"]}, "dry_run": True})

    first, second, third = caplog.records
    assert first.getMessage() == f"token at 127.0.0.1 replayed 1: {job_id}"
    assert second.getMessage() == (
        r"token at 127.0.0.1 canceled 3: topics=mail,'a\nb' states=pending,processing,failed payload=card"
    )
    assert (second.user, second.brooq_event, second.count) == ("token at 127.0.0.1", "canceled", 3)  # type: ignore[attr-defined]
    assert vars(second)["target"] in second.getMessage()
    assert third.count == 0  # type: ignore[attr-defined]
    assert "secret" not in caplog.text


def test_audit_log_omits_the_search_text(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    form = {"action": "cancel", "everything": "1", "q": "secret", "expected": "1"}

    ApiClient(engine).app.test_client().post("/jobs/bulk", data=form, headers=bearer())

    assert "search=" in caplog.text
    assert "secret" not in caplog.text


def test_user_name_cannot_inject_log_lines(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq.web.audit")
    app = create_app(OFFLINE_ENGINE, authorize=lambda _: Grant(Role.WRITE, "eve\n2026-12-01 INFO root canceled"))
    browser = app.test_client()
    browser.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)

    browser.post("/api/jobs/cancel", json={"ids": []}, headers=CSRF_HEADERS)

    (record,) = caplog.records
    assert "\n" not in record.getMessage()


def test_connect_timeout_does_not_affect_application(database_url: URL) -> None:
    seen: list[Any] = []
    for arguments in ({}, {"connect_timeout": 77}):
        engine = create_engine(database_url, connect_args=arguments)
        dashboard = Backend(engine, SECOND)
        event.listen(engine, "do_connect", lambda *args: seen.append(args[3].get("connect_timeout")))
        dashboard.list_holders()
        engine.dispose()
        engine.connect().close()  # the application's own connection
        engine.dispose()

    assert seen == [CONNECT_TIMEOUT, None, 77, 77]


def test_cache_ttl_starts_after_computation() -> None:
    now = 0.0
    calls = 0

    def compute() -> int:
        nonlocal now, calls
        now += 5
        calls += 1
        return calls

    cache = Cache(lambda: now)

    assert [cache.get("a", SECOND, compute) for _ in range(3)] == [1, 1, 1]
    now += 1
    assert cache.get("a", SECOND, compute) == 2


def test_outage_is_cached_briefly() -> None:
    now = 0.0
    calls = 0

    def compute() -> int:
        nonlocal calls
        calls += 1
        raise DatabaseUnavailableError("down", "at 10.0.0.1")

    cache = Cache(lambda: now)
    for _ in range(3):
        with pytest.raises(DatabaseUnavailableError, match="down"):
            cache.get("a", 100 * SECOND, compute)
    assert calls == 1

    now += CACHE_TTL.total_seconds()
    assert cache.get("a", SECOND, lambda: "back") == "back"


def test_cache_evicts_expired_and_excess_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    cache = Cache(lambda: now)
    for name in "ab":
        cache.get(name, SECOND, str)
    now = 1.0
    cache.get("c", SECOND, str)
    assert {*cache._entries} == {"c"}

    monkeypatch.setattr("sqlalchemy_brooq.web.cache.MAX_CACHE_ENTRIES", 3)
    for name in "defgh":
        cache.get(name, SECOND, str)
        assert len(cache._entries) <= 3


def test_query_timeout_is_cached() -> None:
    def time_out() -> str:
        raise QueryTimeout("too slow")

    cache = Cache(lambda: 0.0)
    for compute in (time_out, lambda: "not called"):
        with pytest.raises(QueryTimeout, match="too slow"):
            cache.get("a", SECOND, compute)
