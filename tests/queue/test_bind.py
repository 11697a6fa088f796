"""Queues that get their engine later, and the sessions that they create for it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
import sqlmodel
from prometheus_client import CollectorRegistry
from sqlalchemy import URL, Engine, create_engine, func
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlmodel.ext.asyncio.session import AsyncSession

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing, web
from tests.support.cli_app import write_app
from tests.support.commands import brooq_worker, invoke, render_url
from tests.support.queues import MakeQueue, add_jobs, count_by_state, fast_config
from tests.support.waiting import eventually

APP = """\
import sqlalchemy_brooq as brooq

queue = brooq.Queue()

@queue.task(transactional=True)
{keyword} post(session, amount: int): ...
"""


def test_unbound_queue_names_bind() -> None:
    queue, job = brooq.Queue(), brooq.Job("t")
    uses: list[Any] = [
        queue.start,
        queue.run,
        queue.begin,
        queue.abegin,
        lambda: queue.enqueue(job),
        lambda: asyncio.run(queue.acancel(job.id)),
        lambda: testing.drain(Session(), queue),
    ]

    for use in uses:
        with pytest.raises(brooq.LifecycleError, match=r"bind\(engine\)"):
            use()
    queue.close()


def test_session_classes_get_the_engine(engine: Engine) -> None:
    with brooq.Queue(engine, session_factory=Session).begin() as session:
        assert session.bind is engine
    with pytest.raises(TypeError, match="must create Session for this engine, got AsyncSession"):
        brooq.Queue(engine, session_factory=AsyncSession)
    with pytest.raises(TypeError, match="must create AsyncSession"):
        brooq.Queue(create_async_engine(engine.url), session_factory=sessionmaker())


def test_copy_never_uses_the_sessions_of_another_shard(engine: Engine) -> None:
    queue = brooq.Queue(session_factory=sessionmaker(create_engine("sqlite://")))

    with queue.copy(engine).begin() as session:
        assert session.bind is engine


@pytest.mark.extended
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


@pytest.mark.extended
def test_commands_with_unbound_queue(tmp_path: Path, database_url: URL) -> None:
    write_app(tmp_path, APP.format(keyword="def"))

    result = invoke("run", "shop:queue", cwd=tmp_path)

    assert result.code == 2
    assert "set DATABASE_URL, or call queue.bind" in result.err
    assert invoke("config", "shop:queue", cwd=tmp_path).code == 0
    assert str(database_url.database) in invoke("check", "shop:queue", cwd=tmp_path, url=database_url).out


@pytest.mark.extended
@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_worker_binds_queue_to_database_url(tmp_path: Path, engine: Engine, keyword: str) -> None:
    write_app(tmp_path, APP.format(keyword=keyword))
    add_jobs(engine, brooq.Job("post", {"amount": 1}))

    result = brooq_worker("run", "shop:queue", "--burst", cwd=tmp_path, DATABASE_URL=render_url(engine.url))

    assert (result.code, count_by_state(engine)) == (0, {"done": 1}), result.err
    assert "Traceback" not in result.err


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_failed_bind_changes_nothing() -> None:
    queue = brooq.Queue()
    queue.task(transactional=True)(aabsolute)

    with pytest.raises(brooq.RegistrationError, match=r"'aabsolute'.*AsyncEngine"):
        queue.bind(create_engine("postgresql+psycopg://"), brooq.Config(workers=9))

    assert (queue.is_bound, queue.config) == (False, brooq.Config())


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_config_applies_to_earlier_tasks_and_is_kept(engine: Engine, session: Session) -> None:
    queue = brooq.Queue()
    task = queue.task("t")(lambda: 1 / 0)
    queue.bind(engine, brooq.Config(max_attempts=1))
    queue.bind(engine)

    assert testing.run_job(session, queue, task.job()).outcome == "dead"
