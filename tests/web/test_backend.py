"""The audit log, client-side timeouts and the cache."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from datetime import timedelta
from threading import Event
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, event, func, literal, select

from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.admin.jobs import QueryTimeout
from sqlalchemy_brooq.db.connection import CONNECT_TIMEOUT
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.web import Grant, Role, auth, backend, create_app
from sqlalchemy_brooq.web.backend import CACHE_TTL, Backend, Cache, DatabaseUnavailableError
from tests.support.proxies import muted
from tests.support.rows import insert_jobs
from tests.support.web import (
    CSRF_HEADERS,
    CSRF_TOKEN,
    OFFLINE_ENGINE,
    ApiClient,
)

SECOND = timedelta(seconds=1)


@pytest.fixture
def freezable_engine(database_url: URL) -> Iterator[tuple[Engine, Event]]:
    """An engine, and an event that makes its server stop responding."""
    with muted(database_url) as (url, frozen):
        engine = create_engine(url)
        yield engine, frozen
        engine.dispose()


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
    assert (second.user, second.event, second.count) == ("token at 127.0.0.1", "canceled", 3)  # type: ignore[attr-defined]
    assert vars(second)["target"] in second.getMessage()
    assert third.count == 0  # type: ignore[attr-defined]
    assert "secret" not in caplog.text


def test_each_batch_is_audited(
    engine: Engine, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq.web.audit")
    monkeypatch.setattr(bulk, "BATCH_SIZE", 2)
    ids = [*map(str, sorted(insert_jobs(engine, "pending", count=3)))]
    api = ApiClient(engine)

    api.post("jobs/cancel", {"ids": ids})
    api.post("jobs/replay", {"filter": {"states": ["canceled"]}, "expected": 3})

    assert [record.getMessage().removeprefix("token at 127.0.0.1 ") for record in caplog.records] == [
        f"canceled 2: {', '.join(ids)}",
        "canceled 1: (continued)",
        "replayed 2: states=canceled",
        "replayed 1: states=canceled",
    ]


def test_user_name_cannot_inject_log_lines(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq.web.audit")
    app = create_app(OFFLINE_ENGINE, authorize=lambda _: Grant(Role.WRITE, "eve\n2026-12-01 INFO root canceled"))
    browser = app.test_client()
    browser.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)

    browser.post("/api/jobs/cancel", json={"ids": []}, headers=CSRF_HEADERS)

    (record,) = caplog.records
    assert "\n" not in record.getMessage()


def test_frozen_server_times_out_and_recovers(
    freezable_engine: tuple[Engine, Event], monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, frozen = freezable_engine
    api = ApiClient(engine, statement_timeout="30s")
    api.get("holders")
    frozen.set()

    with monkeypatch.context() as patch:  # one second for this request only: the others may be slow
        patch.setattr("sqlalchemy_brooq.web.backend.CLIENT_TIMEOUT_MARGIN", timedelta(seconds=-29))
        assert api.get("holders", 503)["detail"] == "Could not connect to the database."
    frozen.clear()
    assert api.get("holders") == {"holders": []}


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

    monkeypatch.setattr(backend, "MAX_CACHE_ENTRIES", 3)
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


def test_audit_log_needs_no_logging_configuration(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    ApiClient(engine).post("topics/mail/pause")

    assert caplog.messages == ["token at 127.0.0.1 paused 1: topics=mail"]


@pytest.mark.parametrize(("waiting", "enable_seqscan"), [(59, "off"), (60, "on")])
def test_huge_backlog_may_be_counted_by_a_table_scan(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, waiting: int, enable_seqscan: str
) -> None:
    monkeypatch.setattr(backend, "MAX_VOLUME", 60)
    setting = func.current_setting("enable_seqscan").label("replayed_last_hour")
    monkeypatch.setattr(stats_sql, "replayed_last_hour", lambda _: select(literal("t").label("topic"), setting))
    insert_jobs(engine, "pending", count=waiting)

    (topic,) = Backend(engine, timedelta(seconds=30)).list_topics()

    assert str(topic.replayed_last_hour) == enable_seqscan
