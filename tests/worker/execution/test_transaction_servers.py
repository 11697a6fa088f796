"""Transactional handlers with two-phase commit, which needs a server of its own."""

from __future__ import annotations

import pytest
from sqlalchemy import NullPool, create_engine

from sqlalchemy_brooq.migrations import migrate
from tests.support.local_postgres import LocalPostgres
from tests.support.queues import MakeQueue, count_rows
from tests.support.session_actions import WRITES, connect, run_actions
from tests.support.transaction_cases import Note

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_two_phase_session_can_write_to_second_bind(make_queue: MakeQueue, driver: str) -> None:
    with LocalPostgres(durable=False, settings={"max_prepared_transactions": "4"}) as server:
        engine = create_engine(server.url(), poolclass=NullPool)
        migrate(engine)
        Note.metadata.create_all(engine)

        results = run_actions(
            engine, make_queue, driver, WRITES, binds={Note: connect(engine.url, driver)}, twophase=True
        )

        assert results == dict.fromkeys(WRITES, "done")
        assert count_rows(engine, "note") == len(WRITES)
