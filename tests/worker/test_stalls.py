"""A worker that cannot work recovers or says so, and jobs that never started keep their attempts."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.migrations import migrate
from tests.support.commands import RunningWorker, command_after, invoke, render_url
from tests.support.local_postgres import LocalPostgres
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state, count_rows
from tests.support.sync_async import MakeHarness
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


def execute(engine: Engine, sql: str) -> None:
    with engine.begin() as connection:
        connection.execute(text(sql))


def is_healthy(queue: brooq.Queue) -> bool:
    health = queue.health()
    return health is not None and health.healthy


# -- a blocked event loop


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{}, {"local_concurrency": 5}], ids=["plain", "limited"])
def test_blocked_event_loop(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, limits: dict[str, Any]
) -> None:
    queue = make_queue(engine, workers=3, prefetch=2, max_attempts=1)
    is_blocked, may_continue = threading.Event(), threading.Event()
    runs: list[int] = []

    @queue.task
    async def call_blocking_library() -> None:
        is_blocked.set()
        may_continue.wait(WAIT_TIMEOUT)

    async def fetch(number: int) -> None:
        runs.append(number)

    fetch_task = queue.task(attempt_timeout="1s", max_execution_timeout="1s", **limits)(fetch)

    @queue.task
    def compute() -> None: ...

    add_jobs(engine, call_blocking_library.job())
    with queue:
        try:
            assert is_blocked.wait(WAIT_TIMEOUT)
            ids = add_jobs(engine, *map(fetch_task.job, range(8)))
            eventually(lambda: not is_healthy(queue), timeout=30)
            eventually(lambda: count_by_state(engine) == {"processing": 1, "pending": 8})
            claimed_at = [job_row(engine, job_id)["claimed_at"] for job_id in ids]
            for _ in range(3):
                queue.result(queue.enqueue(compute.job()).id, "2m")
            assert [job_row(engine, job_id)["claimed_at"] for job_id in ids] == claimed_at
        finally:
            may_continue.set()
        eventually(all_settled(engine))
        eventually(lambda: is_healthy(queue))

    assert sorted(runs) == list(range(8))
    assert {(row["state"], row["attempts"]) for row in (job_row(engine, job_id) for job_id in ids)} == {("done", 1)}
    assert "in call_blocking_library\n    may_continue.wait(" in caplog.text


BLOCKING_APPLICATION = """
import time
import sqlalchemy_brooq as brooq

queue = brooq.Queue(None, brooq.Config(attempt_timeout="100ms", watchdog_grace="100ms", shutdown_grace="0"))

@queue.task
async def block():
    time.sleep(600)
"""


@pytest.mark.slow
def test_worker_exits_if_a_hung_handler_blocks_the_loop(tmp_path: Path, engine: Engine) -> None:
    (tmp_path / "shop.py").write_text(BLOCKING_APPLICATION)
    add_jobs(engine, Job("block"))
    command = command_after("from sqlalchemy_brooq.worker import loopmonitor; loopmonitor.STUCK_AFTER = 1")

    with RunningWorker(
        "run", "shop:queue", cwd=tmp_path, command=command, DATABASE_URL=render_url(engine.url)
    ) as worker:
        assert worker.process.wait(WAIT_TIMEOUT) == 1
        assert "Error: a hung handler blocks the event loop" in worker.err


# -- an exhausted pool


@pytest.mark.slow
def test_job_waiting_for_a_connection_is_requeued_at_shutdown(engine: Engine, make_queue: MakeQueue) -> None:
    application = create_engine(engine.url, pool_size=1, max_overflow=0, pool_timeout=WAIT_TIMEOUT)
    queue = make_queue(application, shutdown_grace="1s")
    runs: list[Session] = []

    @queue.task(transactional=True)
    def post(session: Session) -> None:
        runs.append(session)

    threads = set(threading.enumerate())
    queue.start()
    with application.connect():
        (job_id,) = add_jobs(engine, post.job())
        eventually(lambda: (health := queue.health()) and health.busy)
        report = queue.stop()
    eventually(lambda: set(threading.enumerate()) <= threads)

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], runs) == ("pending", 0, [])
    assert report is not None
    assert report.clean
    application.dispose()


@pytest.mark.parametrize(
    ("pool_timeout", "error"),
    [(0.1, "TimeoutError: QueuePool"), pytest.param(600, "AttemptTimeout: ", marks=pytest.mark.slow)],
)
def test_job_that_gets_no_connection_keeps_its_attempt(
    make_harness: MakeHarness, pool_timeout: float, error: str
) -> None:
    pool = {"pool_size": 1, "max_overflow": 0, "pool_timeout": pool_timeout}
    harness = make_harness(engine_options=pool, workers=2, max_attempts=1)
    holds_pool, may_continue = threading.Event(), threading.Event()
    runs: list[int] = []

    def hold(_claim: brooq.Claim, _session: Session) -> None:
        holds_pool.set()
        harness.wait(may_continue)

    harness.transactional("hold", hold)
    timeout = "1s" if pool_timeout > 1 else "5m"
    harness.transactional("post", lambda claim, _: runs.append(claim.attempt), attempt_timeout=timeout)
    harness.add(Job("hold"))
    harness.start()
    assert holds_pool.wait(WAIT_TIMEOUT)

    (job_id,) = harness.add(Job("post"))
    last_error = eventually(lambda: job_row(harness.engine, job_id)["last_error"])
    may_continue.set()

    assert last_error.startswith(error)
    assert harness.wait_for_state(job_id, "done", "dead")["state"] == "done"
    assert runs == [1]


def test_job_keeps_its_attempt_if_the_driver_s_error_is_not_wrapped(engine: Engine, make_queue: MakeQueue) -> None:
    """SQLAlchemy 2.0 does not wrap the errors that asyncpg raises while connecting."""
    application = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"), poolclass=NullPool)
    queue = make_queue(application, options={"worker_engine": engine}, max_attempts=1)
    errors = [asyncpg.TooManyConnectionsError("too many clients"), asyncpg.CannotConnectNowError("starting up")]

    @event.listens_for(application.sync_engine, "do_connect")
    def refuse(*_: object) -> None:
        if errors:
            raise errors.pop()

    @queue.task(transactional=True)
    async def post(session: AsyncSession) -> None: ...

    (job_id,) = add_jobs(engine, post.job())
    with queue:
        eventually(all_settled(engine))

    assert job_row(engine, job_id)["state"] == "done"


# -- a rotated password

APPLICATION = """
import sqlalchemy_brooq as brooq

queue = brooq.Queue()

@queue.task(transactional=True)
{prefix}def post(session): ...
"""


@pytest.fixture
def admin_engine(postgres_server: LocalPostgres) -> Engine:
    """A superuser's engine for a server on which the role ``shop`` needs the password ``old``."""
    engine = create_engine(postgres_server.url(), poolclass=NullPool)
    migrate(engine)
    execute(engine, "CREATE ROLE shop SUPERUSER LOGIN PASSWORD 'old'")
    with engine.connect() as connection:
        rules = Path(connection.execute(text("SHOW hba_file")).scalar_one())
    rules.write_text(f"local all shop scram-sha-256\n{rules.read_text()}")
    execute(engine, "SELECT pg_reload_conf()")
    return engine


def shop_url(url: URL, password: str) -> str:
    return render_url(url.set(username="shop", password=password))


def rotate_password(engine: Engine) -> None:
    execute(engine, "ALTER ROLE shop PASSWORD 'new'")
    execute(engine, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'")


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", "async "], ids=["sync", "async"])
def test_rotated_password_is_read_from_its_file(tmp_path: Path, admin_engine: Engine, prefix: str) -> None:
    (tmp_path / "shop.py").write_text(APPLICATION.format(prefix=prefix))
    secret = tmp_path / "url"
    secret.write_text(shop_url(admin_engine.url, "old"))

    with RunningWorker("shop:queue", cwd=tmp_path, DATABASE_URL_FILE=str(secret)) as worker:
        worker.announcement()
        secret.write_text("")
        rotate_password(admin_engine)
        eventually(lambda: "password authentication failed" in worker.err)
        secret.write_text(shop_url(admin_engine.url, "new"))
        add_jobs(admin_engine, Job("post"))

        eventually(lambda: count_by_state(admin_engine) == {"done": 1})
        assert worker.end() == 0


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--processes=2"]], ids=["standalone", "supervised"])
def test_worker_exits_if_its_login_stays_rejected(tmp_path: Path, admin_engine: Engine, options: list[str]) -> None:
    (tmp_path / "shop.py").write_text(APPLICATION.format(prefix=""))
    url = shop_url(admin_engine.url, "old")

    with RunningWorker("shop:queue", "--lease=3s", *options, cwd=tmp_path, DATABASE_URL=url) as worker:
        worker.announcement()
        rotate_password(admin_engine)

        assert worker.process.wait(WAIT_TIMEOUT) == 1
        assert "Error: the database has rejected the login of worker " in worker.err


# -- batches that time out


@pytest.fixture
def impatient(engine: Engine) -> Iterator[Engine]:
    """An engine with a ``statement_timeout`` of half a second."""
    impatient = create_engine(engine.url, connect_args={"options": "-c statement_timeout=500"})
    yield impatient
    impatient.dispose()


def slow_down(engine: Engine, event: str, seconds: float, *, deferred: bool = False) -> None:
    """Make each *event* on a job take *seconds*, however fast the machine is."""
    body = f"BEGIN PERFORM pg_sleep({seconds}); RETURN NULL; END"
    execute(engine, f"CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
    timing = "INITIALLY DEFERRED" if deferred else ""
    execute(
        engine, f"CREATE CONSTRAINT TRIGGER slow AFTER {event} ON job {timing} FOR EACH ROW EXECUTE FUNCTION slow()"
    )


def insert_old_jobs(engine: Engine, count: int) -> None:
    rows = f"SELECT 't', 'done', now() - interval '1 year' FROM generate_series(1, {count})"
    execute(engine, f"INSERT INTO job (topic, state, updated_at) {rows}")


@pytest.mark.slow
def test_retention_reduces_its_batches(
    engine: Engine, impatient: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    insert_old_jobs(engine, 100)
    slow_down(engine, "DELETE", 0.01)

    with make_queue(impatient):
        eventually(lambda: not count_rows(engine, "job"))

    assert "timed out; continuing in batches of 15" in caplog.text
    assert "retention failed" not in caplog.text


@pytest.mark.slow
def test_retention_reduces_its_batches_after_a_slow_commit(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.worker.MAINTENANCE_TIMEOUT", 1.0)
    insert_old_jobs(engine, 100)
    slow_down(engine, "DELETE", 0.03, deferred=True)

    with make_queue(engine, retention_batch=100, retention_period="1s"):
        eventually(lambda: not count_rows(engine, "job"))


def test_retention_that_cannot_delete_stays_healthy(
    engine: Engine, impatient: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    insert_old_jobs(engine, 1)
    slow_down(engine, "DELETE", 600)

    with make_queue(impatient, retention_batch=1) as queue:
        eventually(lambda: "even deleting one job times out" in caplog.text)
        eventually(lambda: is_healthy(queue))


@pytest.mark.slow
@pytest.mark.parametrize("service", ["resolver", "reaper"])
def test_other_services_reduce_their_batches(
    engine: Engine, impatient: Engine, make_queue: MakeQueue, service: str
) -> None:
    if service == "resolver":
        parent = Job("parent")
        add_jobs(engine, parent, *(Job("child", depends_on=[parent]) for _ in range(100)))
        execute(engine, "UPDATE job SET state = 'dead' WHERE topic = 'parent'")
    else:
        add_jobs(engine, *(Job("t", expires="1ms") for _ in range(100)))
    slow_down(engine, "UPDATE OF state", 0.01)

    with make_queue(impatient) as queue:
        eventually(lambda: count_by_state(engine).get("canceled") == 100)
        eventually(lambda: is_healthy(queue))


def test_check_reports_foreign_key_without_index(engine: Engine) -> None:
    execute(engine, 'CREATE TABLE "Order" (n int, job_id uuid REFERENCES job (id), UNIQUE (n, job_id))')
    execute(engine, "CREATE TABLE invoice (job_id uuid REFERENCES job (id))")
    execute(engine, "CREATE INDEX ON invoice (job_id) WHERE job_id IS NOT NULL")

    result = invoke("check", url=engine.url)

    assert result.code == 1
    assert 'indexes: the foreign key "Order_job_id_fkey" has no index' in result.out
    assert 'CREATE INDEX CONCURRENTLY ON "Order" (job_id)' in result.out
    assert "invoice" not in result.out
