"""An application that has its own ``job`` table and checks each feature after `set_schema`.

Run it as a script, with the URL of an empty database and a schema name.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any
from uuid import UUID

import alembic
import pytest
import sqlalchemy as sa
from alembic.autogenerate import render_python_code
from alembic.operations.ops import CreateTableOp, UpgradeOps
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, aliased, joinedload, mapped_column, relationship
from sqlalchemy.schema import CreateSchema

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from sqlalchemy_brooq.web import Role, create_app
from tests.support.alembic_chains import EMPTY, MERGE, Chain
from tests.support.catalogs import LIBRARY_TABLES
from tests.support.commands import invoke
from tests.support.waiting import eventually

URL, SCHEMA = sys.argv[1:]


class Base(DeclarativeBase):
    pass


class Vacancy(Base):
    __tablename__ = "job"

    id: Mapped[int] = mapped_column(primary_key=True)
    announcement_id: Mapped[UUID | None] = mapped_column(sa.ForeignKey(brooq.Job.id, ondelete="SET NULL"))
    announcement: Mapped[brooq.Job | None] = relationship(brooq.Job)


# All of this comes before set_schema(), as it may when modules are imported.
Base.registry.configure(cascade=True)
ALL_JOBS = sa.select(brooq.Job)
engine = sa.create_engine(URL)
queue = brooq.Queue(engine, brooq.Config(retention_ttl="1ms", retention_period="50ms"))

brooq.set_schema(SCHEMA)


class Applicant(Base):
    __tablename__ = "applicant"

    id: Mapped[int] = mapped_column(primary_key=True)
    vacancy_id: Mapped[int | None] = mapped_column(sa.ForeignKey("job.id"))
    reply_id: Mapped[UUID | None] = mapped_column(sa.ForeignKey(brooq.Job.id, ondelete="SET NULL"))
    reply: Mapped[brooq.Job | None] = relationship(brooq.Job)


@queue.handler("post", transactional=True)
def post(claim: brooq.Claim, session: Session) -> None:
    session.add(Vacancy())
    claim.chain(brooq.Job("mail"))


@queue.handler("mail")
def mail(claim: brooq.Claim) -> None:
    pass


def count(model: Any, bind: sa.Engine = engine) -> int | None:
    with bind.connect() as connection:
        return connection.scalar(sa.select(sa.func.count()).select_from(model))


def check_migrations() -> None:
    brooq.metadata.create_all(engine)
    assert set(sa.inspect(engine).get_table_names(SCHEMA)) == LIBRARY_TABLES
    brooq.metadata.drop_all(engine)
    assert brooq.migrations.migrate(engine).changed
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT", no_parameters=True) as connection:
        connection.exec_driver_sql(brooq.migrations.migration_sql("base"))
    assert sa.inspect(engine).get_table_names(SCHEMA) == sa.inspect(engine).get_table_names() == []

    chain = Chain(Path("chain"), engine, EMPTY, MERGE, options={"include_object": brooq.include_object})
    chain.upgrade()
    Base.metadata.create_all(engine)
    for targets in (Base.metadata, [brooq.metadata, Base.metadata]):
        for include_schemas in (False, True):
            if alembic.__version__ in {"1.18.0", "1.18.1", "1.18.2"} and (
                targets is Base.metadata or not include_schemas
            ):
                continue  # these versions fail on a foreign key to a table that they do not compare
            chain.options.update(target_metadata=targets, include_schemas=include_schemas)
            chain.check()
    for table in Base.metadata.sorted_tables:
        assert f"{SCHEMA}.job.id" in render_python_code(UpgradeOps([CreateTableOp.from_table(table)]))


def check_session() -> None:
    with Session(engine) as session, session.begin():
        job = brooq.Job("post", idempotency_key="once")
        session.add_all([Vacancy(announcement=job), Applicant(reply=job)])
        assert not brooq.enqueue(session, brooq.Job("post", idempotency_key="once")).created
        assert session.scalars(ALL_JOBS).one() is job
        assert session.execute(sa.select(Vacancy, brooq.Job).join(Vacancy.announcement)).one()[1] is job
        assert session.scalars(sa.select(Applicant).options(joinedload(Applicant.reply))).one().reply is job
        vacancy = aliased(Vacancy)
        assert session.scalars(sa.select(vacancy).where(vacancy.announcement.has(topic="post"))).one()
        first, *_ = brooq.enqueue_many(session, (brooq.Job("mail") for _ in range(200)))
        assert brooq.cancel(session, first.id)
        assert brooq.replay(session, first.id).created
    assert (count(brooq.Job), count(Vacancy)) == (202, 1)


def check_commands_and_dashboard() -> None:
    for command in ("stats", "jobs", "replay --topic mail --state canceled --yes", "cancel --topic mail --yes"):
        result = invoke(*command.split(), url=engine.url)
        assert result.code == 0, result
    assert f"{SCHEMA!r} is at revision" in invoke("check", url=engine.url).out
    client = create_app(queue, anonymous=next(iter(Role)), statement_timeout=queue.config.lease).test_client()
    assert len(client.get("/api/jobs?topic=post").get_json()["jobs"]) == 1
    for path in ("/", "/api/topics", "/api/retention"):
        assert client.get(path).status_code == 200, path


def check_schema_translation() -> None:
    assert invoke("migrate", "--schema", "other", url=engine.url).code == 0
    other = engine.execution_options(schema_translate_map={None: "tenant", SCHEMA: "other"})
    with other.begin() as connection:
        brooq.enqueue_many(connection, (brooq.Job("elsewhere") for _ in range(200)))
    assert count(brooq.Job, other) == 200
    assert count(brooq.Job, engine.execution_options(schema_translate_map={None: "other"})) == 202
    assert "elsewhere" in invoke("stats", "--schema", "other", url=engine.url).out


def check_worker() -> None:
    with testing.rolled_back(queue) as session:
        session.add(brooq.Job("post"))
        assert len(testing.drain(session, queue)) == 2
        testing.crash_everywhere(post, session, queue, brooq.Job("post"))
    with queue:
        eventually(lambda: count(brooq.Job) == 0)
    assert count(Vacancy) == 2


def check_second_call() -> None:
    brooq.set_schema(SCHEMA)
    with pytest.raises(brooq.LifecycleError, match="already set"):
        brooq.set_schema("other")


with engine.begin() as setup:
    setup.execute(CreateSchema(SCHEMA))
    setup.execute(CreateSchema("other"))
check_migrations()
check_session()
check_commands_and_dashboard()
check_schema_translation()
check_worker()
check_second_call()
