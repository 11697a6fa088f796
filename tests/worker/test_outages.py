"""Outages of the database: the same process goes on, says little, and catches up."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from uuid import UUID

import pytest
from sqlalchemy import Engine, create_engine, event, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.worker import dispatcher
from tests.support.local_postgres import LocalPostgres
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


@pytest.fixture
def engine(postgres_server: LocalPostgres) -> Iterator[Engine]:
    migrate(postgres_server.url())
    engine = create_engine(postgres_server.url(), pool_pre_ping=True)
    yield engine
    engine.dispose()


TERMINATE = text(
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
    " WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'"
)


def is_healthy(queue: brooq.Queue) -> bool:
    health = queue.health()
    assert health is not None
    return health.healthy


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["fast", "immediate"])
def test_a_worker_outlives_a_server_that_is_away_and_catches_up(
    postgres_server: LocalPostgres,
    engine: Engine,
    make_queue: MakeQueue,
    caplog: pytest.LogCaptureFixture,
    mode: str,
) -> None:
    (running,) = add_jobs(engine, brooq.Job("long"))
    started, leave = threading.Event(), threading.Event()
    queue = make_queue(engine, lease="60s")

    @queue.handler("long")
    def long(claim: brooq.Claim) -> None:
        started.set()
        leave.wait(WAIT_TIMEOUT)

    queue.register("quick", lambda claim: None)
    queue.start()
    started.wait(WAIT_TIMEOUT)

    postgres_server.stop(mode)  # type: ignore[arg-type]
    with caplog.at_level(logging.INFO):
        eventually(lambda: not is_healthy(queue), timeout=5)
        leave.set()  # its outcome can't be written now, and must not be lost
        caplog.clear()
        threading.Event().wait(10)  # the outage itself
        lines = len(caplog.records)
    postgres_server.start()
    ids = add_jobs(engine, *(brooq.Job("quick") for _ in range(5)))

    eventually(lambda: all(job_row(engine, job_id)["state"] == "done" for job_id in ids), timeout=5)
    eventually(lambda: is_healthy(queue), timeout=5)
    found = eventually(lambda: (r := job_row(engine, running))["state"] == "done" and r, timeout=5)
    assert (found["attempts"], found["requeues"]) == (1, 0)
    assert lines <= 50


def test_a_storm_of_terminated_connections_loses_nothing(engine: Engine, make_queue: MakeQueue) -> None:
    ids = add_jobs(engine, *(brooq.Job("t", n) for n in range(300)))
    runs: list[UUID] = []
    queue = make_queue(engine, workers=8, lease="2s")

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        claim.wait(0.02)
        runs.append(claim.id)

    queue.start()
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        while not all_settled(engine)():
            connection.execute(TERMINATE)
            threading.Event().wait(0.1)

    assert count_by_state(engine) == {"done": 300}
    assert set(runs) == set(ids)
    eventually(lambda: is_healthy(queue), timeout=5)


@pytest.mark.slow
def test_a_read_only_database_is_an_outage_like_any_other(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)
    queue.start()
    admin = create_engine(engine.url, isolation_level="AUTOCOMMIT")
    with admin.connect() as connection:
        add_jobs(engine, brooq.Job("t"))
        eventually(all_settled(engine))
        # Every session from now on is as on a standby; those that are open are closed.
        connection.execute(text("ALTER ROLE postgres SET default_transaction_read_only = on"))
        connection.execute(TERMINATE)
        eventually(lambda: not is_healthy(queue), timeout=10)
        connection.execute(text("SET default_transaction_read_only = off"))
        connection.execute(text("ALTER ROLE postgres RESET default_transaction_read_only"))
        connection.execute(text("INSERT INTO job (topic) VALUES ('t')"))

    eventually(lambda: count_by_state(admin) == {"done": 2}, timeout=5)
    eventually(lambda: is_healthy(queue), timeout=5)
    admin.dispose()


@pytest.mark.slow
def test_a_claim_whose_answer_was_lost_is_given_back_at_once(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The statement committed, and nobody here knows of its jobs: without help they would wait for their lease's
    end.
    """
    monkeypatch.setattr(dispatcher, "ORPHAN_SEARCH_WINDOW", 2_400)  # the second search would come after ten minutes
    add_jobs(engine, *(brooq.Job("t") for _ in range(4)))
    queue = make_queue(engine, workers=4, lease="10m")
    queue.register("t", lambda claim: None)
    lose_next_answer(queue)

    queue.start()

    eventually(all_settled(engine))
    with engine.connect() as connection:
        assert connection.execute(text("SELECT DISTINCT attempts, requeues FROM job")).all() == [(1, 0)]


@pytest.mark.slow
def test_a_claim_whose_answer_was_lost_is_given_back_after_an_outage_of_any_length(
    postgres_server: LocalPostgres, engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "ORPHAN_SEARCH_WINDOW", 0.2)
    add_jobs(engine, *(brooq.Job("t") for _ in range(4)))
    queue = make_queue(engine, workers=4, lease="10m")
    queue.register("t", lambda claim: None)
    away = threading.Event()

    def stop() -> None:
        postgres_server.stop("fast")
        away.set()

    lose_next_answer(queue, meanwhile=stop)
    queue.start()
    assert away.wait(WAIT_TIMEOUT)
    threading.Event().wait(0.5)
    postgres_server.start()

    eventually(all_settled(engine))
    with engine.connect() as connection:
        assert connection.execute(text("SELECT DISTINCT attempts, requeues FROM job")).all() == [(1, 0)]


@pytest.mark.slow
def test_a_claim_whose_answer_was_lost_and_that_can_not_be_given_back_stops_no_other(
    engine: Engine, make_queue: MakeQueue
) -> None:
    add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, lease="10m")
    queue.register("t", lambda claim: None)

    def refuse() -> None:
        with engine.begin() as connection:
            connection.execute(text("ALTER TABLE job ADD CHECK (state <> 'pending' OR attempts > 0) NOT VALID"))
            connection.execute(text("ALTER TABLE job ALTER attempts SET DEFAULT 1"))

    lose_next_answer(queue, meanwhile=refuse)
    queue.start()
    eventually(lambda: count_by_state(engine) == {"processing": 1})
    add_jobs(engine, brooq.Job("t"))

    eventually(lambda: count_by_state(engine) == {"done": 1, "processing": 1})


@pytest.mark.slow
def test_a_worker_that_stops_gives_back_what_it_has_claimed_without_an_answer(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    add_jobs(engine, *(brooq.Job("t") for _ in range(4)))
    queue = make_queue(engine, workers=4, lease="10m")
    queue.register("t", lambda claim: None)
    stopping = threading.Thread(target=queue.stop)

    def stop() -> None:
        stopping.start()
        eventually(lambda: "is stopping" in caplog.text)

    with caplog.at_level("INFO"):
        lose_next_answer(queue, meanwhile=stop)
        queue.start()
        eventually(lambda: stopping.ident is not None)
        stopping.join()

    assert count_by_state(engine) == {"pending": 4}


@pytest.mark.slow
def test_what_one_pump_claims_is_not_given_back_by_a_search_of_the_other(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t") for _ in range(4)))
    runs: list[UUID] = []
    searches: list[str] = []
    running = threading.Event()
    queue = make_queue(engine, workers=100)

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        runs.append(claim.id)
        running.set()
        claim.wait(0.5)

    def delay(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if "unknown AS" in statement:
            searches.append(statement)
            if len(searches) == 1:
                running.wait(0.5)  # for the other pump, which must not search and claim meanwhile

    event.listen(engine, "before_cursor_execute", delay)
    lose_next_answer(queue)
    queue.start()

    eventually(all_settled(engine))
    assert searches
    assert len(runs) == 4


def test_an_outcome_whose_answer_was_lost_is_counted_as_written(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, workers=1, lease="10m")

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        lose_next_answer(queue)

    queue.start()

    eventually(all_settled(engine), timeout=5)
    done = {"topic": "t", "outcome": "done"}
    eventually(lambda: queue.metrics.registry.get_sample_value("brooq_settle_total", done) == 1)
    assert queue.metrics.registry.get_sample_value("brooq_settle_total", {"topic": "t", "outcome": "lost"}) == 0
    assert job_row(engine, job_id)["attempts"] == 1


def lose_next_answer(queue: brooq.Queue, meanwhile: Callable[[], None] = lambda: None) -> None:
    """Let the next statement of the pump's that changes a row commit, and its answer be lost on the way."""
    source = queue.worker_engine()

    def lose(connection: object, cursor: object, statement: str, *_: object) -> None:
        if "claimed AS" in statement or "settled AS" in statement:
            cursor_rows = getattr(cursor, "rowcount", 0)
            if cursor_rows:
                event.remove(source, "after_cursor_execute", lose)
                meanwhile()
                raise ConnectionError("the answer is lost")

    event.listen(source, "after_cursor_execute", lose)
