"""Simulated faults and the idempotency check."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import NotIdempotent, advance, crash_everywhere, drain, enqueued, interrupt
from tests.support.faults import crash_before_settle, lose_lease
from tests.support.testing_app import outcomes
from tests.testing.crash_app import database_state, register_handlers

# -- faults


@pytest.mark.parametrize(("topic", "times"), [pytest.param("safe", 0, marks=pytest.mark.extended), ("unsafe", 1)])
def test_crash_before_settle_keeps_commits_and_lease(
    queue: brooq.Queue, engine: Engine, session: Session, topic: str, times: int
) -> None:
    register_handlers(queue, engine)
    session.add(Job(topic))

    with crash_before_settle() as fault:
        (record,) = drain(session, queue)
    assert (record.outcome, record.state) == ("crashed", "processing")
    assert fault.affected == {record.job_id}
    assert database_state(session) == (times, [(topic, "processing")])
    assert drain(session, queue) == []

    advance(session, queue.config.lease)
    assert outcomes(drain(session, queue)) == [(topic, "done"), ("next", "done")]
    assert database_state(session) == (times + 1, [(topic, "done"), ("next", "done")])
    job = enqueued(session, topic)[0]
    assert (job.attempts, job.requeues, job.last_error) == (2, 1, None)


@pytest.mark.parametrize(("topic", "times"), [("safe", 1), pytest.param("unsafe", 2, marks=pytest.mark.extended)])
def test_lose_lease_reruns_job(queue: brooq.Queue, engine: Engine, session: Session, topic: str, times: int) -> None:
    register_handlers(queue, engine)
    session.add(Job(topic))

    with lose_lease(topic):
        records = drain(session, queue)

    assert outcomes(records) == [(topic, "lost"), (topic, "done"), ("next", "done")]
    assert database_state(session) == (times, [(topic, "done"), ("next", "done")])


def test_unused_fault_fails_test(queue: brooq.Queue, session: Session) -> None:
    with (
        pytest.raises(AssertionError, match=r"lose_lease\(\) had no effect: no job with topic 'a' ran"),
        lose_lease("a"),
    ):
        drain(session, queue)
    with pytest.raises(ZeroDivisionError), crash_before_settle():
        _ = 1 / 0


def test_interrupt_rejects_other_causes() -> None:
    for cause in (brooq.LeaseLost, brooq.MaxExecutionExceeded, ValueError):
        with pytest.raises(TypeError, match=r"cause must be AttemptTimeout or Shutdown, got"):
            interrupt(cause)  # type: ignore[arg-type]


# -- crash_everywhere


@pytest.mark.extended
def test_transactional_handler_is_idempotent(queue: brooq.Queue, engine: Engine, session: Session) -> None:
    safe, _ = register_handlers(queue, engine)

    report = crash_everywhere(safe, session, queue, Job("safe"))

    assert report.is_idempotent
    lines = str(report).splitlines()
    assert lines[0] == "safe: 0 of 3 crash points changed the result"
    assert lines[1] == "   1. same       before UPDATE orders SET times = times + 1"
    assert lines[2].startswith("   2. same       before INSERT INTO job (id,")
    assert lines[3:] == ["   3. same       before (writing the outcome)"]
    assert database_state(session) == (0, [("safe", "pending")])


def test_not_idempotent_report(queue: brooq.Queue, engine: Engine, session: Session) -> None:
    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO email (order_id, sent) SELECT id, now() FROM orders"))
        sent.append("ada")
        with engine.begin() as connection:
            connection.execute(text("UPDATE orders SET times = times + 1, changed_at = clock_timestamp()"))
        with engine.begin() as connection:
            connection.execute(text("DELETE FROM orders WHERE times > 1 AND NOT EXISTS (SELECT 1 FROM email)"))

    sent: list[str] = []
    with pytest.raises(NotIdempotent) as excinfo:
        crash_everywhere(handle, session, queue, Job("t"), side_effects=sent)

    email = "email has an extra row: id (new), order_id 1, sent (now)"
    outside = "side effects differ: ['ada', 'ada'] instead of ['ada']"
    assert [place.differences for place in excinfo.value.report.places] == [
        (),
        (email, outside),
        (email, "orders.times is 2, not 1", outside),
        (email, "orders.times is 2, not 1", outside),
    ]
    report = str(excinfo.value)
    assert report.startswith("t: 3 of 4 crash points changed the result\n   1. same")
    assert (
        f"   2. DIFFERENT  before UPDATE orders SET times = times + 1, changed_at = clock_timestamp()\n{email:>73}"
        in report
    )
