"""The default isolation level of the engine or the server does not weaken the guarantees."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.transactions import short_transaction
from tests.support.catalogs import run_sql
from tests.support.engines import make_engine
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state, count_rows, create_probe_table
from tests.support.waiting import eventually

SERIALIZABLE: dict[str, dict[str, Any]] = {
    "engine": {"isolation_level": "SERIALIZABLE"},
    "server": {"connect_args": {"options": "-c default_transaction_isolation=serializable"}},
}


@pytest.mark.parametrize("source", SERIALIZABLE)
def test_queue_uses_read_committed(engine: Engine, make_queue: MakeQueue, source: str) -> None:
    run_sql(engine, "ALTER TABLE job ADD CHECK (current_setting('transaction_isolation') = 'read committed')")
    strict = make_engine(engine.url, **SERIALIZABLE[source])
    queue = make_queue(strict)
    queue.register("t", lambda claim: None)

    queue.enqueue(brooq.Job("t"))
    queue.cancel(queue.enqueue(brooq.Job("t")).id)
    with queue:
        eventually(all_settled(engine))

    assert count_by_state(engine) == {"done": 1, "canceled": 1}
    with short_transaction(strict) as connection:
        assert connection.scalar(text("SHOW transaction_isolation")) == "read committed"
    strict.dispose()


def test_transactional_task_is_atomic_with_autocommit(engine: Engine, make_queue: MakeQueue) -> None:
    create_probe_table(engine)
    queue = make_queue(engine.execution_options(isolation_level="AUTOCOMMIT"), max_attempts=1)

    @queue.task(transactional=True)
    def write_and_fail(session: Session) -> None:
        session.execute(text("INSERT INTO probe (n) VALUES (1)"))
        raise ValueError

    add_jobs(engine, write_and_fail.job())
    with queue:
        eventually(all_settled(engine))

    assert (count_by_state(engine), count_rows(engine)) == ({"dead": 1}, 0)
