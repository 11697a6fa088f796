"""A producer that was deployed before its migration."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.testing import drain, rolled_back


@pytest.mark.extended
def test_missing_column_asks_for_the_migration(empty_engine: Engine) -> None:
    migrate(empty_engine, to="brooq0002")
    with Session(empty_engine) as session, session.begin():
        parent_id = brooq.enqueue(session, Job("t")).id
        brooq.cancel(session, parent_id)
    options: list[dict[str, Any]] = [
        {"unique_key": "k"},
        {"debounce_key": "k"},
        {"on_failure": "hook"},
        {"after": [parent_id]},
    ]
    advice = r"column .* does not exist.*alembic upgrade head.*brooq-worker migrate"

    for keywords in options:
        with Session(empty_engine) as session, pytest.raises(brooq.SchemaMismatch, match=advice), session.begin():
            session.add(Job("t", **keywords))
        with empty_engine.connect() as connection, pytest.raises(brooq.SchemaMismatch, match=advice):
            brooq.enqueue_many(connection, [Job("t", **keywords), Job("t")])
    with Session(empty_engine) as session, pytest.raises(brooq.SchemaMismatch, match=advice):
        brooq.replay(session, parent_id)


def test_missing_table_asks_for_the_migration(empty_engine: Engine) -> None:
    queue = brooq.Queue(empty_engine)

    with pytest.raises(brooq.SchemaMismatch, match=r'"job" does not exist.*brooq-worker migrate'):
        queue.enqueue(Job("t"))
    with rolled_back(queue) as session, pytest.raises(brooq.SchemaMismatch, match="brooq-worker migrate"):
        drain(session, queue)
