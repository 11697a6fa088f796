"""Which schemas a notification wakes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, create_engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.schema import with_schema
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.worker.services.dispatcher import Dispatcher
from tests.support.queues import MakeQueue, add_jobs
from tests.support.recording import capture_notifications
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


SCHEMA = "Tea-" + "x" * 59  # needs quotes, and is too long for a channel name
Select = Callable[[Engine, str], Engine]


@pytest.fixture(autouse=True)
def schemas(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 600.0)
    for schema in (SCHEMA, "books"):
        with engine.begin() as connection:
            connection.execute(text(f'CREATE SCHEMA "{schema}"'))
        migrate(with_schema(engine, schema))


def with_path(engine: Engine, schema: str) -> Engine:
    options = f'-csearch_path=pg_catalog,"{schema}"'
    return create_engine(engine.url, poolclass=NullPool, connect_args={"options": options})


@pytest.mark.parametrize(
    ("producer", "worker"), [(with_schema, with_path), (with_path, with_schema), (with_schema, with_schema)]
)
def test_only_own_schema_is_woken(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch, producer: Select, worker: Select
) -> None:
    woken: list[Any] = []
    monkeypatch.setattr(Dispatcher, "check_for_jobs", lambda _, topics=("listening",): woken.extend(topics))
    queue = make_queue(worker(engine, SCHEMA))
    in_process = producer is worker
    if not in_process:
        monkeypatch.setattr(notify, "subscribe", lambda _: lambda: None)
    for topic in ("own", "other", "plain"):
        queue.register(topic, lambda claim: None)
    queue.start()
    eventually(lambda: woken)

    add_jobs(producer(engine, "books"), brooq.Job("own"), brooq.Job("other"))
    add_jobs(engine, brooq.Job("other"))
    add_jobs(producer(engine, SCHEMA), brooq.Job("own"))
    with engine.begin() as connection:
        connection.execute(text(f"NOTIFY \"brooq.{SCHEMA}\", 'plain'"))

    eventually(lambda: "plain" in woken)
    assert woken == ["listening", *["own"] * (1 + in_process), "plain"]


def test_engine_that_switches_search_path_is_not_throttled(engine: Engine) -> None:
    with capture_notifications(engine.url) as notifications:
        for schema, topic in [("books", "first"), (SCHEMA, "second"), ("public", "second")]:
            with engine.begin() as connection:
                connection.execute(text(f'SET LOCAL search_path = "{schema}"'))
                brooq.enqueue(connection, brooq.Job(topic))

        assert notifications() == ["second"]
