"""Engines and databases with uncommon settings."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from psycopg import sql
from sqlalchemy import URL, create_engine, event, text

import sqlalchemy_brooq as brooq
from tests.support.commands import invoke
from tests.support.databases import Admin, fresh_database
from tests.support.queues import MakeQueue, count_by_state
from tests.support.sync_async import MakeHarness
from tests.support.waiting import eventually


def test_connect_listener_may_change_settings(make_harness: MakeHarness) -> None:
    harness, zones = make_harness(), []

    @event.listens_for(harness.sync_engine, "connect")
    def set_zone(connection: Any, _: object) -> None:
        cursor = connection.cursor()
        cursor.execute("SET timezone = 'Asia/Tokyo'")  # leaves a transaction open
        cursor.close()

    harness.transactional("t", lambda _, session: zones.append(session.scalar(text("SHOW timezone"))))
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    harness.wait_for_state(job_id, "done")
    assert zones == ["Asia/Tokyo"]


@pytest.fixture(params=["DateStyle", "encoding"])
def unusual_url(request: pytest.FixtureRequest, admin: Admin, server_url: URL) -> Iterator[URL]:
    """A database whose timestamps or strings psycopg cannot decode by default."""
    with fresh_database(admin, server_url, template="template0") as url:
        name = sql.Identifier(url.database or "")
        if request.param == "DateStyle":
            admin.execute(sql.SQL("ALTER DATABASE {} SET datestyle = 'German'").format(name))
        else:
            admin.execute(sql.SQL("DROP DATABASE {}").format(name))
            admin.execute(sql.SQL("CREATE DATABASE {} TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'").format(name))
        yield url


@pytest.mark.slow
def test_unusual_date_style_and_encoding_are_supported(unusual_url: URL, make_queue: MakeQueue) -> None:
    assert invoke("migrate", url=unusual_url).code == 0
    engine = create_engine(unusual_url.update_query_dict({"client_encoding": "utf8"}))
    queue = make_queue(engine)
    queue.handler("t", keep_result=True)(lambda claim: [claim.payload, claim.created_at.isoformat()])
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic, payload) VALUES ('t', '\"grün\"')"))

    with queue:
        eventually(lambda: count_by_state(engine) == {"done": 1})

    engine.dispose()
    for command in ("jobs", "stats", "check"):
        result = invoke(command, url=unusual_url)
        assert result.code == 0, result
