"""The Flask integration: a separate session, several applications, engine listeners and the commands."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest
from flask import current_app, g
from sqlalchemy import Engine, event
from sqlalchemy.orm import scoped_session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import drain, rolled_back
from tests.support.commands import environment, render_url
from tests.support.flask_apps import create_app, db
from tests.support.queues import add_jobs, count_by_state, count_rows
from tests.support.scripts import EXAMPLES
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("example", ["flask_app"], indirect=True)
def test_flask_queue_session_is_separate_from_db_session(
    example: ModuleType, flask_queue: brooq.Queue, engine: Engine
) -> None:
    order, db = example.Order, example.db
    with example.app.app_context():
        db.session.add(order(customer="waits"))
        with flask_queue.begin() as session:
            assert type(session) is type(db.session())
            assert session is not db.session()
            session.add_all([order(customer="Ada"), Job("email.send", {"order_id": 1})])
        assert (count_rows(engine, "orders"), count_rows(engine, "job")) == (1, 1)
        assert len(db.session.new) == 1
        with pytest.raises(ZeroDivisionError), flask_queue.begin() as session:
            session.add_all([order(customer="Bob"), Job("email.send", {"order_id": 2})])
            _ = 1 / 0
        db.session.commit()

    assert (count_rows(engine, "orders"), count_rows(engine, "job")) == (2, 1)


def test_each_test_can_have_its_own_app(engine: Engine) -> None:
    queue = brooq.Queue()
    seen: list[str] = []

    @queue.middleware
    def uses_context(claim: brooq.Claim) -> Iterator[None]:
        g.name = g.get("name", "") + current_app.name
        yield

    @queue.task
    def work() -> None:
        seen.append(g.name)

    @queue.task
    async def awork() -> None:
        work()

    for name in ("first", "second"):
        with create_app(queue, engine.url, name).app_context(), rolled_back(queue) as session:
            db.session.add_all([work.job(), awork.job()])
            db.session.commit()
            drain(session, queue)

    assert seen == ["first", "first", "second", "second"]
    assert count_rows(engine, "job") == 0


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_engine_listeners_can_use_the_app(engine: Engine, driver: str) -> None:
    queue = brooq.Queue()
    task = queue.task("mail")(lambda: brooq.current_claim().step("send", lambda: "sent"))
    with create_app(queue, engine.url.set(drivername=f"postgresql+{driver}")).app_context():
        for name in ("do_connect", "connect", "checkout", "begin", "before_cursor_execute"):
            event.listen(db.engine, name, lambda *_: current_app.config.get("UNSET"))
    (job_id,) = add_jobs(engine, task.job())

    with queue:
        assert brooq.Queue(engine).result(job_id) == "sent"


def test_flask_brooq_run(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE orders AS SELECT 1 AS id, 'Ada' AS customer, '' AS confirmation")
    add_jobs(engine, brooq.Job("order.confirm", {"order_id": 1}))
    subprocess.run(
        [sys.executable, "-m", "flask", "--app", "flask_app", "brooq", "run", "--burst", "--processes", "1"],
        cwd=EXAMPLES,
        env=environment({"DATABASE_URL": render_url(engine.url)}),
        timeout=WAIT_TIMEOUT,
        check=True,
    )

    assert count_by_state(engine) == {"done": 2}


@pytest.mark.usefixtures("clean_environment")
def test_commands_use_the_queue_and_database_of_the_app(empty_engine: Engine) -> None:
    runner = create_app(brooq.Queue(config=brooq.Config(workers=37)), empty_engine.url).test_cli_runner()

    assert runner.invoke(args="brooq migrate").exit_code == 0
    (job_id,) = add_jobs(empty_engine, brooq.Job("mail"))
    assert str(job_id) in runner.invoke(args="brooq jobs --json").output
    assert "37" in runner.invoke(args="brooq config").output
    assert "mail has no handler" in runner.invoke(args="brooq check").output
    assert "flask brooq run" in runner.invoke(args="brooq run --help").output
    assert runner.invoke(args="brooq show nonsense").exit_code == 2


@pytest.mark.parametrize("example", ["flask_app"], indirect=True)
def test_flask_handlers_get_separate_db_sessions(example: ModuleType, flask_queue: brooq.Queue, engine: Engine) -> None:
    seen: list[Any] = []

    def forgetful(claim: brooq.Claim) -> None:
        seen.append(example.db.session())
        example.db.session.add(example.Order(customer="never committed"))
        example.db.session.flush()
        claim.chain(Job("chained"))  # written by the queue's session

    flask_queue.register("forgetful", forgetful)
    flask_queue.register("chained", lambda claim: None)
    with example.app.app_context():
        brooq.enqueue_many(example.db.session, [Job("forgetful"), Job("forgetful")])
        assert isinstance(example.db.session, scoped_session)
        seen.append(example.db.session())
        example.db.session.commit()

    with flask_queue:
        eventually(lambda: count_by_state(engine) == {"done": 4})

    assert len({id(session) for session in seen}) == 3
    assert count_rows(engine, "orders") == 0


@pytest.mark.parametrize("command", ["run --burst", "run --processes 2", "check", "jobs"])
def test_advice_for_a_missing_table_names_the_commands_of_flask(empty_engine: Engine, command: str) -> None:
    result = subprocess.run(
        [sys.executable, "-m", "flask", "--app", "flask_app", "brooq", *command.split()],
        cwd=EXAMPLES,
        env=environment({"DATABASE_URL": render_url(empty_engine.url)}),
        timeout=WAIT_TIMEOUT,
        check=False,
        capture_output=True,
        text=True,
    )

    output = " ".join((result.stdout + result.stderr).split())
    assert "`flask brooq init` and `flask db upgrade`" in output
    assert "alembic upgrade" not in output
