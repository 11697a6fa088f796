"""The Flask integration."""

from __future__ import annotations

import logging
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from flask import Flask, abort, current_app, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, NullPool, event, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.contrib.flask import init_app
from sqlalchemy_brooq.testing import drain, rolled_back, run_job
from tests.support.commands import environment, invoke, render_url
from tests.support.commit_faults import terminate_backend
from tests.support.handlers import register
from tests.support.logs import logged_events
from tests.support.processes import ROOT
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state, count_rows
from tests.support.scripts import EXAMPLES
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

db = SQLAlchemy(engine_options={"poolclass": NullPool})


def create_app(queue: brooq.Queue, url: Any, name: str = "shop") -> Flask:
    """Return an application that uses *queue* and the database at *url*."""
    app = Flask(name)
    app.config["SQLALCHEMY_DATABASE_URI"] = url
    db.init_app(app)
    init_app(queue, app, db)
    return app


def write(session: Any = db.session, *, commits: bool = False) -> Any:
    """Insert a row that `count_written` counts."""
    session.execute(text("INSERT INTO job (topic, state) VALUES ('written', 'done')"))
    if commits:
        session.commit()


def count_written(engine: Engine) -> int:
    return count_rows(engine, "job WHERE topic = 'written'")


@pytest.mark.parametrize("status", [200, 400, pytest.param(500, marks=pytest.mark.extended)])
def test_each_successful_request_is_warned_of_a_missing_commit(
    engine: Engine, caplog: pytest.LogCaptureFixture, status: int
) -> None:
    app = create_app(brooq.Queue(), engine.url)

    @app.get("/")
    def view() -> str:
        db.session.add(brooq.Job("mail"))
        if status == 400:
            abort(400)
        if status == 500:
            raise OSError
        return ""

    assert [app.test_client().get("/").status_code for _ in range(3)] == [status] * 3
    assert caplog.text.count("without a commit") == (3 if status == 200 else 0)


@pytest.mark.extended
@pytest.mark.usefixtures("clean_environment")
def test_init_with_a_revision_that_needs_the_app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = tmp_path / "migrations/versions"
    versions.mkdir(parents=True)
    shutil.copy(ROOT / "alembic/script.py.mako", versions.parent)
    (versions.parent / "env.py").touch()
    (versions.parent / "alembic.ini").write_text("[alembic]\n")
    (versions / "a1.py").write_text("import flask\nrevision, down_revision, app = 'a1', None, flask.current_app.name")

    assert "run `flask brooq init`" in invoke("init", cwd=tmp_path).error

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    result = create_app(brooq.Queue(), "sqlite://").test_cli_runner().invoke(args="brooq init")
    assert "added a revision; apply it with `flask db upgrade`" in result.output


def test_app_starts_on_sqlite() -> None:
    result = create_app(brooq.Queue(), "sqlite://").test_cli_runner().invoke(args="brooq stats")

    assert result.exit_code == 1
    assert "requires PostgreSQL" in result.output


@pytest.mark.parametrize("example", ["flask_app"], indirect=True)
def test_flask_request_enqueues_and_handler_has_app_context(
    example: ModuleType, flask_queue: brooq.Queue, engine: Engine, capsys: pytest.CaptureFixture[str]
) -> None:
    client = example.app.test_client()

    assert client.post("/orders", json={"customer": ""}).status_code == 422
    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)
    number = client.post("/orders", json={"customer": "Ada"}).get_json()["id"]
    assert client.get(f"/orders/{number}").get_json() == {"customer": "Ada", "confirmation": None}

    with flask_queue:
        eventually(lambda: count_by_state(engine) == {"done": 2})
    assert client.get(f"/orders/{number}").get_json()["confirmation"] == "The Shop thanks Ada"
    assert capsys.readouterr().out == "to Ada: The Shop thanks Ada\n"


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
@pytest.mark.parametrize("source", ["request", "lifespan"])
def test_concurrent_jobs_do_not_share_an_inherited_context(engine: Engine, make_queue: MakeQueue, source: str) -> None:
    app, queue = create_app(brooq.Queue(), engine.url), make_queue(engine, workers=2)
    overlap, sessions = threading.Barrier(2, timeout=WAIT_TIMEOUT), []
    add_jobs(engine, Job("t"), Job("t"))

    @queue.handler("t")
    def use_session(claim: brooq.Claim) -> None:
        sessions.append(db.session())
        overlap.wait()

    def push_context() -> Iterator[None]:
        with app.app_context():
            yield

    with ExitStack() as stack:
        if source == "lifespan":
            queue.lifespan(push_context)
        else:
            stack.enter_context(app.test_request_context())
        stack.enter_context(queue)
        eventually(all_settled(engine))

    assert len(set(sessions)) == 2


@pytest.mark.parametrize("kind", ["sync", pytest.param("async", marks=pytest.mark.extended)])
def test_job_leaves_the_request_that_started_the_worker_alone(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    queue, seen = make_queue(engine, workers=1), list[str]()

    def work(claim: brooq.Claim) -> None:
        seen.extend(g)

    async def awork(claim: brooq.Claim) -> None:
        work(claim)

    queue.register("t", awork if kind == "async" else work)
    (job_id,) = add_jobs(engine, Job("t"))

    with create_app(brooq.Queue(), engine.url).test_request_context():
        g.user = "ada"
        db.session.add(Job("flushed"))
        db.session.flush()
        with queue:
            eventually(lambda: job_row(engine, job_id)["state"] == "done")
        db.session.commit()

    assert count_rows(engine, "job WHERE topic = 'flushed'") == 1
    assert seen == []


@pytest.mark.parametrize("kind", ["sync", pytest.param("async", marks=pytest.mark.extended)])
@pytest.mark.parametrize("setup", ["init_app", pytest.param("session_factory", marks=pytest.mark.extended)])
def test_command_that_started_the_worker_keeps_its_changes(
    engine: Engine, make_queue: MakeQueue, setup: str, kind: str
) -> None:
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)
        is_paid: Mapped[bool] = mapped_column(default=False)

    queue = make_queue(engine, workers=1)
    app = create_app(queue if setup == "init_app" else brooq.Queue(), engine.url)
    if setup == "session_factory":
        queue.bind(engine, session_factory=db.session)
    register(queue, "t", kind, lambda _: None)
    Base.metadata.create_all(engine)
    add_jobs(engine, Job("t"), Job("t"))
    command, expiring, changed = threading.current_thread(), threading.Event(), threading.Event()

    @event.listens_for(Order, "expire")
    def wait_for_the_change(*_: object) -> None:
        if threading.current_thread() is not command:
            expiring.set()
            changed.wait(WAIT_TIMEOUT)

    with app.app_context():
        db.session.add_all(orders := [Order(), Order()])
        db.session.commit()
        with queue:
            eventually(lambda: expiring.is_set() or all_settled(engine)())
            for order in orders:
                order.is_paid = True
            changed.set()
            eventually(all_settled(engine))
        db.session.commit()

    assert count_rows(engine, "orders WHERE is_paid") == 2


@pytest.mark.extended
def test_code_outside_an_attempt_has_no_teardown(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, ran, torn_down = make_queue(None), set[str](), set[str]()
    app = create_app(queue, engine.url)
    app.teardown_appcontext(lambda _: torn_down.update(g))

    def mark_context(name: str, result: Any = None) -> Any:
        g.setdefault(name)
        ran.add(name)
        return result

    class LogHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if record.getMessage().startswith("JobFailed"):
                mark_context("log handler")

    @queue.task(retry_on=lambda _: mark_context("retry_on", True), backoff=lambda *_: mark_context("backoff", "1h"))
    def fail() -> None:
        mark_context("task")
        raise OSError

    monkeypatch.setattr(logging.getLogger("sqlalchemy_brooq"), "handlers", [LogHandler()])
    add_jobs(engine, fail.job())
    with app.app_context(), queue:
        eventually(lambda: ran == {"task", "retry_on", "backoff", "log handler"})
        assert torn_down == {"task"}


@pytest.mark.extended
def test_outermost_middleware_runs_in_the_context_of_the_worker(engine: Engine, make_queue: MakeQueue) -> None:
    queue, seen = make_queue(engine), list[object]()
    app = create_app(queue, engine.url)

    def observe(claim: brooq.Claim) -> Iterator[None]:
        seen.append((current_app.name, g.get("user")))
        yield

    queue.middleware(observe, outermost=True)
    queue.register("t", lambda _: None)
    add_jobs(engine, Job("t"))

    with app.app_context():
        g.user = "ada"
        with queue:
            eventually(all_settled(engine))
            assert g.user == "ada"

    assert seen == [("shop", None)]


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_lost_write_of_a_finished_step_is_reported_without_init_app(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    async def awork(claim: brooq.Claim) -> None:
        await claim.astep("write", write)
        raise ConnectionError

    queue = make_queue(engine, workers=1, max_attempts=1)
    queue.register("t", awork if kind == "async" else lambda claim: (claim.step("write", write), 1 / 0))
    add_jobs(engine, Job("t"))

    with create_app(brooq.Queue(), engine.url).app_context(), queue:
        eventually(all_settled(engine))

    assert len(logged_events(caplog, "WritesDiscarded")) == 1


@pytest.mark.parametrize("kind", ["sync", pytest.param("async", marks=pytest.mark.extended)])
@pytest.mark.parametrize("context", ["init_app", pytest.param("inherited", marks=pytest.mark.extended)])
def test_task_may_leave_contexts_pushed(engine: Engine, make_queue: MakeQueue, context: str, kind: str) -> None:
    queue = make_queue(engine)
    app = create_app(queue if context == "init_app" else brooq.Queue(), engine.url)

    def work(claim: brooq.Claim) -> None:
        write(commits=claim.attempt > 1)
        create_app(brooq.Queue(), engine.url).app_context().push()
        create_app(brooq.Queue(), engine.url).test_request_context().push()
        if claim.attempt == 1:
            raise ConnectionError
        write(commits=True)

    async def awork(claim: brooq.Claim) -> None:
        work(claim)

    queue.register("t", awork if kind == "async" else work)
    (job_id,) = add_jobs(engine, Job("t"))
    with app.app_context():
        db.session.execute(text("SELECT 1"))
        with queue:
            eventually(all_settled(engine))

    assert "{state} {attempts}".format_map(job_row(engine, job_id)) == "done 2"
    assert count_written(engine) == 2


@pytest.mark.extended
def test_context_that_a_task_leaves_pushed_keeps_its_error_in_tests(engine: Engine) -> None:
    queue = brooq.Queue(config=brooq.Config(max_attempts=1))
    app = create_app(queue, engine.url)
    queue.register("done", lambda _: app.app_context().push())

    @queue.handler("dead")
    def fail(claim: brooq.Claim) -> None:
        app.app_context().push()
        raise ConnectionError("down")

    with app.app_context() as context, rolled_back(queue) as session:
        assert run_job(session, queue, Job("done")).outcome == "done"
        assert run_job(session, queue, Job("dead")).error == "ConnectionError: down"
        assert g._get_current_object() is context.g


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["ordinary", "transactional", "failure hook"])
def test_forgotten_commit_in_a_pushed_context_is_reported(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    queue = make_queue(engine, max_attempts=1)
    app = create_app(queue, engine.url)

    def forget(_claim: object = None, _session: object = None) -> None:
        app.app_context().push()
        write()

    if kind == "failure hook":
        hook = queue.task("forget")(forget)
        add_jobs(engine, queue.task("fail", on_failure=hook)(lambda: 1 / 0).job())
    else:
        queue.register("forget", forget, transactional=kind == "transactional")
        add_jobs(engine, Job("forget"))
    with queue:
        eventually(lambda: count_by_state(engine).get("done"))

    assert [record.topic for record in logged_events(caplog, "WritesDiscarded")] == ["forget"]
    assert "Popped wrong" not in caplog.text
    assert count_written(engine) == 0


@pytest.mark.extended
def test_forgotten_commit_is_reported(engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture) -> None:
    queue, own = make_queue(engine, workers=1, max_attempts=1), scoped_session(sessionmaker(engine))
    app = create_app(queue, engine.url)
    app.teardown_appcontext(lambda _: db.session.commit() if "commits" in g else own.remove())

    async def in_step(claim: brooq.Claim) -> None:
        await claim.astep("write", write)

    losing: dict[str, Any] = {
        "executed": lambda _: write(),
        "pending": lambda _: db.session.add(Job("forgotten")),
        "own": lambda _: write(own),
        "sleeping": lambda claim: (claim.step("write", write), claim.sleep("s", "10ms")),
        "async": in_step,
        "chaining": lambda claim: (write(), claim.chain(Job("read"))),
    }
    harmless: dict[str, Any] = {
        "read": lambda _: db.session.execute(text("SELECT 1")),
        "teardown": lambda _: (write(), g.setdefault("commits")),
    }
    for topic, handler in (losing | harmless).items():
        queue.register(topic, handler)
        add_jobs(engine, Job(topic))

    with queue:
        eventually(all_settled(engine))

    assert sorted(record.topic for record in logged_events(caplog, "WritesDiscarded")) == sorted(losing)
    assert count_by_state(engine) == {"done": len(losing | harmless) + 2}  # a chained job, a written row


@pytest.mark.extended
def test_teardown_that_commits_on_a_lost_connection_fails_as_outage(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, max_attempts=1)
    app = create_app(queue, engine.url)
    app.teardown_appcontext(lambda _: db.session.commit())
    queue.register("t", lambda _: terminate_backend(db.session.connection()))
    (job_id,) = add_jobs(engine, Job("t"))

    with queue:
        eventually(all_settled(engine))

    assert job_row(engine, job_id)["last_error"].startswith("OperationalError: ")
