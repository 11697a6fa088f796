"""Calls of Celery tasks become jobs: their transactions, topics and pools, and the options that are refused."""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any

import celery
import pytest
from kombu.exceptions import OperationalError
from sqlalchemy import URL, Engine, NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.celery import Celery
from sqlalchemy_brooq.queue import queue_state
from sqlalchemy_brooq.testing import advance
from tests.contrib.celery.conftest import MakeApp, Run, committed_jobs, topics
from tests.support.queues import MakeQueue


def nothing(*args: Any, **kwargs: Any) -> None:
    pass


@pytest.mark.extended
@pytest.mark.parametrize("has_options", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_calls_commit_at_once_while_the_pool_is_exhausted(
    make_app: MakeApp, make_queue: MakeQueue, engine: Engine, has_options: bool
) -> None:
    small = create_engine(engine.url, pool_size=1, max_overflow=0, pool_timeout=0.1)
    app = make_app(make_queue(small.execution_options(logging_token="shop") if has_options else small))  # noqa: S106
    task = app.task(nothing, name="a")
    statements = []
    event.listen(small, "before_cursor_execute", lambda *call: statements.append(call[2]))

    with Session(small) as session:
        session.execute(text("SELECT 1"))
        task.delay()
        app.send_task("b")
        celery.group(task.s(), task.s()).delay()
        session.rollback()
    small.dispose()

    assert topics(engine) == ["a", "b", "a", "a"]
    assert any("INSERT" in statement for statement in statements)


def test_outage_raises_the_error_of_a_broker(make_app: MakeApp) -> None:
    app = make_app(brooq.Queue(create_engine("postgresql+psycopg://127.0.0.1:1/none")))

    with pytest.raises(OperationalError):
        app.send_task("a")


def test_read_only_server_is_an_outage(make_app: MakeApp, engine: Engine) -> None:
    options = {"options": "-cdefault_transaction_read_only=on"}
    app = make_app(brooq.Queue(create_engine(engine.url, poolclass=NullPool, connect_args=options)))

    with pytest.raises(OperationalError) as raised:
        app.send_task("a", ["hunter2"])

    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("is_scoped", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_in_transaction_joins_the_session(app: Any, engine: Engine, is_scoped: bool) -> None:
    session: Any = scoped_session(sessionmaker(engine)) if is_scoped else Session(engine)

    with app.in_transaction(session):
        app.send_task("dropped")
    session.rollback()
    with app.in_transaction(session), ThreadPoolExecutor() as threads:
        app.send_task("kept")
        threads.submit(app.send_task, "thread").result()
    app.send_task("after")
    assert topics(engine) == ["thread", "after"]
    session.commit()

    assert topics(engine) == ["kept", "thread", "after"]


@pytest.mark.extended
def test_in_transaction_joins_an_async_session(app: Any, engine: Engine, async_engine_url: URL) -> None:
    async def call_later() -> None:
        app.send_task("later")

    async def main() -> None:
        async_engine = create_async_engine(async_engine_url)
        async with AsyncSession(async_engine) as session:
            with app.in_transaction(session):
                app.send_task("joined")
                later = asyncio.create_task(call_later())
            await later
            assert topics(engine) == ["later"]
            await session.commit()
        await async_engine.dispose()

    asyncio.run(main())

    assert topics(engine) == ["joined", "later"]


def test_closing_without_a_commit_names_the_tasks(app: Any, engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    with Session(engine) as session, app.in_transaction(session):
        app.send_task("Shop.Forgotten")
        app.send_task("shop.forgotten_mail", queue="mail")

    assert "Shop.Forgotten" in caplog.text
    assert "shop.forgotten_mail" in caplog.text


def test_topics_and_pools(make_app: MakeApp, engine: Engine) -> None:
    queues = ["celery", "mail", *(f"Queue {number}" for number in range(20))]
    app = make_app(queues=queues, task_routes={"mail.*": {"queue": "mail"}})
    for name in ["Orders:Sync", "mail.send", "_hidden", *(f"task{number}" for number in range(20))]:
        app.task(nothing, name=name)
    queue = app.register_tasks()
    queue.task("native")(lambda: None)

    app.tasks["Orders:Sync"].delay()
    app.send_task("mail.send")
    app.tasks["_hidden"].delay()
    app.tasks["mail.send"].apply_async(queue="Queue 7")

    handlers = queue_state(app.register_tasks()).registry.handlers
    assert [(topic, handlers[topic].options.pool) for topic in topics(engine)] == [
        ("orders-sync", "celery"),
        ("mail.send", "mail"),
        ("hidden", "celery"),
        ("celery.queue.queue-7", "Queue-7"),
    ]
    assert len(queue.topics) == len(app.tasks) + len(queues) + 1


def test_options_of_a_call(app: Any, engine: Engine) -> None:
    eta, expires = datetime(2100, 1, 1, tzinfo=UTC), datetime(2101, 1, 1, tzinfo=UTC)

    result = app.send_task("a", task_id="order-7", eta=eta, expires=expires, priority=9)

    (job,) = committed_jobs(engine)
    assert (result.id, job.available_at, job.expires_at, job.priority) == ("order-7", eta, expires, 2)


def test_other_queues_go_to_the_broker(make_app: MakeApp, engine: Engine, session: Session) -> None:
    app = make_app(queues=None, broker_url="memory://")

    app.send_task("moved")
    app.send_task("old", [1], queue="legacy")
    with app.in_transaction(session), pytest.raises(brooq.ConfigError, match=r"'legacy'.*in_transaction"):
        app.send_task("old", queue="legacy")

    with app.connection() as connection, connection.SimpleQueue("legacy") as messages:
        message = messages.get_nowait()
        message.ack()
    assert (message.headers["task"], message.payload[0]) == ("old", [1])
    assert not any("brooq" in name for name in message.properties)
    assert topics(engine) == ["moved"]


def test_what_cannot_work_names_the_option(app: Any, engine: Engine) -> None:
    task = app.task(nothing, name="a")
    refused = {
        "serializer": lambda: task.apply_async(serializer="pickle"),
        "priority": lambda: task.apply_async(priority=5),
        "queue: 'other'": lambda: task.apply_async(queue="other"),
        "terminate": lambda: app.AsyncResult("x").revoke(terminate=True),
        "ping": app.control.ping,
        "active": lambda: app.control.inspect().active(),
        "purge": app.control.purge,
        "priorities": lambda: Celery(queue=brooq.Queue(), priorities={9: 9}),
        "queues": lambda: Celery(queue=brooq.Queue(), queues="mail"),
        "AsyncEngine": lambda: Celery(queue=brooq.Queue(create_async_engine(engine.url))),
    }

    for option, call in refused.items():
        with pytest.raises(brooq.ConfigError, match=option):
            call()
    assert topics(engine) == []


def test_settings_that_cannot_work_fail_workers_and_calls(make_app: MakeApp) -> None:
    settings = {"result_backend": "rpc://", "task_serializer": "pickle", "task_protocol": 1, "task_default_priority": 5}

    for name, value in settings.items():
        app = make_app(**{name: value})
        for call in (app.register_tasks, app.task(nothing).delay):
            with pytest.raises(brooq.ConfigError, match=name.rpartition("_")[2]):
                call()


@pytest.mark.extended
def test_calls_that_celery_makes_do_not_join_a_session(app: Any, run: Run, engine: Engine) -> None:
    calls = []

    class Joining(celery.Task):
        def apply_async(self, *args: Any, **options: Any) -> Any:
            if not celery.current_task:
                return super().apply_async(*args, **options)
            with Session(engine) as never_committed, app.in_transaction(never_committed):
                return super().apply_async(*args, **options)

    @app.task(base=Joining)
    def task(name: str) -> None:
        calls.append(name)
        if name == "first":
            (task.si("discarded") | task.si("discarded")).delay()
        if name == "body":
            raise ValueError

    (task.si("first").set(link=task.si("link")) | task.si("second")).delay()
    celery.chord([task.si("header")])(task.si("body").on_error(task.si("errback")))
    run()

    assert sorted(calls) == ["body", "errback", "first", "header", "link", "second"]


@pytest.mark.extended
def test_time_limits_of_a_call_outlast_a_retry(app: Any, db: Session, run: Run) -> None:
    seen = []

    @app.task(bind=True, time_limit=50, soft_time_limit=40)
    def task(self: Any) -> None:
        seen.append(list(self.request.timelimit))
        if not self.request.retries:
            raise self.retry(countdown=1)

    task.apply_async(soft_time_limit=30)
    run()
    task.time_limit = 60  # as after a deploy
    advance(db, "1s")
    run()

    assert seen == [[50, 30], [60, 30]]


@pytest.mark.extended
def test_names_are_not_guessed_if_the_class_may_add_an_argument(app: Any, engine: Engine, caplog: Any) -> None:
    class Injecting(celery.Task):
        def __call__(self, *args: Any) -> Any:
            return super().__call__("request", *args)

    @app.task(base=Injecting)
    def login(request: str, name: str, password: str = "") -> None:
        pass

    login.delay("ada", "hunter2")

    assert not {"request", "name"} & set(committed_jobs(engine)[0].payload)
    assert "localhost" not in caplog.text


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_has_its_own_connection(app: Any, engine: Engine) -> None:
    pids = []
    event.listen(engine, "begin", lambda c: pids.append(c.connection.driver_connection.info.backend_pid))
    app.send_task("before")
    if (child := os.fork()) == 0:
        try:
            app.send_task("child")
        finally:
            os._exit(int(pids[-1] == pids[0]))
    assert os.waitpid(child, 0)[1] == 0
    app.send_task("after")

    assert pids[-1] == pids[0]
    assert topics(engine) == ["before", "child", "after"]
