"""Services continue with smaller batches when a statement times out."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.queues import MakeQueue, add_jobs, count_by_state, count_rows
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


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


def test_retention_reduces_its_batches(
    engine: Engine, impatient: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    insert_old_jobs(engine, 100)
    slow_down(engine, "DELETE", 0.01)

    with make_queue(impatient):
        eventually(lambda: not count_rows(engine, "job"))

    assert "timed out; continuing in batches of 15" in caplog.text
    assert "retention failed" not in caplog.text


def test_retention_that_cannot_delete_stays_healthy(
    engine: Engine, impatient: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    insert_old_jobs(engine, 1)
    slow_down(engine, "DELETE", 600)

    with make_queue(impatient, retention_batch=1) as queue:
        eventually(lambda: "even deleting one job times out" in caplog.text)
        eventually(lambda: is_healthy(queue))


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
