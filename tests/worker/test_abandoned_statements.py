"""A statement that the worker gives up on ends on the server too, and has no effect later."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import URL, Connection, Engine, create_engine, event, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from tests.support.engines import make_engine
from tests.support.pgbouncer import needs_pgbouncer, pgbouncer
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled, count_by_state, create_probe_table
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

SETTINGS = """SELECT current_setting('statement_timeout'), current_setting('client_connection_check_interval'),
current_setting('idle_in_transaction_session_timeout')"""
LOCKING_CONNECTIONS = 4
"""Those of the dispatcher, the heartbeat and the maintenance services, and the shared one."""


@pytest.fixture(params=["direct", pytest.param("pgbouncer", marks=[pytest.mark.slow, needs_pgbouncer])])
def urls(request: pytest.FixtureRequest) -> Iterator[tuple[URL, URL]]:
    """The URL for the worker, and one that leads directly to the same database."""
    if request.param == "direct":
        yield (request.getfixturevalue("database_url"),) * 2
        return
    with pgbouncer(sessions=6, log_statements=False) as pooled:
        migrate(pooled.direct)
        yield pooled.url, pooled.direct


@pytest.fixture
def direct(urls: tuple[URL, URL]) -> Iterator[Engine]:
    engine = create_engine(urls[1])
    create_probe_table(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def application(urls: tuple[URL, URL]) -> Iterator[Engine]:
    engine = create_engine(urls[0], connect_args={"prepare_threshold": None})
    yield engine
    engine.dispose()


@contextmanager
def locked(engine: Engine, table: str) -> Iterator[Connection]:
    with engine.begin() as connection:
        connection.execute(text(f"LOCK TABLE {table}"))
        yield connection


def count_processes(engine: Engine, wait_event_type: str) -> int:
    query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = :type"
    with engine.connect() as connection:
        return int(connection.execute(text(query), {"type": wait_event_type}).scalar_one())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("urls", "wakeup"),
    [("direct", "listen"), pytest.param("pgbouncer", "poll", marks=[pytest.mark.slow, needs_pgbouncer])],
    indirect=["urls"],
)
def test_table_lock_leaves_no_statements_behind(
    make_queue: MakeQueue, direct: Engine, application: Engine, wakeup: str
) -> None:
    queue = make_queue(application, lease=SHORT_LEASE, wakeup=wakeup)
    runs: Counter[int] = Counter()
    is_locked = threading.Event()

    @queue.task
    def work(number: int) -> None:
        runs[number] += 1
        is_locked.wait(WAIT_TIMEOUT)

    add_jobs(direct, *map(work.job, range(20)))
    with queue:
        eventually(lambda: len(runs) == 4)
        with locked(direct, "job"):
            is_locked.set()
            waiting, end = [], time.monotonic() + 5 * SHORT_LEASE.total_seconds()
            while time.monotonic() < end:
                waiting.append(count_processes(direct, "Lock"))
                time.sleep(0.1)
        eventually(all_settled(direct))

    assert 0 < max(waiting) <= LOCKING_CONNECTIONS
    assert runs == dict.fromkeys(range(20), 1)
    connections = [application.connect() for _ in range(6)]  # each transaction occupies one of a pooler's sessions
    assert {tuple(connection.execute(text(SETTINGS)).one()) for connection in connections} == {("0", "0", "0")}
    for connection in connections:
        connection.close()


@pytest.mark.extended
def test_stopped_worker_claims_nothing_later(make_queue: MakeQueue, direct: Engine, application: Engine) -> None:
    queue = make_queue(application, lease="10m", wakeup="poll")
    queue.register("t", lambda _: None)
    queue.start()

    with locked(direct, "job") as connection:
        connection.execute(text("INSERT INTO job (topic, available_at) VALUES ('t', now() - interval '1 hour')"))
        eventually(lambda: count_processes(direct, "Lock") >= 2)
        queue.stop()
        eventually(lambda: not count_processes(direct, "Lock"), timeout=10)

    assert count_by_state(direct) == {"pending": 1}


@pytest.mark.extended
def test_retry_gets_the_locks_of_a_timed_out_query(make_queue: MakeQueue, direct: Engine, application: Engine) -> None:
    queue = make_queue(application, wakeup="poll", watchdog_grace="1h", max_attempts=20)

    @queue.task(transactional=True, attempt_timeout="500ms", max_execution_timeout="500ms")
    def report(session: Session) -> None:
        session.execute(text("LOCK TABLE probe"))
        if brooq.current_claim().attempt == 1:
            session.execute(text("SELECT pg_sleep(600)"))

    (job_id,) = add_jobs(direct, report.job())
    with queue:
        eventually(all_settled(direct))

    assert job_row(direct, job_id)["state"] == "done"
    is_pooled = application.url != direct.url
    with application.connect() as connection:
        assert tuple(connection.execute(text(SETTINGS)).one()) == ("0", "0" if is_pooled else "250ms", "0")


@pytest.mark.parametrize(
    "setup",
    [
        pytest.param("plain", marks=pytest.mark.extended),
        "own setting",
        "reset listener",
        pytest.param("failed task", marks=pytest.mark.extended),
        pytest.param("rollback", marks=pytest.mark.extended),
    ],
)
def test_every_transaction_checks_its_client(make_queue: MakeQueue, engine: Engine, setup: str) -> None:
    options = "-c client_connection_check_interval=1h" if setup == "own setting" else ""
    application = make_engine(engine.url, pool_size=1, max_overflow=0, connect_args={"options": options})
    queue = make_queue(application, workers=1, max_attempts=1)
    intervals = []

    def reset(driver: Any, *_: Any) -> None:
        driver.rollback()
        driver.execute("RESET ALL")
        driver.commit()

    @queue.task(transactional=True)
    def work(session: Session) -> None:
        intervals.append(session.execute(text(SETTINGS)).one()[1])
        if setup == "rollback":
            session.rollback()
            intervals[-1] = session.execute(text(SETTINGS)).one()[1]
        if setup == "failed task":
            raise ValueError

    if setup == "reset listener":
        event.listen(application, "reset", reset)
    with queue:
        for _ in range(2):
            add_jobs(engine, work.job())
            eventually(all_settled(engine))

    assert intervals == ["250ms", "250ms"]
    if setup == "own setting":
        with application.connect() as connection:
            assert connection.execute(text(SETTINGS)).one()[1] == "1h"
    application.dispose()


@pytest.mark.extended
@pytest.mark.parametrize(("driver", "reason"), [("psycopg", "stop"), ("psycopg2", "cancel")])
def test_query_of_abandoned_task_ends(make_queue: MakeQueue, engine: Engine, driver: str, reason: str) -> None:
    application = create_engine(engine.url.set(drivername=f"postgresql+{driver}"))
    queue = make_queue(application, shutdown_grace="0", watchdog_grace="100ms" if reason == "cancel" else "1h")

    @queue.task(transactional=True)
    def report(session: Session) -> None:
        session.execute(text("SELECT pg_sleep(600)"))

    (job_id,) = add_jobs(engine, report.job())
    queue.start()
    eventually(lambda: count_processes(engine, "Timeout"))

    if reason == "cancel":
        queue.cancel(job_id)
    else:
        queue.stop()

    eventually(lambda: not count_processes(engine, "Timeout"), timeout=20)
    queue.stop()
    application.dispose()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("cause", "waits_for"),
    [
        ("cancel", "lock"),
        ("DELETE FROM job", "python"),
        ("UPDATE job SET locked_until = now() - interval '1s'", "lock"),
    ],
)
def test_transaction_that_cannot_commit_releases_its_locks(
    make_queue: MakeQueue, engine: Engine, cause: str, waits_for: str
) -> None:
    create_probe_table(engine)
    queue = make_queue(engine, lease="1h", reaper_period="1h")
    has_lock, release = threading.Event(), threading.Event()

    @queue.task(transactional=True)
    def report(session: Session) -> None:
        session.execute(text("SELECT pg_advisory_xact_lock(1)"))
        has_lock.set()
        if waits_for == "lock":
            session.execute(text("LOCK TABLE probe"))
        release.wait(WAIT_TIMEOUT)

    (job_id,) = add_jobs(engine, report.job())
    with queue, locked(engine, "probe") as holder:
        assert has_lock.wait(WAIT_TIMEOUT)

        if cause == "cancel":
            queue.cancel(job_id)
        else:
            with engine.begin() as connection:
                connection.execute(text(cause))

        eventually(lambda: holder.scalar(text("SELECT pg_try_advisory_xact_lock(1)")), timeout=20)
        release.set()


@pytest.mark.extended
def test_server_without_client_checks(make_queue: MakeQueue, engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    """A server on Windows rejects the setting with the same error as a value that is out of range."""
    monkeypatch.setattr("sqlalchemy_brooq.db.settings.CLIENT_CHECK_INTERVAL", -1)
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("SET LOCAL shop.tenant = 'a'"))
    queue = make_queue(engine)

    @queue.task(transactional=True)
    def tenant(session: Session) -> Any:
        return session.scalar(text("SELECT current_setting('shop.tenant')"))

    with queue:
        assert queue.result(queue.enqueue(tenant.job()).id, "2m") == "a"
