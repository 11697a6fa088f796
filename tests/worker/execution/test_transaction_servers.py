"""Transactional handlers with two-phase commit, which needs a server of its own."""

from __future__ import annotations

import pytest
from sqlalchemy import NullPool, create_engine

from sqlalchemy_brooq.migrations import migrate
from tests.support.local_postgres import LocalPostgres
from tests.support.queues import MakeQueue, count_rows
from tests.support.session_actions import WRITES, connect, run_actions, sql
from tests.support.transaction_cases import TARGETS, Note, call_method, steps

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


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg_async", "asyncpg"])
def test_two_phase_transaction_cannot_be_ended(make_queue: MakeQueue, driver: str) -> None:
    endings = {
        f"{name}.{method}": call_method(target, method)
        for name, (target, methods) in TARGETS.items()
        for method in methods
    }
    endings["prepare"] = lambda session: session.prepare()
    endings["second bind"] = lambda session: session.connection(bind_arguments={"mapper": Note}).commit()
    write = steps(sql("INSERT INTO note (n) VALUES (1)"), sql("INSERT INTO note (n) VALUES (2)", Note))
    actions = {name: steps(write, ending) for name, ending in endings.items()}
    with LocalPostgres(durable=False, settings={"max_prepared_transactions": "4"}) as server:
        engine = create_engine(server.url(), poolclass=NullPool)
        migrate(engine)
        Note.metadata.create_all(engine)

        results = run_actions(
            engine, make_queue, driver, actions, binds={Note: connect(engine.url, driver)}, twophase=True
        )

        assert results == dict.fromkeys(actions, "TransactionMisused")
        assert (count_rows(engine, "note"), count_rows(engine, "pg_prepared_xacts")) == (0, 0)
