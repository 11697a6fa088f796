"""Enqueuing unusual jobs and graphs, with other drivers, custom serializers and triggers."""

from __future__ import annotations

import asyncio
import json
import pickle
import sys
from collections.abc import Callable
from datetime import time
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, event, text
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import BrooqError, Job, JobNotFound, PayloadError
from sqlalchemy_brooq.producer import insert
from tests.support.entry_points import ENTRY_POINTS, EntryPoint, create_job_in_state, via_add, via_enqueue_many
from tests.support.graphs import chain, edges
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_rows
from tests.support.recording import capture_statements, committed_jobs
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


def install_skip_trigger(engine: Engine, command: str) -> None:
    """Have a trigger skip each row that *command* is about to write."""
    with engine.begin() as connection:
        connection.execute(text("CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'"))
        connection.execute(text(f"CREATE TRIGGER keep BEFORE {command} ON job FOR EACH ROW EXECUTE FUNCTION keep()"))


def test_cancel_skipped_by_trigger_raises(engine: Engine, session: Session) -> None:
    job_id = create_job_in_state(engine, "pending")
    install_skip_trigger(engine, "UPDATE")

    with pytest.raises(BrooqError, match=f"could not cancel job {job_id} after 50 tries; check triggers"):
        brooq.cancel(session, job_id)
    assert session.scalar(text("SELECT state FROM job")) == "pending"


def test_replay_skipped_by_trigger_raises(engine: Engine, session: Session) -> None:
    job_id = create_job_in_state(engine, "dead")
    install_skip_trigger(engine, "INSERT")

    with pytest.raises(BrooqError, match=f"could not insert or find the replay of job {job_id} after 50 tries"):
        brooq.replay(session, job_id)
    assert session.scalar(text("SELECT count(*) FROM job")) == 1


@pytest.mark.parametrize("autoflush", [True, False])
def test_autoflush_inserts_added_jobs_first(engine: Engine, autoflush: bool) -> None:
    with Session(engine, autoflush=autoflush) as session:
        for entry_point in ENTRY_POINTS:
            session.add(Job("t", idempotency_key="K"))
            assert entry_point(session, Job("t", idempotency_key="K")).created is not autoflush
            session.rollback()


def test_key_match_takes_precedence_over_id_match(session: Session) -> None:
    existing = [("other", "K"), ("t", "another"), ("t", None), ("t", "K")]
    rows = [brooq.enqueue(session, Job(topic, idempotency_key=key)).id for topic, key in existing]
    job = Job("t", idempotency_key="K")
    job.id = rows[2]  # also exists, but with another key

    assert brooq.enqueue(session, job) == (rows[3], False)


@pytest.mark.parametrize(("entry_point", "key"), [(via_add, None), (via_enqueue_many, "K")])
@pytest.mark.parametrize("unset", [lambda job: delattr(job, "id"), lambda job: setattr(job, "id", None)])
def test_missing_id_is_generated(
    engine: Engine, session: Session, entry_point: EntryPoint, key: str | None, unset: Callable[[Job], None]
) -> None:
    job = Job("t", idempotency_key=key)
    unset(job)

    result = entry_point(session, job)
    session.commit()

    assert result == (job.id, True)
    assert [row.id for row in committed_jobs(engine)] == [job.id]


def test_missing_meta_is_sql_null(session: Session) -> None:
    via_add(session, Job("t"))
    brooq.enqueue_many(session, [Job("t"), Job("t", idempotency_key="K")])
    brooq.enqueue_many(session, [Job("t") for _ in range(insert.COPY_THRESHOLD)])

    assert session.scalar(text("SELECT count(*) FROM job WHERE meta IS NOT NULL")) == 0  # not JSON null either


@pytest.mark.parametrize("entry_point", [brooq.enqueue, via_enqueue_many])
def test_job_of_another_session_is_rejected(engine: Engine, session: Session, entry_point: EntryPoint) -> None:
    with Session(engine) as other:
        job = Job("t")
        other.add(job)
        with capture_statements(engine) as statements, pytest.raises(InvalidRequestError, match="already attached"):
            entry_point(session, job)

    assert statements == []


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg2"])
def test_other_drivers(engine: Engine, driver: str) -> None:
    def work(session: Session) -> None:
        parent = Job("t", concurrency_key="k")
        child = Job("t", depends_on=[parent], concurrency_key="k")
        session.add(child)
        session.flush()
        assert vars(child)["waits_for"] is not None
        brooq.enqueue(session, Job("t", after=[child]))
        for job in (parent, child):
            brooq.cancel(session, job.id)
            brooq.replay(session, job.id)
        session.commit()

    async def main() -> None:
        async with AsyncSession(create_async_engine(url, poolclass=NullPool)) as session:
            await session.run_sync(work)

    url = engine.url.set(drivername=f"postgresql+{driver}")
    if driver == "psycopg2":
        work(Session(create_engine(url, poolclass=NullPool)))
    else:
        asyncio.run(main())
    assert (count_rows(engine, "job"), len(edges(engine))) == (5, 3)


def test_chain_deeper_than_the_stack(engine: Engine) -> None:
    length = sys.getrecursionlimit() + 100
    add_jobs(engine, chain(length)[-1])

    assert (count_rows(engine, "job"), len(edges(engine))) == (length, length - 1)


@pytest.mark.usefixtures("small_batches")
def test_graph_spans_the_batches_of_enqueue_many(engine: Engine, session: Session) -> None:
    with pytest.raises(JobNotFound):
        brooq.enqueue_many(session, [*chain(210)[5:], Job("t", after=[uuid4()])])
    parents = [Job("t") for _ in range(310)]
    results = brooq.enqueue_many(session, [*parents, Job("t", depends_on=parents)])
    session.commit()

    assert all(result.created for result in results)
    assert (count_rows(engine, "job"), len(edges(engine))) == (311, 310)


def test_dependencies_override_the_default_delay_of_a_task(engine: Engine) -> None:
    @brooq.Queue().task(delay="1h")
    def later() -> None: ...

    configured = later.using(depends_on=(later.job() for _ in range(2)))
    add_jobs(engine, configured.job(), configured.job())

    assert len(edges(engine)) == 4


def test_engine_serializer_handles_custom_types(database_url: URL) -> None:
    def dumps(value: Any) -> str:
        return json.dumps(value, default=time.isoformat)

    engine = create_engine(database_url, json_serializer=dumps)
    timestamp = time(8, 30)
    with Session(engine) as session, session.begin():
        brooq.enqueue(session, Job("t", {"when": timestamp}))
        session.add(Job("t", {"when": timestamp}))
        brooq.enqueue_many(session, [Job("t", {"when": timestamp})])
        with pytest.raises(PayloadError, match="the payload is not JSON: "):
            brooq.enqueue(session, Job("t", {"what": object()}))

    assert [row.payload for row in committed_jobs(engine)] == [{"when": "08:30:00"}] * 3
    engine.dispose()


@pytest.mark.parametrize(
    ("dumps", "message"),
    [
        (lambda _: None, "got NoneType"),
        (lambda _: b'"\xff"', "can't decode"),
        (lambda _: "{", "the payload is not JSON"),
        (lambda _: "NaN", "not a finite double"),
        (lambda _: "1e999", "not a finite double"),
        (lambda _: "[" * 100_000, "nested too deeply"),
        (lambda _: '"\\u0000"', "NUL"),
        (lambda _: '"\\ud83d"', "lone surrogate"),
        (lambda value: value["missing"], "is not JSON: 'missing'"),
    ],
)
def test_invalid_serializer_output_is_rejected(database_url: URL, dumps: Callable[[Any], Any], message: str) -> None:
    engine = create_engine(database_url, json_serializer=dumps)
    with Session(engine) as session, session.begin():
        session.execute(text("SELECT 1"))
        with pytest.raises(PayloadError, match=message):
            brooq.enqueue(session, Job("t"))
        session.execute(text("SELECT 1"))
    engine.dispose()


def test_serializer_may_return_bytes(database_url: URL, make_queue: MakeQueue) -> None:
    engine = create_engine(database_url, json_serializer=lambda value: json.dumps(value, ensure_ascii=False).encode())
    queue = make_queue(engine)
    queue.register("t", lambda claim: claim.payload, brooq.HandlerOptions(keep_result=True))
    with Session(engine) as session, session.begin():
        session.add(job := Job("t"))
        brooq.enqueue_many(session, [Job("t", ["é"]) for _ in range(100)])  # enough for COPY
        job.payload = ["é"]

    with queue:
        eventually(all_settled(engine))

    assert [row.result for row in committed_jobs(engine)] == [["é"]] * 101
    engine.dispose()


def test_other_ways_to_add_a_job_keep_its_parents(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    make_queue(engine).enqueue(chain(2)[-1])
    copied = pickle.dumps(chain(2)[-1])
    for _ in range(2):
        session.merge(pickle.loads(copied))  # noqa: S301
        session.commit()
    event.listen(session, "before_flush", lambda *_: session.add(chain(2)[-1]), once=True)
    session.add(Job("t"))
    session.commit()

    assert (count_rows(engine, "job"), len(edges(engine))) == (7, 3)
