"""Behind a pooler, nothing that the worker does outlasts a transaction. A proxy stands in for PgBouncer."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
from sqlalchemy import URL, Engine, func, select, text
from sqlalchemy.orm import Session

from sqlalchemy_brooq.db.private import PrivateConnection
from tests.support.engines import make_engine
from tests.support.proxies import with_made_up_pid
from tests.support.queues import MakeQueue
from tests.support.waiting import WAIT_TIMEOUT, eventually

CHECK_INTERVAL = text("SHOW client_connection_check_interval")


@pytest.fixture
def pooled(database_url: URL) -> Iterator[Engine]:
    """An engine with one connection, which seems to lead to a pooler."""
    with with_made_up_pid(database_url) as url:
        engine = make_engine(url, pool_size=1, max_overflow=0)
        yield engine
        engine.dispose()


def test_private_connection_leaves_no_session_state(pooled: Engine) -> None:
    session_state = """SELECT name FROM pg_settings WHERE source = 'session' AND setting <> reset_val
    UNION ALL SELECT name FROM pg_prepared_statements"""
    with closing(PrivateConnection(pooled)) as connection:
        connection.use_generic_plans()

        for _ in range(10):  # psycopg prepares a statement that is repeated
            assert connection.fetch_all(select(func.current_setting("statement_timeout")), {}, timeout=10) == [("9s",)]

        with connection.driver(timeout=WAIT_TIMEOUT) as driver:
            assert driver.execute(session_state).fetchall() == []


def test_worker_polls_and_leaves_no_session_state(
    pooled: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    queue = make_queue(pooled)

    @queue.task(transactional=True, keep_result=True)
    def read_interval(session: Session) -> str:
        return str(session.scalar(CHECK_INTERVAL))

    with queue:
        eventually(lambda: "polls instead of listening" in caplog.text)
        assert queue.result(queue.enqueue(read_interval.job()).id, "1m") == "250ms"
        with pooled.connect() as connection:
            assert connection.scalar(CHECK_INTERVAL) == "0"
