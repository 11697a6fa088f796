"""Jobs that work through a query in batches. `tests.db.test_keyset` has the statements and keys."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable
from functools import partial
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Column, Connection, Engine, Integer, MetaData, Table, Text, event, func, select, text, update
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job, testing
from sqlalchemy_brooq.testing import advance, crash_everywhere, drain, run_job
from tests.support.commands import invoke
from tests.support.faults import crash_before_settle, lose_lease
from tests.support.queues import MakeQueue
from tests.support.sync_async import MakeHarness, only_sync
from tests.support.waiting import eventually, job_row
from tests.support.web import ApiClient
from tests.worker.execution.backfills import ONCE, ROWS, Item, counters, increment, outcomes

pytestmark = pytest.mark.usefixtures("items")


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine, max_attempts=2)


def test_job_is_pending_between_batches(session: Session, queue: brooq.Queue) -> None:
    queue.register("t", increment, transactional=True, keep_result=True, keep_payload=False)
    queue.register("child", lambda claim: claim.parents()[0].result, keep_result=True)
    job = Job("t", {"a": 1}, debounce_key="k")
    session.add(child := Job("child", depends_on=[job]))

    assert run_job(session, queue, job).outcome == "requeued"
    assert (job.state, job.attempts, job.locked_by, job.result, job.payload) == ("pending", 0, None, None, {"a": 1})
    assert job.progress == {"done": 3, "total": None, "message": None}
    assert counters(session) == [1, 1, 1, 0, 0, 0, 0]
    assert brooq.enqueue(session, successor := Job("t", debounce_key="k", delay="1h")).created

    assert [record.topic for record in drain(session, queue)] == ["t", "t", "child"]
    assert (job.state, job.attempts, job.payload, job.progress["done"]) == ("done", 1, {}, ROWS)
    assert (job.result, child.result, successor.state, counters(session)) == ([7], [7], "pending", ONCE)


def test_batches_without_row_locks_skip_no_row(session: Session, queue: brooq.Queue) -> None:
    batches: list[list[int]] = []

    @queue.handler("t", transactional=True)
    def handle(claim: Claim, session: Session) -> None:
        batches.append([item.id for item in claim.next_batch(session, select(Item), size=3)])

    session.add(Job("t"))
    drain(session, queue)

    assert batches == [[1, 2, 3], [4, 5, 6], [7]]


@pytest.mark.extended
def test_each_batch_has_its_own_attempts(session: Session, queue: brooq.Queue) -> None:
    errors = [ValueError(), None, brooq.Snooze("1s"), brooq.RetryLater("1s"), None, ValueError("last"), None]

    @queue.handler("t", transactional=True)
    def handle(claim: Claim, session: Session) -> None:
        session.add(Job("mail", increment(claim, session)))
        session.flush()
        if error := errors.pop(0):
            raise error

    session.add(job := Job("t"))
    with crash_before_settle():
        errors.insert(0, None)
        assert outcomes(session, queue) == ["crashed"]
    while errors:
        advance(session, "1h")
        drain(session, queue)

    assert (job.state, job.attempts, job.requeues, job.last_error) == ("done", 2, 0, "ValueError: last")
    assert counters(session) == ONCE
    mails = session.scalars(select(Job.payload).where(Job.topic == "mail").order_by(Job.id)).all()
    assert mails == [[1, 2, 3], [4, 5, 6], [7]]


def test_lost_lease_commits_nothing(session: Session, queue: brooq.Queue) -> None:
    queue.register("t", increment, transactional=True)
    session.add(Job("t"))

    with lose_lease():
        assert outcomes(session, queue) == ["lost", "requeued", "requeued", "done"]

    assert counters(session) == ONCE


@pytest.mark.extended
def test_misuse_is_dead_at_once(engine: Engine, session: Session, queue: brooq.Queue) -> None:
    def swallow(claim: Claim, session: Session | None = None) -> None:
        with contextlib.suppress(Exception):
            claim.next_batch(session, select(Item).limit(1))  # type: ignore[arg-type]

    async def blocking(claim: Claim) -> None:
        await claim.anext_batch(None, select(Item))  # type: ignore[arg-type]

    cases: list[tuple[str, Callable[..., Any]]] = [
        ("called twice", lambda claim, session: (increment(claim, session), increment(claim, session))),
        ("use session.add()", lambda claim, session: (increment(claim, session, 100), claim.chain(Job("x")))),
        ("depends_on", lambda claim, session: (claim.on_success(print), increment(claim, session))),
        ("session that was passed", lambda claim, _: increment(claim, Session(engine))),
        ("inside a handler", lambda claim, _: claim.on_success(lambda session: increment(claim, session))),
        ("has a LIMIT", swallow),
        ("transactional=True", swallow),
        ("transactional=True", blocking),
    ]
    for number, (message, handler) in enumerate(cases):
        queue.register(f"t{number}", handler, transactional=message != "transactional=True")
        record = run_job(session, queue, Job(f"t{number}"))
        assert (record.outcome, message in str(record.error)) == ("dead", True), record
    assert not any(counters(session))


@pytest.mark.extended
@pytest.mark.parametrize(("fifo", "expected"), [(False, "ababab"), (True, "aaabbb")])
def test_order(session: Session, queue: brooq.Queue, expected: str, *, fifo: bool) -> None:
    queue.register("t", increment, transactional=True, fifo=fifo)
    names = {brooq.enqueue(session, Job("t", concurrency_key="k")).id: name for name in "ab"}

    assert "".join(names[record.job_id] for record in drain(session, queue)) == expected


@pytest.mark.extended
def test_handler_reports_its_own_progress(session: Session, queue: brooq.Queue) -> None:
    @queue.handler("t", transactional=True)
    def handle(claim: Claim, session: Session) -> None:
        if 4 in increment(claim, session):
            claim.progress(1, 2, "half")

    job = Job("t")
    for expected in (3, 1, 1):
        run_job(session, queue, job)
        assert session.scalar(select(Job.progress["done"])) == expected


@pytest.mark.extended
def test_cursor_passes_rows_that_the_handler_changes(session: Session, queue: brooq.Queue) -> None:
    seen: list[int] = []

    @queue.handler("t", transactional=True)
    def handle(claim: Claim, session: Session) -> None:
        batch = claim.next_batch(session, select(Item), size=3)
        seen.extend(item.id for item in batch)
        batch[-1].id *= -1
        for item in batch[:-1]:
            session.delete(item)
        batch.clear()

    session.add(Job("t"))

    assert (outcomes(session, queue)[-1], seen) == ("done", [1, 2, 3, 4, 5, 6, 7])


@pytest.mark.extended
def test_replay_in_autocommit_mode_is_never_without_its_cursor(
    engine: Engine, session: Session, queue: brooq.Queue
) -> None:
    queue.register("t", increment, transactional=True)
    session.add(job := Job("t"))
    run_job(session, queue, job)
    brooq.cancel(session, job_id := job.id)
    session.commit()

    def work(*_: object) -> None:
        drain(session, queue)
        session.commit()

    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        event.listen(connection, "after_cursor_execute", work)
        brooq.replay(connection, job_id)

    assert counters(session) == ONCE


@pytest.mark.extended
def test_caught_database_error_fails_the_attempt(session: Session, queue: brooq.Queue) -> None:
    @queue.handler("t", transactional=True)
    def handle(claim: Claim, session: Session) -> None:
        with contextlib.suppress(Exception), session.begin_nested():
            claim.next_batch(session, select(Item).where(1 / Item.n > 0))

    assert run_job(session, queue, Job("t")).outcome == "failed"


@pytest.mark.extended
def test_batch_gives_way_to_a_locked_row(engine: Engine, session: Session, queue: brooq.Queue) -> None:
    queue.register("t", increment, transactional=True, max_attempts=1)
    session.execute(text("SET LOCAL statement_timeout = '20s'"))

    with engine.begin() as request:
        request.execute(text("SELECT FROM item WHERE id = 3 FOR UPDATE"))
        record = run_job(session, queue, job := Job("t"))
        request.execute(text("SELECT FROM item FOR UPDATE NOWAIT"))

    assert (record.outcome, job.attempts) == ("preserved", 0)
    assert "another transaction has locked" in str(record.error)
    advance(session, "1m")
    assert (outcomes(session, queue)[-1], counters(session)) == ("done", ONCE)


@pytest.mark.extended
def test_handler_keeps_its_lock_timeout(session: Session, queue: brooq.Queue) -> None:
    timeout = func.current_setting("lock_timeout")

    @queue.handler("t", transactional=True, keep_result=True)
    def handle(claim: Claim, session: Session) -> list[Any]:
        session.execute(text("SET LOCAL lock_timeout = '7s'"))
        session.add(item := Item(id=0, n=func.length(timeout)))
        claim.next_batch(session, select(Item))
        return [item.n, session.scalar(timeout)]

    run_job(session, queue, job := Job("t"))

    assert job.result == [len("7s"), "7s"]


@pytest.mark.extended
def test_changed_key_is_dead(session: Session, queue: brooq.Queue) -> None:
    changed = Table("item", MetaData(), Column("n", Integer, primary_key=True))
    statements = [select(Item), select(Item.__table__.alias()), select(changed)]
    queue.register("t", lambda claim, session: claim.next_batch(session, statements.pop(0), 1), transactional=True)
    session.add(job := Job("t"))

    assert outcomes(session, queue) == ["requeued", "requeued", "dead"]
    assert "were over item.id, but the statement of next_batch() is over item.n" in str(job.last_error)


@pytest.mark.extended
def test_drain_counts_batches_separately(session: Session, queue: brooq.Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    @queue.handler("t", transactional=True)
    def handle(claim: Claim, session: Session) -> None:
        ids = increment(claim, session, 1)
        if claim.payload == "endless":
            session.add(Item(id=ids[0] + ROWS))

    session.add(Job("t"))
    assert len(drain(session, queue, limit=1)) == ROWS + 1  # the last batch is empty

    monkeypatch.setattr("sqlalchemy_brooq.testing.worker.BATCHES_PER_ATTEMPT", 10)
    session.add(Job("t", "endless"))
    with pytest.raises(AssertionError, match="after 10 batches"):
        drain(session, queue, limit=1)


@pytest.mark.extended
def test_crash_everywhere(session: Session, queue: brooq.Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.testing.idempotency._MAX_ATTEMPTS", 2)  # the crash and the last batch
    sent: list[int] = []

    @queue.handler("t", transactional=True)
    def handle(claim: Claim, session: Session) -> None:
        sent.extend(increment(claim, session, 4))

    report = crash_everywhere(handle, session, queue, Job("t"), side_effects=sent, check=False)

    assert [point.statement for point in report.places].count("(storing the cursor)") == 2
    differences = [line for point in report.places for line in point.differences]
    assert differences
    assert all(line.startswith("side effects differ") for line in differences)


@pytest.mark.extended
def test_progress_is_shown_without_the_key(engine: Engine, session: Session, queue: brooq.Queue) -> None:
    accounts = Table("account", MetaData(), Column("email", Text, primary_key=True))
    accounts.create(engine)
    session.execute(accounts.insert(), [{"email": f"hunter{n}"} for n in range(5)])
    queue.register("t", lambda claim, session: claim.next_batch(session, select(accounts), 2), transactional=True)
    job = Job("t")
    for _ in range(2):
        run_job(session, queue, job)
    session.commit()

    client = ApiClient(engine)
    details = client.get(f"jobs/{job.id}")
    assert (details["batches"], details["progress"]["done"]) == ({"count": 2, "rows": 4}, 4)
    assert (details["steps"], details["step_count"], "hunter" in str(details)) == ([], 0, False)
    for shown in (client.get_page(f"/jobs/{job.id}"), invoke("show", str(job.id), url=engine.url).out):
        assert "2 committed, with 4 rows" in shown
        assert "hunter" not in shown


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_harness", "options", "wakeup"),
    [("sync", {}, "listen"), ("async", {"fifo": True}, "poll"), ("sync", {"local_concurrency": 1}, "poll")],
    indirect=["make_harness"],
)
def test_next_batch_does_not_wait_for_a_poll(
    make_harness: MakeHarness, caplog: pytest.LogCaptureFixture, options: dict[str, Any], wakeup: str
) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq")
    harness = make_harness(poll_interval="1m", wakeup=wakeup)
    harness.transactional("t", lambda claim, session: increment(claim, session, 1), **options)
    harness.start()

    (job_id,) = harness.add(Job("t", concurrency_key="k"))

    eventually(lambda: job_row(harness.engine, job_id)["state"] == "done", timeout=20)
    assert (counters(harness.engine), harness.outcomes("t")) == (ONCE, {"done": 1})
    assert harness.registry.get_sample_value("brooq_requeued_total", {"topic": "t", "reason": "batch"}) == ROWS
    assert caplog.text.count("attempt 1 committed a batch") == ROWS


@pytest.mark.extended
@only_sync
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("DELETE FROM item WHERE id <= 3", [4, 5, 6, 7]),
        ("UPDATE item SET n = -1 WHERE id IN (2, 3)", [1, 4, 5, 6, 7]),
        ("UPDATE item SET id = id + 100 WHERE id IN (2, 3)", [1, 4, 5, 6, 7, 102, 103]),
        ("UPDATE item SET id = 100 WHERE id = 1", [2, 3, 4, 5, 6, 7, 100]),
        ("UPDATE item SET id = 100 WHERE id = 7", [1, 2, 3, 4, 5, 6, 100]),
    ],
)
def test_rows_change_while_the_batch_waits(make_harness: MakeHarness, change: str, expected: list[int]) -> None:
    harness = make_harness()
    seen: list[int] = []
    statement = select(Item).where(Item.n == 0).with_for_update()
    harness.transactional(
        "t", lambda claim, session: seen.extend(i.id for i in claim.next_batch(session, statement, 3))
    )
    (job_id,) = harness.add(Job("t"))

    with harness.engine.begin() as connection:
        connection.execute(text(change))
        harness.start()
        waiting = "SELECT count(*) FROM pg_stat_activity WHERE :pid = ANY(pg_blocking_pids(pid))"
        pid = connection.scalar(func.pg_backend_pid())
        eventually(lambda: harness.scalar(waiting, pid=pid))

    harness.wait_for_state(job_id, "done")
    assert seen == expected


@pytest.mark.extended
@only_sync
def test_keys_change_twice_while_the_batch_waits(make_harness: MakeHarness) -> None:
    harness = make_harness()
    harness.transactional("t", lambda claim, session: increment(claim, session, 2))
    (job_id,) = harness.add(Job("t"))
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE :pid = ANY(pg_blocking_pids(pid))"

    with harness.engine.connect() as first, harness.engine.connect() as second:
        first.execute(text("UPDATE item SET id = id + 100 WHERE id IN (1, 2)"))
        second.execute(text("UPDATE item SET id = id + 100 WHERE id IN (3, 4)"))
        harness.start()
        for connection in (first, second):
            eventually(partial(harness.scalar, waiting, pid=connection.scalar(func.pg_backend_pid())))
            connection.commit()

    harness.wait_for_state(job_id, "done")
    assert counters(harness.engine) == ONCE


@pytest.mark.extended
def test_replay_continues_unless_done(session: Session, queue: brooq.Queue) -> None:
    fail = [False, True]

    @queue.handler("t", transactional=True)
    def handle(claim: Claim, session: Session) -> None:
        increment(claim, session)
        if fail and fail.pop(0):
            raise brooq.FailJob

    session.add(job := Job("t"))
    assert outcomes(session, queue) == ["requeued", "dead"]
    canceled = brooq.replay(session, job.id).id
    brooq.cancel(session, canceled)
    last = brooq.replay(session, canceled).id

    assert (outcomes(session, queue), counters(session)) == (["requeued", "done"], ONCE)
    assert session.scalar(select(Job.progress["done"]).where(Job.id == last)) == ROWS
    assert not brooq.replay(session, job.id).created
    brooq.replay(session, last)
    assert (outcomes(session, queue), counters(session)) == (["requeued", "requeued", "done"], [2] * ROWS)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_harness", "is_committed"), [("sync", False), ("sync", True), ("async", True)], indirect=["make_harness"]
)
def test_commit_without_a_response(make_harness: MakeHarness, *, is_committed: bool) -> None:
    harness = make_harness(workers=1)

    def lose_response(connection: Connection) -> None:
        if is_committed:
            connection.connection.dbapi_connection.commit()  # type: ignore[union-attr]
        raise OperationalError("COMMIT", {}, ConnectionError("no response"))

    def handle(claim: Claim, session: Session) -> None:
        if 4 in increment(claim, session) and claim.attempt == 1:
            event.listen(session.connection(), "commit", lose_response)

    harness.transactional("t", handle)
    (job_id,) = harness.add(Job("t"))
    harness.start()

    row = harness.wait_for_state(job_id, "done", "dead")
    assert (row["state"], row["progress"]["done"], counters(harness.engine)) == ("done", ROWS, ONCE)
    assert (row["last_error"] is None) is is_committed


@pytest.mark.extended
@only_sync
def test_replay_while_the_canceled_batch_still_runs(make_harness: MakeHarness) -> None:
    harness = make_harness()
    running, release = threading.Event(), threading.Event()

    def handle(claim: Claim, session: Session) -> None:
        ids = [row.id for row in claim.next_batch(session, select(Item.id), size=3)]
        if 4 in ids and not running.is_set():
            running.set()
            harness.wait(release)
        session.execute(update(Item).where(Item.id.in_(ids)).values(n=Item.n + 1))

    harness.transactional("t", handle)
    (job_id,) = harness.add(Job("t"))
    harness.start()
    eventually(running.is_set)
    with harness.engine.begin() as connection:
        brooq.cancel(connection, job_id)
        replay: UUID = brooq.replay(connection, job_id).id
    harness.wait_for_state(replay, "done")
    release.set()
    harness.stop()

    assert counters(harness.engine) == ONCE


@pytest.mark.extended
def test_shutdown_keeps_the_cursor(session: Session, queue: brooq.Queue) -> None:
    queue.register("t", lambda claim, session: (increment(claim, session), claim.check()), transactional=True)
    run_job(session, queue, job := Job("t"))

    with testing.interrupt(brooq.Shutdown):
        assert outcomes(session, queue) == ["requeued", "requeued", "done"]  # the shutdown, and two batches

    assert (counters(session), job.attempts) == (ONCE, 1)
