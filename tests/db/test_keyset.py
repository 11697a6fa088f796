"""The statements and keys that `Claim.next_batch` accepts, and the order and cost of its batches."""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import (
    URL,
    Column,
    Date,
    DateTime,
    Engine,
    Enum,
    ForeignKey,
    Integer,
    LargeBinary,
    MetaData,
    Numeric,
    String,
    Table,
    Text,
    TypeDecorator,
    Uuid,
    and_,
    bindparam,
    column,
    event,
    func,
    literal_column,
    select,
    table,
    text,
)
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.exc import NotSupportedError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    aliased,
    joinedload,
    load_only,
    mapped_column,
    relationship,
    selectinload,
    with_loader_criteria,
    with_polymorphic,
)

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.testing import adrain, drain, run_job
from tests.support.queues import MakeQueue, fast_config

pytestmark = pytest.mark.extended


class Base(DeclarativeBase):
    pass


class Person(Base):
    __tablename__ = "person"
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "person"}  # noqa: RUF012

    id: Mapped[int] = mapped_column("person_id", primary_key=True)
    kind: Mapped[str]
    profile: Mapped[Any] = mapped_column(JSONB, server_default="{}")
    pets: Mapped[list[Pet]] = relationship(back_populates="owner", order_by="Pet.id.desc()")


class Manager(Person):
    __mapper_args__ = {"polymorphic_identity": "manager"}  # noqa: RUF012


class Engineer(Person):
    __tablename__ = "engineer"
    __mapper_args__ = {"polymorphic_identity": "engineer"}  # noqa: RUF012

    id: Mapped[int] = mapped_column(ForeignKey(Person.id), primary_key=True)


class Pet(Base):
    __tablename__ = "pet"

    id: Mapped[int] = mapped_column(primary_key=True)
    owner_id: Mapped[int] = mapped_column(ForeignKey(Person.id))
    owner: Mapped[Person] = relationship(back_populates="pets")


PERSON, PET = Base.metadata.tables["person"], Base.metadata.tables["pet"]
ALIAS, SUBQUERY = aliased(Person), aliased(Person, select(Person).where(Person.id > 2).subquery())
EVERYONE = [1, 2, 3, 4, 5, 6, 7]


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine)


@pytest.fixture
def people(session: Session) -> None:
    """Engineers have odd ids. Person 2 has the pets 1 and 2, and person 5 has pet 3."""
    Base.metadata.create_all(session.connection())
    session.add_all(Engineer(id=n) if n % 2 else Manager(id=n) for n in reversed(EVERYONE))
    session.add_all([Pet(id=1, owner_id=2), Pet(id=2, owner_id=2), Pet(id=3, owner_id=5)])
    session.commit()


def register(queue: brooq.Queue, statement: Any, size: Any, read: Callable[[Any], Any]) -> tuple[Job, list[Any]]:
    """Return a job that iterates over *statement*, and the list to which it adds ``read(row)``."""
    seen: list[Any] = []

    def handle(claim: Claim, session: Session) -> None:
        seen.extend(map(read, claim.next_batch(session, statement, size)))

    topic = f"t{len(queue.topics)}"
    queue.register(topic, handle, transactional=True)
    return Job(topic), seen


def iterate(session: Session, queue: brooq.Queue, statement: Any, read: Callable[[Any], Any], size: int = 2) -> Any:
    """Return ``read(row)`` for all rows of *statement*, or the error with which the job has died."""
    job, seen = register(queue, statement, size, read)
    session.add(job)
    *batches, last = drain(session, queue)
    assert {record.outcome for record in batches} <= {"requeued"}
    assert last.outcome in {"done", "dead"}, last.trace
    return seen if last.outcome == "done" else last.error


@pytest.mark.usefixtures("people")
def test_entities(session: Session, queue: brooq.Queue) -> None:
    cases: dict[str, tuple[Any, list[int]]] = {
        "plain": (select(Person), EVERYONE),
        "locked": (select(Person).with_for_update(of=Person, nowait=True), EVERYONE),
        "empty": (select(Person).where(Person.id < 0), []),
        "alias": (select(ALIAS), EVERYONE),
        "self join": (select(ALIAS).join(Person, Person.id == ALIAS.id + 3), [1, 2, 3, 4]),
        "subquery": (select(SUBQUERY), EVERYONE[2:]),
        "single inheritance": (select(Manager), [2, 4, 6]),
        "joined inheritance": (select(Engineer).with_for_update(), [1, 3, 5, 7]),
        "aliased inheritance": (select(aliased(Engineer)), [1, 3, 5, 7]),
        "flat inheritance": (select(aliased(Engineer, flat=True)), [1, 3, 5, 7]),
        "polymorphic": (select(with_polymorphic(Person, "*")), EVERYONE),
        "options": (select(Person).options(selectinload(Person.pets), load_only(Person.kind)), EVERYONE),
        "criteria": (select(Person).options(with_loader_criteria(Person, Person.id != 3)), [1, 2, 4, 5, 6, 7]),
        "parameter": (select(Person).where(Person.id > bindparam("low")).params(low=4), [5, 6, 7]),
        "text": (select(Person).where(text("person_id = :n OR person_id > 3")).params(n=1), [1, 4, 5, 6, 7]),
        "nested text": (select(Pet).join(ALIAS, Pet.owner).where(and_(Pet.id > 0, text("true OR true"))), [1, 2, 3]),
        "yield_per": (select(Person).execution_options(yield_per=1), EVERYONE),
        "distinct": (select(Person).join(Person.pets).distinct(), [2, 5]),
        "to one": (select(Pet).join(Pet.owner).options(joinedload(Pet.owner)), [1, 2, 3]),
        "second table": (select(Pet).select_from(Person).join(Person.pets), [1, 2, 3]),
    }
    for name, (statement, expected) in cases.items():
        assert iterate(session, queue, statement, lambda instance: instance.id) == expected, name


@pytest.mark.usefixtures("people")
def test_rows(session: Session, queue: brooq.Queue) -> None:
    alias = PET.alias()
    pets = [(1, 2), (2, 2), (3, 5)]
    cases: dict[str, tuple[Any, list[Any]]] = {
        "one column": (select(Pet.id), [(1,), (2,), (3,)]),
        "unhashable": (select(Manager.profile, Manager.id.label("n")), [({}, 2), ({}, 4), ({}, 6)]),
        "inherited": (select(Engineer.id, Engineer.kind), [(n, "engineer") for n in (1, 3, 5, 7)]),
        "table": (select(PET), pets),
        "table alias": (select(alias), pets),
        "subquery": (select(select(PET).subquery()), pets),
        "join": (select(PERSON.c.person_id, PET.c.id).select_from(PET.join(PERSON)), [row[::-1] for row in pets]),
        "grouped": (select(Person.id, func.count()).join(Person.pets).group_by(Person.id), [(2, 2), (5, 1)]),
    }
    for name, (statement, expected) in cases.items():
        assert iterate(session, queue, statement, tuple) == expected, name
    assert iterate(session, queue, select(Pet, Person).join(Pet.owner), lambda row: (row.Pet.id, row.Person.id)) == pets


@pytest.mark.usefixtures("people")
def test_joined_collection_is_complete(session: Session, queue: brooq.Queue) -> None:
    statement = select(Person).options(joinedload(Person.pets)).with_for_update(of=Person)

    pets = iterate(session, queue, statement, lambda person: [pet.id for pet in vars(person)["pets"]])

    assert pets == [[], [2, 1], [], [], [3], [], []]


@pytest.mark.usefixtures("people")
def test_invalid_statement_is_dead_at_once(session: Session, queue: brooq.Queue) -> None:
    cases: list[tuple[Any, str]] = [
        (select(Person).order_by(Person.id), "has an ORDER BY; remove it"),
        (select(Person).limit(5), "has a LIMIT"),
        (select(Person).fetch(5), "has a LIMIT"),
        (select(Person).offset(5), "has an OFFSET"),
        (select(Person).with_for_update(skip_locked=True), "has SKIP LOCKED"),
        (select(Person.kind), "primary key of its first table; add person.person_id"),
        (select(Person.kind, Pet.id).join(Person.pets), "add person.person_id"),
        (select(PET.c.owner_id), "add pet.id"),
        (select(func.count(Person.id)), "primary key"),
        (select(table("pet", column("id"))), "a Table that has one"),
        (select(text("1")), "a Table that has one"),
        (select(Pet).select_from(Person).outerjoin(Person.pets), "pet.id is NULL"),
        (text("SELECT 1"), "takes a select(), not TextClause"),
        (select(Pet.id).union(select(Pet.id)), "takes a select()"),
        (session.query(Person), "takes a select(), not Query"),
    ]
    for statement, message in cases:
        assert message in iterate(session, queue, statement, repr, size=100)
    size: Any
    for size in (0, -1, True, 1.5, "5", None, 2**31):
        assert "size must be an integer" in iterate(session, queue, select(Person), repr, size)


@pytest.mark.usefixtures("people")
@pytest.mark.parametrize("size", [1, 2])  # the duplicate is in the next batch, or in the same
def test_repeated_key_is_dead(session: Session, queue: brooq.Queue, size: int) -> None:
    for statement in (
        select(Person).join(Person.pets),
        select(Person.id).join(Person.pets),
        select(Person, Pet.id).join(Person.pets).distinct(),
        select(PERSON.join(PET)),
    ):
        assert "same person.person_id in several rows" in iterate(session, queue, statement, repr, size)


@pytest.mark.usefixtures("people")
def test_rows_that_depend_on_other_rows_are_refused(session: Session, queue: brooq.Queue) -> None:
    total = func.sum(Person.id).over(order_by=Person.id)
    for statement in (
        select(Person.id, func.coalesce(total, 0).label("total")),
        select(Person.id, literal_column("count(*) Over ()")),
        select(Person, total).options(joinedload(Person.pets)).distinct(),  # the ORM wraps it in a subquery
        select(Person.id, func.count()).group_by(func.rollup(Person.id)),
        select(Person).prefix_with("DISTINCT ON (person.kind)"),
        select(TRIPLE).prefix_with("DISTINCT ON (triple.a)"),
    ):
        assert "move it into a subquery" in iterate(session, queue, statement, repr)


@pytest.mark.usefixtures("people")
def test_rows_may_depend_on_a_subquery(session: Session, queue: brooq.Queue) -> None:
    totals = select(Pet.id, func.sum(Pet.id).over(order_by=Pet.id).label("total")).subquery()
    joined = select(Pet.id, totals.c.total).join(totals, totals.c.id == Pet.id)
    owners: Any = select(Person.id, literal_column("'f() over ('")).join(Person.pets)

    assert iterate(session, queue, joined, tuple) == [(1, 1), (2, 3), (3, 6)]
    assert iterate(session, queue, owners.prefix_with("DISTINCT ON (person.person_id)"), lambda row: row.id) == [2, 5]


@pytest.mark.usefixtures("people")
def test_bounds_apply_to_conditions_with_text(session: Session, queue: brooq.Queue) -> None:
    either: Any = literal_column("id = 1 OR id")
    is_odd: Any = literal_column("id = 1 OR id = 3").label("is_odd")

    assert iterate(session, queue, select(Pet).where(either == 3), lambda pet: pet.id, size=1) == [1, 3]
    assert iterate(session, queue, select(Pet.id, is_odd).where(is_odd), lambda row: row.is_odd, size=1) == [True] * 2
    assert "close its comments" in iterate(session, queue, select(Pet).where(text("id > 0 -- all")), repr)


@pytest.mark.usefixtures("people")
def test_condition_that_overrides_the_bounds_is_dead(session: Session, queue: brooq.Queue) -> None:
    seen: list[Pet] = []

    @queue.handler("t", transactional=True)
    def handle(claim: Claim, session: Session) -> None:
        @event.listens_for(session, "do_orm_execute")
        def add_criteria(state: Any) -> None:
            state.statement = state.statement.options(with_loader_criteria(Pet, literal_column("id = 1 OR id = 3")))

        seen.extend(claim.next_batch(session, select(Pet), size=1))

    record = run_job(session, queue, Job("t"))

    assert (record.outcome, seen) == ("dead", [])
    assert "put it in parentheses" in str(record.error)


class Level(enum.Enum):
    low = 3
    medium = 2
    high = 1


class Reversed(TypeDecorator[str]):
    impl = Text
    cache_ok = True

    def process_bind_param(self, value: Any, _dialect: Any) -> Any:
        return value[::-1]

    def process_result_value(self, value: Any, _dialect: Any) -> Any:
        return value[::-1]


KEYS: list[tuple[Any, str, str]] = [
    (Integer, "bigint", "-1, 9, 10, 9007199254740992, 9007199254740993"),
    (String(1), "text", r"'', ' ', 'B', 'a', 'a''b', 'a\', '%(x)s', 'é', 'null'"),
    (String, "text COLLATE natural_order", "'a9', 'a10', 'B', 'a100', 'c'"),
    (String, "char(3)", "'a', 'ab', 'abc', 'b'"),
    (Uuid, "uuid", "gen_random_uuid(), gen_random_uuid(), gen_random_uuid()"),
    (LargeBinary, "bytea", r"'', '\x00', '\x0000', '\xff'"),
    (Date, "date", "'2026-01-02', '2026-02-01', '2026-01-03'"),
    (DateTime, "timestamp", "'2026-01-02 00:00:00.000001', '2026-01-02 00:00:00.000002', '2026-01-02'"),
    (DateTime(timezone=True), "timestamptz", "'2026-10-25 00:30Z', '2026-10-25 01:10Z', '2026-10-25 01:30Z'"),
    (Numeric(asdecimal=False), "numeric", "1.00000000000000000001, 1.00000000000000000002, 10, 9"),
    (Enum(Level, name="level"), "level", "'high', 'low', 'medium'"),
    (Reversed, "text", "'az', 'by', 'cx'"),
]
"""The type in the model, the type in the database, and values."""


def test_key_types(session: Session, queue: brooq.Queue) -> None:
    try:
        with session.begin_nested():
            session.execute(text("CREATE COLLATION natural_order (provider = icu, locale = 'en-u-kn')"))
    except NotSupportedError:  # the server was built without ICU
        session.execute(text('CREATE COLLATION natural_order FROM "C"'))
    session.execute(text("CREATE TYPE level AS ENUM ('low', 'medium', 'high'); SET LOCAL TimeZone = 'Europe/Berlin'"))
    for n, (declared, actual, values) in enumerate(KEYS):
        session.execute(text(f"CREATE TABLE t{n} (k {actual} PRIMARY KEY, n serial)"))
        array = f"CAST(ARRAY[{values}] AS {actual.split()[0]}[])".replace("%", "%%")
        session.connection().exec_driver_sql(f"INSERT INTO t{n} SELECT unnest({array})")
        rows = Table(f"t{n}", MetaData(), Column("k", declared, primary_key=True), Column("n", Integer))

        expected = session.scalars(select(rows.c.n).order_by(rows.c.k)).all()
        assert iterate(session, queue, select(rows), lambda row: row.n, size=1) == expected, actual


TRIPLE = Table(
    "triple",
    MetaData(),
    Column("a", Integer, primary_key=True),
    Column("b", Text, primary_key=True),
    Column("c", Date, primary_key=True),
)
FILL_TRIPLE = text(
    "INSERT INTO triple SELECT a, b, DATE '2026-02-01' + c"
    " FROM generate_series(9, 10) a, generate_series(9, 10) b, generate_series(0, 2) c ORDER BY random()"
)


def test_composite_key(session: Session, queue: brooq.Queue) -> None:
    TRIPLE.create(session.connection())
    session.execute(FILL_TRIPLE)
    expected = session.execute(select(TRIPLE).order_by(*TRIPLE.c)).all()

    for size in (2, 3, 5, 12):
        assert iterate(session, queue, select(TRIPLE), tuple, size) == expected
    assert "add triple.a, triple.b, triple.c" in iterate(session, queue, select(TRIPLE.c.a, TRIPLE.c.b), tuple)


def test_asyncpg_with_another_date_style(database_url: URL) -> None:
    async def main() -> None:
        engine = create_async_engine(database_url.set(drivername="postgresql+asyncpg"))
        queue = brooq.Queue(engine, fast_config())
        styles, seen = ["SQL, DMY", "SQL, MDY"] * 10, []

        @queue.handler("t", transactional=True)
        async def handle(claim: Claim, session: AsyncSession) -> None:
            await session.execute(text(f"SET LOCAL DateStyle = '{styles.pop()}'"))
            seen.extend(await claim.anext_batch(session, select(TRIPLE), size=2))

        async with AsyncSession(engine) as session:
            await (await session.connection()).run_sync(TRIPLE.create)
            await session.execute(FILL_TRIPLE)
            session.add(Job("t"))
            records = await adrain(session, queue)
            assert seen == (await session.execute(select(TRIPLE).order_by(*TRIPLE.c))).all(), records
        await queue.aclose()
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.parametrize("mode", ["force_custom_plan", "force_generic_plan"])
def test_cost_does_not_depend_on_position(session: Session, queue: brooq.Queue, mode: str) -> None:
    Base.metadata.create_all(session.connection())
    TRIPLE.create(session.connection())
    for sql in (
        "INSERT INTO triple SELECT n / 20000, 'b', DATE '2000-01-01' + n FROM generate_series(0, 39999) n",
        "INSERT INTO person SELECT n, 'engineer' FROM generate_series(1, 20000) n",
        "INSERT INTO engineer SELECT person_id FROM person",
        "ANALYZE",
        f"SET LOCAL plan_cache_mode = {mode}",
    ):
        session.execute(text(sql))
    buffers = text(
        "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname ~ '^(triple|person|engineer)'"
    )
    is_engineer = select(Engineer.__table__).where(Engineer.__table__.c.id == PERSON.c.person_id).exists()
    for statement in (
        select(TRIPLE).where(TRIPLE.c.a == 1).with_for_update(),
        select(Engineer),
        select(PERSON).where(is_engineer),
    ):
        job, seen = register(queue, statement, 500, repr)
        costs = []
        while job.state != "done":
            before = session.scalar(buffers)
            run_job(session, queue, job)
            costs.append(session.scalar(buffers) - before)

        assert len(seen) == 20_000
        assert max(costs) <= 2 * costs[0], costs
        assert session.scalar(text("SHOW enable_mergejoin")) == "on"


@pytest.mark.usefixtures("people")
def test_key_that_can_be_null_is_refused_before_the_first_batch(session: Session, queue: brooq.Queue) -> None:
    outer = select(Pet).select_from(Person).outerjoin(Person.pets)
    full = select(Pet).join(Pet.owner, full=True)
    cases: list[tuple[Any, str]] = [
        (outer, "pet.id is NULL"),
        (full, "has a FULL JOIN"),
        (select(aliased(Pet, full.subquery())), "pet.id is NULL"),
        (select(aliased(Pet, outer.union(select(Pet)).subquery())), "pet.id is NULL"),
    ]
    for statement, message in cases:
        assert message in iterate(session, queue, statement, repr, size=1)
    assert iterate(session, queue, outer.where(Pet.id.is_not(None)), lambda pet: pet.id) == [1, 2, 3]
