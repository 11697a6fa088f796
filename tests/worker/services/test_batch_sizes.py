"""Services continue with smaller batches when a statement times out."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.exc import OperationalError

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.worker.execution.events import EventReporter
from sqlalchemy_brooq.worker.services import leases
from sqlalchemy_brooq.worker.services.maintenance import Retention
from sqlalchemy_brooq.worker.store import JobStore
from tests.support.graphs import end, resolve, statuses
from tests.support.queues import MakeQueue, add_jobs, count_by_state, count_rows, fast_config, transactions_on
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually


def execute(engine: Engine, sql: str) -> None:
    with engine.begin() as connection:
        connection.execute(text(sql))


def is_healthy(queue: brooq.Queue) -> bool:
    health = queue.health()
    return health is not None and health.healthy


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


def reject_batches(engine: Engine, event: str, condition: str = "query_canceled") -> None:
    """Raise *condition*, by default that of a timeout, if an *event* affects more than two jobs."""
    body = f"BEGIN IF (SELECT count(*) FROM old) > 2 THEN RAISE {condition}; END IF; RETURN NULL; END"
    execute(engine, f"CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
    execute(engine, f"CREATE TRIGGER reject AFTER {event} ON job REFERENCING OLD TABLE old EXECUTE FUNCTION reject()")


def make_retention(engine: Engine) -> Retention:
    return Retention(transactions_on(engine), fast_config(retention_batch=8), lambda *_: None)


def test_retention_continues_with_smaller_batches(engine: Engine) -> None:
    insert_old_jobs(engine, 5)
    reject_batches(engine, "DELETE")

    make_retention(engine).run_once()

    assert count_rows(engine, "job") == 0


def test_retention_retries_a_failure_with_a_smaller_batch(engine: Engine) -> None:
    insert_old_jobs(engine, 5)
    reject_batches(engine, "DELETE", "connection_failure")  # as when a slow commit is aborted
    retention = make_retention(engine)
    with pytest.raises(OperationalError):
        retention.run_once()

    retention.recover()
    retention.run_once()

    assert count_rows(engine, "job") == 0


def test_resolver_continues_with_smaller_batches(engine: Engine) -> None:
    (parent,) = add_jobs(engine, Job("t"))
    end(engine, "done", parent)
    children = add_jobs(engine, *(Job("t", depends_on=[parent]) for _ in range(5)))
    reject_batches(engine, "UPDATE")

    resolve(engine)

    assert statuses(engine, *children) == ["ready"] * 5


def test_reaper_retries_a_failure_with_a_smaller_batch(
    engine: Engine, store: JobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "REAP_CHUNK_SIZE", 8)
    insert_jobs(engine, "pending", count=5, expires_at="now()")
    reject_batches(engine, "UPDATE")
    reaper = leases.Reaper(store, EventReporter(Metrics(CollectorRegistry())), {}, 1.0)
    with pytest.raises(OperationalError):
        reaper.run_once()

    reaper.recover()
    for _ in range(4):  # the first only ends the outage
        reaper.run_once()

    assert count_by_state(engine) == {"canceled": 5}


@pytest.mark.extended
def test_retention_reduces_its_batches(
    engine: Engine, impatient: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    insert_old_jobs(engine, 100)
    slow_down(engine, "DELETE", 0.01)

    with make_queue(impatient):
        eventually(lambda: not count_rows(engine, "job"))

    assert "timed out; continuing in batches of 15" in caplog.text
    assert "retention failed" not in caplog.text


@pytest.mark.extended
def test_retention_that_cannot_delete_stays_healthy(
    engine: Engine, impatient: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    insert_old_jobs(engine, 1)
    slow_down(engine, "DELETE", 600)

    with make_queue(impatient, retention_batch=1) as queue:
        eventually(lambda: "even deleting one job times out" in caplog.text)
        eventually(lambda: is_healthy(queue))


@pytest.mark.extended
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
