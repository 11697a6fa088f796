"""A forked child neither uses nor closes its parent's connections."""

from __future__ import annotations

import pytest
from sqlalchemy import URL, Engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.queue import queue_state
from tests.support.forks import forked
from tests.support.queues import MakeQueue

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")  # its children do nothing with threads


def test_async_engine_pool_is_not_shared(make_queue: MakeQueue, async_engine_url: URL) -> None:
    async_engine = create_async_engine(async_engine_url)
    queue = make_queue(async_engine)
    inherited = queue_state(queue).worker_engine()
    with inherited.connect() as connection:
        pooled = connection.scalar(text("SELECT pg_backend_pid()"))

    def child() -> None:
        with inherited.connect() as connection:
            assert connection.scalar(text("SELECT pg_backend_pid()")) != pooled
        assert async_engine.sync_engine.pool is not pool

    pool = async_engine.sync_engine.pool
    with forked(child):
        pass

    with inherited.connect() as connection:
        assert connection.scalar(text("SELECT pg_backend_pid()")) == pooled
    queue.close()


def test_closing_connection_in_child_does_not_affect_parent(engine: Engine) -> None:
    private = PrivateConnection(engine)

    def child() -> None:
        private.detach_after_fork()
        private.drop()

    with private.transaction(timeout=10) as connection:
        connection.execute(text("INSERT INTO job (topic) VALUES ('t')"))
        with forked(child):
            pass

    private.close()
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM job")) == 1
