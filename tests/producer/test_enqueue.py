"""The rows and results that enqueuing produces."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, time, timedelta
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, event, text
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, PayloadError
from sqlalchemy_brooq.producer import insert
from tests.support.entry_points import (
    ENTRY_POINTS,
    EntryPoint,
    commit,
    committed_probes,
    create_probe_table,
    insert_probe,
    invalid_job,
    via_add,
    via_enqueue_many,
)
from tests.support.graphs import edges
from tests.support.queues import MakeQueue, all_settled, count_rows
from tests.support.recording import capture_commits, capture_statements, committed_jobs
from tests.support.waiting import eventually, job_row


def test_enqueue_inserts_row_with_defaults(engine: Engine, session: Session) -> None:
    job = Job("email.send", {"to": "ada"})

    result = brooq.enqueue(session, job)
    session.commit()

    found = job_row(engine, result.id)
    assert result == (job.id, True)
    assert found["topic"] == "email.send"
    assert found["payload"] == {"to": "ada"}
    assert (found["state"], found["attempts"], found["requeues"], found["priority"]) == ("pending", 0, 0, 0)
    assert found["available_at"] == found["created_at"] == found["updated_at"]
    untouched = ("claimed_at", "locked_by", "locked_until", "last_error", "result", "idempotency_key", "meta")
    assert [found[name] for name in untouched] == [None] * 7


def test_rollback_discards_job(engine: Engine, session: Session) -> None:
    brooq.enqueue(session, Job("t"))
    brooq.enqueue_many(session, [Job("t")])
    session.rollback()

    assert committed_jobs(engine) == []


def test_available_at_uses_database_clock(engine: Engine, session: Session) -> None:
    timestamp = datetime.now(UTC) + timedelta(days=3)
    now = session.scalar(text("SELECT now()"))
    jobs = [Job("t"), Job("t", delay=timedelta(minutes=5)), Job("t", available_at=timestamp), Job("t", delay="0")]

    ids = [brooq.enqueue(session, job).id for job in jobs]
    session.commit()

    written_at = job_row(engine, ids[1])["updated_at"]
    expected = [now, written_at + timedelta(minutes=5), timestamp, now]
    assert [job_row(engine, job_id)["available_at"] for job_id in ids] == expected


def test_all_entry_points_insert_same_row(session: Session) -> None:
    timestamp = datetime(2030, 1, 1, tzinfo=UTC)

    def variants(topic: str) -> list[Job]:
        return [
            Job(topic),
            Job(topic, {"a": [1, None]}, available_at=timestamp),
            Job(topic, None, delay="1h", priority=-2),
            Job(topic, "text", idempotency_key="d", priority=1),
            Job(topic, 5, idempotency_key=""),
            Job(topic, idempotency_key=" ", delay="1h"),
        ]

    for job in variants("single"):
        brooq.enqueue(session, job)
    session.add_all(variants("added"))
    brooq.enqueue_many(session, [*variants("many"), *(Job("filler") for _ in range(1_000))])
    brooq.enqueue_many(session.connection(), variants("bare"))
    for job in variants("late"):  # added by a flush listener
        event.listen(session, "before_flush", lambda *_, late=job: session.add(late), once=True)
        session.add(Job("trigger"))
        session.flush()
    session.commit()

    # A delay counts from the statement that wrote it, whose time is in updated_at.
    row = """
        SELECT to_jsonb(job) - 'id' - 'topic' - 'available_at' - 'updated_at', available_at - updated_at
        FROM job WHERE topic = :topic ORDER BY id
    """
    topics = ("single", "added", "many", "bare", "late")
    written = [session.execute(text(row), {"topic": topic}).all() for topic in topics]
    assert len(written[0]) == 6
    assert all(row == written[0] for row in written)


@pytest.mark.parametrize(
    ("session_like", "entry_point"),
    [
        ("session", brooq.enqueue),
        ("connection", via_enqueue_many),
        pytest.param("savepoint", brooq.enqueue, marks=pytest.mark.extended),
    ],
    indirect=["session_like"],
)
def test_duplicate_key_returns_existing_job(probe_engine: Engine, session_like: Any, entry_point: EntryPoint) -> None:
    with Session(probe_engine) as earlier, earlier.begin():
        first = brooq.enqueue(earlier, Job("t", {"n": 1}, idempotency_key="K"))

    insert_probe(session_like, 1)
    again = Job("t", {"n": 2}, idempotency_key="K")
    second = entry_point(session_like, again)
    session_like.execute(text("SELECT 1"))
    insert_probe(session_like, 2)
    assert second == (first.id, False) == (again.id, again.created)
    commit(session_like)

    assert committed_probes(probe_engine) == {1, 2}
    assert [row.payload for row in committed_jobs(probe_engine)] == [{"n": 1}]


def test_keys_are_scoped_by_topic_and_empty_means_none(engine: Engine, session: Session) -> None:
    keys = [("t", "K"), ("u", "K"), ("t", ""), ("t", ""), ("t", None), ("t", " "), ("t", " ")]

    results = [brooq.enqueue(session, Job(topic, idempotency_key=key)) for topic, key in keys]
    session.commit()

    assert [result.created for result in results] == [True] * 6 + [False]
    assert [row.idempotency_key for row in committed_jobs(engine)] == ["K", "K", None, None, None, " "]


@pytest.mark.parametrize(
    "state",
    [
        "done",
        pytest.param("dead", marks=pytest.mark.extended),
        pytest.param("canceled", marks=pytest.mark.extended),
        pytest.param("failed", marks=pytest.mark.extended),
    ],
)
def test_key_deduplicates_in_any_state(engine: Engine, session: Session, state: str) -> None:
    first = brooq.enqueue(session, Job("t", idempotency_key="K"))
    session.execute(text("UPDATE job SET state = :state"), {"state": state})
    session.commit()

    assert brooq.enqueue(session, Job("t", idempotency_key="K")) == (first.id, False)
    assert [row.state for row in committed_jobs(engine)] == [state]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("session_like", "entry_point", "key"),
    [
        ("session", brooq.enqueue, None),
        ("connection", brooq.enqueue, "K"),
        pytest.param("savepoint", via_enqueue_many, "K", marks=pytest.mark.extended),
        pytest.param("autocommit", via_enqueue_many, None, marks=pytest.mark.extended),
    ],
    indirect=["session_like"],
)
def test_same_object_twice_is_one_job(session_like: Any, entry_point: EntryPoint, key: str | None) -> None:
    brooq.enqueue_many(session_like, [Job("t"), Job("other", idempotency_key=key), Job("t", idempotency_key="another")])
    job = Job("t", idempotency_key=key)
    original_id = job.id  # enqueuing may replace job.id

    assert entry_point(session_like, job) == (original_id, True)
    assert entry_point(session_like, job) == (original_id, False)
    assert brooq.enqueue_many(session_like, [job, job]) == [(original_id, False)] * 2
    session_like.execute(text("SELECT 1"))


def test_first_job_with_same_key_wins(engine: Engine, session: Session) -> None:
    second, first = Job("t", 2, idempotency_key="K"), Job("t", 1, idempotency_key="K")
    plain = Job("t")

    results = brooq.enqueue_many(session, [plain, first, second, plain, first])
    session.commit()

    assert [(item.id == first.id, item.created) for item in results[1:3]] == [(True, True), (True, False)]
    assert results[3:] == [(plain.id, False), (first.id, False)]
    assert [row.payload for row in committed_jobs(engine)] == [1, {}]


@pytest.mark.extended
@pytest.mark.parametrize("autoflush", [True, False])
def test_enqueue_many_accepts_pending_jobs(engine: Engine, autoflush: bool) -> None:
    with Session(engine, autoflush=autoflush) as session, session.begin():
        added, keyed, other = Job("t"), Job("t", idempotency_key="K"), Job("t")
        session.add_all([added, keyed])
        duplicate = Job("t", idempotency_key="K")
        results = brooq.enqueue_many(session, [other, added, duplicate, added, keyed])
        expected = [(other.id, True), (added.id, True), (keyed.id, False), (added.id, False), (keyed.id, True)]

    assert results == expected
    assert len(committed_jobs(engine)) == 3


@pytest.mark.parametrize(
    "session_like",
    [
        "session",
        pytest.param("connection", marks=pytest.mark.extended),
        pytest.param("autocommit", marks=pytest.mark.extended),
    ],
    indirect=True,
)
def test_invalid_job_undoes_earlier_batches(engine: Engine, session_like: Any, small_batches: None) -> None:
    create_probe_table(engine)
    brooq.enqueue_many(session_like, [Job("before")])
    insert_probe(session_like, 1)

    def late() -> Iterator[Job]:
        for n in range(950):
            yield Job("t", idempotency_key=str(n) if n % 3 else None)
        yield invalid_job()

    with pytest.raises(PayloadError):
        brooq.enqueue_many(session_like, late())
    assert session_like.execute(text("SELECT count(*) FROM job WHERE topic = 't'")).scalar_one() == 0
    insert_probe(session_like, 2)
    commit(session_like)

    assert committed_probes(engine) == {1, 2}
    assert [row.topic for row in committed_jobs(engine)] == ["before"]


@pytest.mark.extended
@pytest.mark.parametrize(
    "session_like",
    [
        "session",
        pytest.param("connection", marks=pytest.mark.extended),
        pytest.param("autocommit", marks=pytest.mark.extended),
        pytest.param("host", marks=pytest.mark.extended),
    ],
    indirect=True,
)
def test_copy_conflict_falls_back_to_insert(engine: Engine, session_like: Any) -> None:
    jobs = [Job("t") for _ in range(300)]
    with Session(engine) as earlier, earlier.begin():
        brooq.enqueue_many(earlier, jobs[150:151])

    results = brooq.enqueue_many(session_like, jobs)
    again = brooq.enqueue_many(session_like, jobs)
    session_like.execute(text("SELECT 1"))
    commit(session_like)

    assert [n for n, result in enumerate(results) if not result.created] == [150]
    assert again == [(job.id, False) for job in jobs]
    assert len(committed_jobs(engine)) == 300


def test_created_at_follows_enqueue_order_of_keyed_jobs(session: Session) -> None:
    # Both the ids and the idempotency keys sort the other way.
    jobs = [Job("t", n, concurrency_key="c", idempotency_key=str(9 - n) if n % 2 else None) for n in range(6, 0, -1)]
    session.add_all([*reversed(jobs[1:]), Job("other", expires="1h")])
    session.flush()
    brooq.enqueue(session, jobs[0])

    order = session.scalars(text("SELECT payload FROM job WHERE topic = 't' ORDER BY created_at, id"))
    assert list(order) == [1, 2, 3, 4, 5, 6]


@pytest.mark.extended
def test_savepoint_rollback_discards_copied_jobs(engine: Engine, session: Session) -> None:
    savepoint = session.begin_nested()
    brooq.enqueue_many(session, [Job("gone") for _ in range(200)])
    savepoint.rollback()
    with session.begin_nested():
        brooq.enqueue_many(session, [Job("kept") for _ in range(200)])

    with capture_commits() as commits:
        session.commit()

    assert {row.topic for row in committed_jobs(engine)} == {"kept"}
    assert [dict(changes.counts) for changes in commits] == [{("kept", True): 200}]


@pytest.mark.extended
@pytest.mark.parametrize("autoflush", [True, False])
def test_autoflush_inserts_added_jobs_first(engine: Engine, autoflush: bool) -> None:
    with Session(engine, autoflush=autoflush) as session:
        for entry_point in ENTRY_POINTS:
            session.add(Job("t", idempotency_key="K"))
            assert entry_point(session, Job("t", idempotency_key="K")).created is not autoflush
            session.rollback()


@pytest.mark.extended
def test_key_match_takes_precedence_over_id_match(session: Session) -> None:
    existing = [("other", "K"), ("t", "another"), ("t", None), ("t", "K")]
    rows = [brooq.enqueue(session, Job(topic, idempotency_key=key)).id for topic, key in existing]
    job = Job("t", idempotency_key="K")
    job.id = rows[2]  # also exists, but with another key

    assert brooq.enqueue(session, job) == (rows[3], False)


@pytest.mark.extended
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


@pytest.mark.extended
def test_missing_meta_is_sql_null(session: Session) -> None:
    via_add(session, Job("t"))
    brooq.enqueue_many(session, [Job("t"), Job("t", idempotency_key="K")])
    brooq.enqueue_many(session, [Job("t") for _ in range(insert.COPY_THRESHOLD)])

    assert session.scalar(text("SELECT count(*) FROM job WHERE meta IS NOT NULL")) == 0  # not JSON null either


@pytest.mark.extended
@pytest.mark.parametrize("entry_point", [brooq.enqueue, via_enqueue_many])
def test_job_of_another_session_is_rejected(engine: Engine, session: Session, entry_point: EntryPoint) -> None:
    with Session(engine) as other:
        job = Job("t")
        other.add(job)
        with capture_statements(engine) as statements, pytest.raises(InvalidRequestError, match="already attached"):
            entry_point(session, job)

    assert statements == []


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.parametrize(
    "keywords",
    [{}, *(pytest.param(each, marks=pytest.mark.extended) for each in ({"debounce_key": "k"}, {"after": True}))],
    ids=["plain", "debounced", "child"],
)
def test_enqueue_compiles_nothing_after_the_first(engine: Engine, keywords: dict[str, Any]) -> None:
    compiled: list[str] = []

    @event.listens_for(engine, "before_cursor_execute", named=True)
    def record(statement: str, context: Any, **_: Any) -> None:
        if context.cache_hit is not engine.dialect.CACHE_HIT:
            compiled.append(statement)

    for _ in range(2):
        compiled.clear()
        with Session(engine) as session, session.begin():
            session.add(Job("t", **({"after": [Job("parent")]} if "after" in keywords else keywords)))

    assert compiled == []


@pytest.mark.extended
def test_single_job_is_inserted_with_values(engine: Engine) -> None:
    """Citus commits an ``INSERT ... SELECT`` in two phases."""
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))

    with Session(engine) as session, session.begin():
        session.add(Job("t", delay="1m", unique_key="k"))

    (insert,) = (each for each in statements if each.startswith("INSERT"))
    assert "SELECT" not in insert
