"""Engines and databases with uncommon settings."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from psycopg import sql
from sqlalchemy import URL, NullPool, create_engine, event, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from tests.support.commands import invoke
from tests.support.databases import Admin, fresh_database
from tests.support.queues import MakeQueue, add_jobs, count_by_state
from tests.support.steps import throw
from tests.support.sync_async import MakeHarness
from tests.support.waiting import eventually, job_row

pytestmark = pytest.mark.extended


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


@pytest.mark.parametrize(("client_encoding", "transactional"), [("latin1", False), ("utf8", False), ("utf8", True)])
def test_text_that_the_encoding_lacks_does_not_change_an_outcome(
    admin: Admin, server_url: URL, make_queue: MakeQueue, client_encoding: str, *, transactional: bool
) -> None:
    def handle(claim: brooq.Claim, session: object = None) -> str:
        claim.progress(1, 2, message="5 €")
        if not transactional:
            with suppress(brooq.StepFailed):
                claim.step("handled", throw, brooq.FailJob("5 €"))
            claim.step("next", int)
        if claim.payload != "return":
            raise {"cancel": brooq.CancelJob, "fail": brooq.FailJob, "error": ValueError}[claim.payload]("5 €")
        return "5 €"

    with fresh_database(admin, server_url, template="template0") as url:
        name = sql.Identifier(url.database or "")
        admin.execute(sql.SQL("DROP DATABASE {}").format(name))
        admin.execute(sql.SQL("CREATE DATABASE {} TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'").format(name))
        migrate(url)
        engine = create_engine(url.update_query_dict({"client_encoding": client_encoding}), poolclass=NullPool)
        queue = make_queue(engine)
        queue.register("t", handle, transactional=transactional, keep_result=True, backoff=["1h"])
        add_jobs(engine, *(brooq.Job("t", payload) for payload in ("cancel", "fail", "error", "return")))
        queue.register("step", lambda claim: claim.step("price", lambda: "5 €"), backoff=["1h"])
        (step,) = add_jobs(engine, brooq.Job("step"))

        with queue:
            eventually(lambda: count_by_state(engine) == {"canceled": 1, "dead": 2, "failed": 1, "done": 1})

        with engine.connect() as connection:
            columns = "last_error, attempts, progress ->> 'message'"
            rows = connection.execute(text(f"SELECT {columns} FROM job WHERE topic = 't' ORDER BY id"))
            errors = [rf"{name}: 5 \u20ac" for name in ("CancelJob", "FailJob", "ValueError")]
            assert list(map(tuple, rows)) == [*((error, 1, r"5 \u20ac") for error in errors), (None, 1, None)]
        assert "step 'price' has run, but cannot be stored" in job_row(engine, step)["last_error"]
