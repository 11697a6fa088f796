"""A queue that is bound again or by a command, that uses other session classes, or that mixes sync and async code."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
import sqlmodel
from prometheus_client import CollectorRegistry
from sqlalchemy import URL, Engine, create_engine, func, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlmodel.ext.asyncio.session import AsyncSession

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing, web
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.testing import adrain, arolled_back, drain, rolled_back
from tests.support.cli_app import write_app
from tests.support.commands import brooq_worker, invoke, render_url
from tests.support.queues import MakeQueue, add_jobs, count_by_state, fast_config
from tests.support.recording import capture_statements
from tests.support.sync_async import MakeHarness, only_async
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


APP = """\
import sqlalchemy_brooq as brooq

queue = brooq.Queue()

@queue.task(transactional=True)
{keyword} post(session, amount: int): ...
"""


def test_dashboard_follows_bind(engine: Engine, empty_engine: Engine) -> None:
    queue = brooq.Queue(config=brooq.Config(api_token="old" * 6))
    client = web.create_app(queue).test_client()

    def status(token: str) -> int:
        return client.get("/api/jobs", headers={"Authorization": f"Bearer {token * 6}"}).status_code

    assert (status("old"), status("new")) == (503, 401)
    queue.bind(empty_engine)
    assert status("old") >= 500
    queue.bind(engine, brooq.Config(api_token="new" * 6))
    assert (status("old"), status("new")) == (401, 200)


def test_commands_with_unbound_queue(tmp_path: Path, database_url: URL) -> None:
    write_app(tmp_path, APP.format(keyword="def"))

    result = invoke("run", "shop:queue", cwd=tmp_path)

    assert result.code == 2
    assert "set DATABASE_URL, or call queue.bind" in result.err
    assert invoke("config", "shop:queue", cwd=tmp_path).code == 0
    assert str(database_url.database) in invoke("check", "shop:queue", cwd=tmp_path, url=database_url).out


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_worker_binds_queue_to_database_url(tmp_path: Path, engine: Engine, keyword: str) -> None:
    write_app(tmp_path, APP.format(keyword=keyword))
    add_jobs(engine, brooq.Job("post", {"amount": 1}))

    result = brooq_worker("run", "shop:queue", "--burst", cwd=tmp_path, DATABASE_URL=render_url(engine.url))

    assert (result.code, count_by_state(engine)) == (0, {"done": 1}), result.err
    assert "Traceback" not in result.err


def declare_sync_producer(queue: brooq.Queue) -> brooq.Task[[], None]:
    @queue.task
    def produce() -> None:
        assert queue.cancel(queue.enqueue(brooq.Job("other")).id)
        with queue.begin() as session:
            session.add(brooq.Job("other"))

    return produce


@only_async
def test_sync_task_does_not_use_the_async_pool(make_harness: MakeHarness) -> None:
    harness = make_harness(max_attempts=1)
    queue, produce = harness.queue, declare_sync_producer(harness.queue)

    @queue.task
    def produce_in_own_loop() -> None:
        asyncio.run(queue.aenqueue(brooq.Job("other")))
        with pytest.raises(brooq.LifecycleError, match=r"use queue\.begin\(\)"):
            queue.abegin()

    harness.start()
    for job_id in harness.add(produce.job(), produce_in_own_loop.job()):
        assert harness.wait_for_state(job_id, "done", "dead")["last_error"] is None

    assert sorted(job.state for job in harness.jobs("other")) == ["canceled", "pending", "pending"]
    assert harness.sync_engine.pool.checkedin() == 0  # type: ignore[attr-defined]


def test_sync_task_enqueues_in_the_transaction_of_a_test(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(create_async_engine(engine.url))
    produce = declare_sync_producer(queue)

    with rolled_back(queue) as session:
        session.add(produce.job())
        assert [record.outcome for record in drain(session, queue)] == ["done"]

    async def main() -> None:
        async with arolled_back(queue) as session:
            session.add(produce.job())
            assert [record.outcome for record in await adrain(session, queue)] == ["done"]

    asyncio.run(main())
    assert count_by_state(engine) == {}


@only_async
def test_sync_methods_do_not_block_the_event_loop(make_harness: MakeHarness) -> None:
    harness = make_harness(max_attempts=1)
    harness.ordinary("t", lambda _: harness.queue.enqueue(brooq.Job("other")))
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    assert "await aenqueue()" in harness.wait_for_state(job_id, "dead")["last_error"]


def test_derived_engine_connection_error_suggests_worker_engine(make_queue: MakeQueue) -> None:
    engine = create_async_engine("postgresql+asyncpg://u:secret@127.0.0.1:1/nowhere")
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    with pytest.raises(brooq.LifecycleError, match="worker_engine=") as caught:
        queue.start()

    assert "secret" not in str(caught.value)


def absolute(session: sqlmodel.Session, number: int) -> Any:
    return session.exec(sqlmodel.select(func.abs(number))).one()


async def aabsolute(session: AsyncSession, number: int) -> Any:
    return (await session.exec(sqlmodel.select(func.abs(number)))).one()


def test_queue_is_bound_again_unless_running(engine: Engine) -> None:
    sqlite = create_engine("sqlite://")
    queue = brooq.Queue(sqlite, session_factory=sessionmaker(sqlite))
    task = queue.task(transactional=True)(absolute)

    for _ in range(2):
        queue.bind(engine, fast_config(), metrics_registry=(registry := CollectorRegistry()))
        queue.enqueue(task.job(-1))
        with queue:
            with pytest.raises(brooq.LifecycleError, match="running"):
                queue.bind(sqlite)
            eventually(lambda: count_by_state(engine).keys() == {"done"})
        assert any(sample.labels.get("topic") == "absolute" for each in registry.collect() for sample in each.samples)


def test_failed_bind_changes_nothing() -> None:
    queue = brooq.Queue()
    queue.task(transactional=True)(aabsolute)

    with pytest.raises(brooq.RegistrationError, match=r"'aabsolute'.*AsyncEngine"):
        queue.bind(create_engine("postgresql+psycopg://"), brooq.Config(workers=9))

    assert (queue.is_bound, queue.config) == (False, brooq.Config())


@pytest.mark.parametrize("kind", ["annotation", "unbound", "scoped", "function", "class"])
def test_application_session_class_is_used(engine: Engine, kind: str) -> None:
    factories: dict[str, Any] = {
        "annotation": None,
        "class": sqlmodel.Session,
        "unbound": sessionmaker(class_=sqlmodel.Session),
        "scoped": scoped_session(sessionmaker(engine, class_=sqlmodel.Session)),
        "function": lambda: sqlmodel.Session(engine),
    }
    queue = brooq.Queue(session_factory=factories[kind])
    queue.bind(engine)
    task = queue.task(transactional=True)(absolute)

    with testing.rolled_back(queue) as session:
        testing.run_job(session, queue, job := task.job(-3))
        assert isinstance(session, sqlmodel.Session)
        assert job.result == 3


def test_application_async_session_class_is_used(async_engine_url: URL) -> None:
    queue = brooq.Queue(create_async_engine(async_engine_url))
    task = queue.task(transactional=True)(aabsolute)

    async def run() -> None:
        async with testing.arolled_back(queue) as session:
            assert isinstance(session, AsyncSession)
            assert (await testing.arun_job(session, queue, task.job(-3))).outcome == "done"

    asyncio.run(run())
    with testing.rolled_back(queue) as session:
        assert isinstance(session, sqlmodel.Session)


def test_config_applies_to_earlier_tasks_and_is_kept(engine: Engine, session: Session) -> None:
    queue = brooq.Queue()
    task = queue.task("t")(lambda: 1 / 0)
    queue.bind(engine, brooq.Config(max_attempts=1))
    queue.bind(engine)

    assert testing.run_job(session, queue, task.job()).outcome == "dead"


RECORD_ISOLATION_LEVEL = """
    CREATE TABLE level (name text);
    CREATE FUNCTION note_level() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN INSERT INTO level VALUES (current_setting('transaction_isolation')); RETURN NEW; END $$;
    CREATE TRIGGER note_level BEFORE INSERT ON job FOR EACH ROW EXECUTE FUNCTION note_level();
"""


@pytest.mark.parametrize(
    ("driver", "default"),
    [
        ("psycopg", "read committed"),
        ("psycopg", "serializable"),
        ("psycopg2", "repeatable read"),
        ("asyncpg", "serializable"),
    ],
)
def test_enqueue_uses_read_committed_and_one_statement(
    engine: Engine,
    database_url: URL,
    make_queue: MakeQueue,
    monkeypatch: pytest.MonkeyPatch,
    driver: str,
    default: str,
) -> None:
    monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 600.0)  # only the first job sends a notification
    with engine.begin() as connection:
        connection.execute(text(RECORD_ISOLATION_LEVEL))
        connection.execute(
            text(f"ALTER DATABASE {database_url.database} SET default_transaction_isolation = '{default}'")
        )
    url = database_url.set(drivername=f"postgresql+{driver}")
    jobs = [brooq.Job("t", idempotency_key=key) for key in (None, "K", None, "K")]

    async def enqueue_async() -> tuple[list[brooq.Enqueued], list[str]]:
        producer_engine = create_async_engine(url)
        queue = make_queue(producer_engine)
        results = [await queue.aenqueue(jobs[0])]
        with capture_statements(producer_engine.sync_engine) as statements:
            results += [await queue.aenqueue(job) for job in jobs[1:]]
        await producer_engine.dispose()
        return results, statements

    def enqueue() -> tuple[list[brooq.Enqueued], list[str]]:
        producer_engine = create_engine(url)
        queue = make_queue(producer_engine)
        results = [queue.enqueue(jobs[0])]
        with capture_statements(producer_engine) as statements:
            results += [queue.enqueue(job) for job in jobs[1:]]
        producer_engine.dispose()
        return results, statements

    results, statements = asyncio.run(enqueue_async()) if driver == "asyncpg" else enqueue()

    assert [result.created for result in results] == [True, True, True, False]
    assert results[3].id == results[1].id
    assert len(statements) == 4  # three inserts and one lookup
    with engine.connect() as connection:
        assert set(connection.scalars(text("SELECT name FROM level"))) == {"read committed"}
