"""An application that uses SQLite in development can migrate and start, but cannot enqueue or run jobs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from io import StringIO
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import Column, Engine, ForeignKey, StaticPool, Table, create_engine, inspect
from sqlalchemy.orm import Session
from sqlalchemy.schema import CreateTable

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from sqlalchemy_brooq.web import create_app
from tests.support.alembic_chains import customer_metadata, merged_chain
from tests.support.alembic_projects import NEWEST

pytestmark = pytest.mark.extended


ENTRY_POINTS: Final[dict[str, Callable[[brooq.Queue, Any], object]]] = {
    "add": lambda _, session: (session.add(brooq.Job("mail")), session.commit()),
    "query": lambda _, session: session.get(brooq.Job, uuid4()),
    "enqueue": lambda _, session: brooq.enqueue(session, brooq.Job("mail")),
    "connection": lambda _, session: brooq.enqueue(session.connection(), brooq.Job("mail")),
    "cancel": lambda _, session: brooq.cancel(session, uuid4()),
    "replay": lambda _, session: brooq.replay(session, uuid4()),
    "create_all": lambda _, session: brooq.metadata.create_all(session.connection()),
    "queue.enqueue": lambda queue, _: queue.enqueue(brooq.Job("mail")),
    "start": lambda queue, _: queue.start(),
    "run": lambda queue, _: queue.run(),
    "drain": lambda queue, session: testing.drain(session, queue),
}


@pytest.fixture
def sqlite() -> Iterator[Engine]:
    engine = create_engine("sqlite://", poolclass=StaticPool)
    yield engine
    engine.dispose()


@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_error_names_postgresql(sqlite: Engine, name: str) -> None:
    queue = brooq.Queue(sqlite)
    queue.register("mail", lambda claim: None)

    with Session(sqlite) as session, pytest.raises(brooq.BrooqError, match=r"PostgreSQL.*sqlite.*brooq-worker dev"):
        ENTRY_POINTS[name](queue, session)
    queue.close()


def test_dashboard_can_be_mounted(sqlite: Engine) -> None:
    client = create_app(brooq.Queue(sqlite), token="t" * 32).test_client()

    response = client.get("/api/jobs", headers={"Authorization": f"Bearer {'t' * 32}"})

    assert response.status_code == 503
    assert "requires PostgreSQL" in response.text
    assert client.get("/api/jobs").status_code == 401


def test_application_chain_runs(
    tmp_path: Path, sqlite: Engine, protection: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    chain = merged_chain(tmp_path / "chain", sqlite, [brooq.metadata, customer_metadata()], protection)
    assert inspect(sqlite).get_table_names() == ["alembic_version", "customer"]
    assert "requires PostgreSQL" in caplog.text

    for step in (chain.check, chain.downgrade):
        caplog.clear()
        step()
        assert "requires PostgreSQL" in caplog.text
    assert inspect(sqlite).get_table_names() == ["alembic_version"]


def test_autogenerate_does_not_add_foreign_key_to_job(sqlite: Engine, tmp_path: Path) -> None:
    metadata = customer_metadata()
    chain = merged_chain(tmp_path / "chain", sqlite, [metadata], {"include_object": brooq.include_object})
    receipt = Table("receipt", metadata, Column("job_id", ForeignKey(brooq.Job.id)))
    with sqlite.begin() as connection:  # as with set_schema(): SQLite omits a foreign key to another schema
        connection.execute(CreateTable(receipt, include_foreign_key_constraints=[]))

    chain.check()


@pytest.mark.parametrize("offline", [False, True])
def test_called_revisions_do_nothing(sqlite: Engine, offline: bool, caplog: pytest.LogCaptureFixture) -> None:
    output = StringIO()
    with sqlite.begin() as connection:
        op = Operations(MigrationContext.configure(connection, opts={"as_sql": offline, "output_buffer": output}))
        brooq.migrations.upgrade(op, to=NEWEST)
        assert inspect(connection).get_table_names() == []
        brooq.migrations.downgrade(op, since=NEWEST)

    assert not output.getvalue()
    assert caplog.text.count("requires PostgreSQL") == 2
