"""The claim and settle statements: limits, locks, the fence, ordering and the columns that they write."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import URL, Engine, create_engine, text

from sqlalchemy_brooq import pause
from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.db.sql import claim as claim_sql
from sqlalchemy_brooq.db.sql.catalog import is_blocking_lock_holder
from sqlalchemy_brooq.db.sql.common import set_lock_timeout
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.models.outcomes import SUCCESS, Outcome
from sqlalchemy_brooq.states import Event, JobState
from sqlalchemy_brooq.worker.claiming.order import BacklogOrder
from sqlalchemy_brooq.worker.store import START, ClaimStatus, JobStore, Settlement
from tests.db.statements import DONE, HOUR, LEASE_COLUMNS, MakeStore, changed_columns, expire_all_leases, run, state
from tests.support.queues import add_jobs
from tests.support.rows import insert_jobs
from tests.support.stores import LEASE, claim
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

#: Settings under which the planner runs an ``IN (SELECT … LIMIT)`` again for each row.
DISABLED_PLAN_NODES = "hashjoin mergejoin hashagg material sort bitmapscan"


LOCK_ROW = text("SELECT id FROM job WHERE id = :job_id FOR UPDATE")


def test_claim_respects_limit_under_any_plan(database_url: URL) -> None:
    options = " ".join(f"-c enable_{name}=off" for name in DISABLED_PLAN_NODES.split())
    engine = create_engine(database_url, connect_args={"options": options})
    add_jobs(engine, *(Job("t", {"n": n}) for n in range(10)))

    with closing(PrivateConnection(engine)) as connection:
        store = JobStore(connection, "w1", LEASE, 10.0)
        assert len(claim(store, 1)) == 1
        assert len(claim(store, 3)) == 3

    with engine.connect() as connection:
        assert connection.scalar(text("SELECT sum(attempts) FROM job")) == 4
    engine.dispose()


def test_claim_orders_by_priority_time_and_id(engine: Engine, store: JobStore) -> None:
    jobs = [Job("t", n, priority=n % 3 - 1) for n in range(12)]
    add_jobs(engine, *reversed(jobs))

    claims = claim(store, 12)

    assert [job.id for job in claims] == [job.id for job in sorted(jobs, key=lambda job: (-job.priority, job.id))]


def test_claim_orders_by_time_before_id(engine: Engine, store: JobStore) -> None:
    times = [datetime(2020, 1, day, tzinfo=UTC) for day in (3, 1, 2)]
    add_jobs(engine, *(Job("t", available_at=time) for time in times))

    assert [job.available_at for job in claim(store, 3)] == sorted(times)


@pytest.mark.extended
def test_higher_priority_fills_slots_first(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("a", n, priority=1) for n in range(10)), *(Job("b", n) for n in range(10)))

    assert {job.topic for job in claim(store, 10, "a b")} == {"a"}


def test_scheduled_jobs_and_other_topics_are_not_claimed(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t", delay="1h"), Job("other"))

    assert claim(store, 10) == []


def test_topic_that_is_paused_after_the_search_is_not_claimed(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"))
    with engine.begin() as connection:
        pause(connection, "t")

    assert claim(store) == []


def test_topic_that_is_held_after_the_search_is_not_claimed(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"))
    run(engine, "INSERT INTO brooq_hold VALUES ('t', now() + interval '1 h')")

    assert claim(store) == []


def test_claim_without_a_search_leaves_a_topic_with_an_override(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"), Job("t"))
    request = BacklogOrder(["t"]).request(1)._replace(without_search=True)
    assert len(store.settle_and_claim((), request).claims) == 1

    run(engine, "INSERT INTO brooq_override (topic, global_concurrency) VALUES ('t', 1)")

    assert store.settle_and_claim((), request).claims == []


def test_claim_and_settle_ignore_key_share_lock(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE outbox (id int PRIMARY KEY, job_id uuid REFERENCES job (id))"))

    with engine.begin() as other:
        other.execute(text("INSERT INTO outbox VALUES (1, :id)"), {"id": job_id})
        (job,) = claim(store)
        assert store.settle_and_claim([Settlement(job, DONE)], None).unwritten == []

    assert state(engine, job_id) == "done"


@pytest.mark.extended
def test_one_statement_settles_and_claims(engine: Engine, store: JobStore) -> None:
    first, second = add_jobs(engine, Job("t"), Job("t"))
    (job,) = claim(store, 1)

    result = store.settle_and_claim([Settlement(job, DONE)], BacklogOrder("t").request(5))

    assert [claimed.id for claimed in result.claims] == [second]
    assert (state(engine, first), state(engine, second)) == ("done", "processing")


@pytest.mark.extended
def test_unwritten_outcomes_are_reported_without_claims(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"), Job("t"))
    job, other = claim(store, 2)
    store.settle_and_claim([Settlement(job, DONE)], None)

    result = store.settle_and_claim([Settlement(job, DONE), Settlement(other, DONE)], BacklogOrder("t").request(5))

    assert (result.unwritten, result.claims) == ([0], [])


@pytest.mark.parametrize(
    "event",
    [
        Event.DONE,
        pytest.param(Event.FAILED, marks=pytest.mark.extended),
        pytest.param(Event.DEAD, marks=pytest.mark.extended),
        pytest.param(Event.CANCELED, marks=pytest.mark.extended),
        pytest.param(Event.REQUEUED, marks=pytest.mark.extended),
    ],
)
def test_stale_claim_of_same_worker_writes_nothing(engine: Engine, store: JobStore, event: Event) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    (stale,) = claim(store)
    expire_all_leases(engine)
    store.reap({}, 10)
    (current,) = claim(store)

    result = store.settle_and_claim([Settlement(stale, Outcome(event, error="late"))], None)

    assert stale.id == current.id == job_id
    assert result.unwritten == [0]
    assert state(engine, job_id) == "processing"
    assert list(store.renew([stale])) == [None]
    assert list(store.still_owned([stale, current])) == [False, True]


@pytest.mark.extended
def test_refunded_attempt_gets_new_fence(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"))
    (first,) = claim(store)
    store.settle_and_claim([Settlement(first, Outcome(Event.FAILED, refund=True, error="x"))], None)
    (second,) = claim(store)

    assert (first.attempt, second.attempt) == (1, 1)
    assert store.settle_and_claim([Settlement(first, DONE)], None).unwritten == [0]


@pytest.mark.parametrize(
    "final",
    ["done", pytest.param("dead", marks=pytest.mark.extended), pytest.param("canceled", marks=pytest.mark.extended)],
)
def test_settle_never_overwrites_terminal_state(engine: Engine, store: JobStore, final: str) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    (job,) = claim(store)
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET state = :state"), {"state": final})

    for event in (Event.DONE, Event.FAILED, Event.DEAD, Event.CANCELED, Event.REQUEUED):
        assert store.settle_and_claim([Settlement(job, Outcome(event))], None).unwritten == [0]
    assert state(engine, job_id) == final


def test_settle_skips_locked_job(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("t") for _ in range(3)))
    claims = sorted(claim(store, 3), key=lambda job: job.id)

    with engine.begin() as other:
        other.execute(text("SELECT 1 FROM job WHERE id = :id FOR UPDATE"), {"id": claims[1].id})
        result = store.settle_and_claim([Settlement(job, DONE) for job in claims], None)
        statuses = store.claim_statuses([claims[1]])

    assert result.unwritten == [1]
    assert statuses[0].is_owned
    assert store.settle_and_claim([Settlement(claims[1], DONE)], None).unwritten == []
    assert store.claim_statuses([claims[1]])[0] == (False, JobState.DONE)


def test_claim_counts_attempt_and_writes_lease(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t", {"n": 1}, priority=1))
    run(engine, "UPDATE job SET attempts = 2, requeues = 1, last_error = 'E', updated_at = now() - interval '1 h'")
    before = job_row(engine, job_id)

    (job,) = claim(store)

    after = job_row(engine, job_id)
    assert changed_columns(before, after) == {
        "state",
        "attempts",
        "claimed_at",
        "locked_by",
        "locked_until",
        "updated_at",
    }
    assert (after["state"], after["attempts"], after["locked_by"]) == ("processing", 3, "w1")
    assert after["locked_until"] == after["updated_at"] + LEASE
    assert after["claimed_at"] > after["updated_at"]  # clock_timestamp(), not now()
    assert (job.id, job.topic, job.payload, job.attempt, job.requeues, job.priority) == (job_id, "t", {"n": 1}, 3, 1, 1)
    assert (job.created_at, job.available_at) == (after["created_at"], after["available_at"])
    assert (job.claimed_at, job.lease) == (after["claimed_at"], ("w1", after["locked_until"]))


@pytest.mark.extended
def test_attempts_do_not_overflow(engine: Engine, store: JobStore) -> None:
    full, nearly = add_jobs(engine, Job("t"), Job("t"))
    run(engine, "UPDATE job SET attempts = CASE id WHEN :full THEN 2147483647 ELSE 2147483646 END", full=full)

    assert [job.attempt for job in claim(store)] == [2147483647, 2147483647]
    assert [job.id for job in claim(store)] == []
    assert job_row(engine, nearly)["state"] == "processing"


OUTCOMES: list[tuple[Outcome, set[str]]] = [
    (SUCCESS, set()),
    (Outcome(Event.DONE), set()),
    (Outcome(Event.DONE, result="[1]"), {"result"}),
    (Outcome(Event.FAILED, delay=HOUR), {"available_at", *LEASE_COLUMNS}),
    (Outcome(Event.FAILED, delay=HOUR, error="E: 2"), {"available_at", "last_error", "errors", *LEASE_COLUMNS}),
    (Outcome(Event.FAILED, delay=HOUR, refund=True), {"available_at", "attempts", *LEASE_COLUMNS}),
    (Outcome(Event.DEAD, error="E: 2"), {"last_error", "errors"}),
    (Outcome(Event.CANCELED, error="E: 2"), {"last_error"}),
    (Outcome(Event.REQUEUED, refund=True), {"attempts", *LEASE_COLUMNS}),
]


@pytest.mark.parametrize("in_batch", [False, pytest.param(True, marks=pytest.mark.extended)], ids=["alone", "in batch"])
@pytest.mark.parametrize(("outcome", "columns"), OUTCOMES)
def test_outcome_writes_only_its_columns(
    engine: Engine, store: JobStore, outcome: Outcome, columns: set[str], in_batch: bool
) -> None:
    add_jobs(engine, Job("t"), Job("t"), Job("t"))
    run(engine, "UPDATE job SET attempts = 4, last_error = 'E: 1', available_at = now() - interval '1 h'")
    job, *others = claim(store, 3 if in_batch else 1)
    before = job_row(engine, job.id)

    result = store.settle_and_claim([Settlement(job, outcome), *(Settlement(other, SUCCESS) for other in others)], None)

    after = job_row(engine, job.id)
    assert result.unwritten == []
    assert changed_columns(before, after) == {"state", "updated_at", *columns}
    assert after["state"] == outcome.state
    assert after["attempts"] == (4 if outcome.refund else 5)
    assert after["last_error"] == (outcome.error or "E: 1")
    assert after["result"] == ([1] if outcome.result else None)
    assert all(after[column] is None for column in LEASE_COLUMNS & columns)
    assert after["available_at"] == (after["updated_at"] + HOUR if outcome.delay else before["available_at"])
    assert [job_row(engine, other.id)["state"] for other in others] == ["done"] * len(others)


@pytest.mark.extended
def test_refund_stops_at_zero(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    (job,) = claim(store)
    run(engine, "UPDATE job SET attempts = 0")

    store.settle_and_claim([Settlement(job, Outcome(Event.REQUEUED, refund=True))], None)

    assert (job_row(engine, job_id)["state"], job_row(engine, job_id)["attempts"]) == ("pending", 0)


@pytest.mark.extended
def test_outcome_without_result_keeps_result(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    (job,) = claim(store)
    run(engine, "UPDATE job SET result = '[1]'")

    store.settle_and_claim([Settlement(job, Outcome(Event.DONE))], None)

    assert job_row(engine, job_id)["result"] == [1]


def test_other_worker_cannot_modify_claim(engine: Engine, store: JobStore, private: PrivateConnection) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    (job,) = claim(store)
    before = job_row(engine, job_id)
    other = JobStore(private, "w2", LEASE, 10.0)

    assert other.settle_and_claim([Settlement(job, SUCCESS)], None).unwritten == [0]
    assert list(other.renew([job])) == [None]
    assert list(other.still_owned([job])) == [False]
    assert other.claim_statuses([job]) == [ClaimStatus(is_owned=False, state=JobState.PROCESSING)]
    assert other.release_orphans([]) == []
    assert job_row(engine, job_id) == before


def test_claim_status_ignores_later_claims(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"), Job("t"), Job("t"))
    reclaimed, kept, done = claim(store)
    store.settle_and_claim(
        [Settlement(reclaimed, Outcome(Event.REQUEUED, refund=True)), Settlement(done, SUCCESS)], None
    )
    (later,) = claim(store)

    statuses = store.claim_statuses([reclaimed, kept, done, later])

    assert later.id == reclaimed.id
    assert statuses == [
        ClaimStatus(False, None),
        ClaimStatus(True, JobState.PROCESSING),
        ClaimStatus(False, JobState.DONE),
        ClaimStatus(True, JobState.PROCESSING),
    ]


@pytest.mark.extended
def test_claim_status_distinguishes_simultaneous_claims(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("t") for _ in range(9)))
    job, *others = claim(store)
    run(engine, "UPDATE job SET claimed_at = :at", at=job.claimed_at)
    run(engine, "UPDATE job SET state = 'done' WHERE id <> :id", id=job.id)

    assert len(others) == 8
    assert store.claim_statuses([job]) == [ClaimStatus(True, JobState.PROCESSING)]


@pytest.mark.extended
def test_fence_distinguishes_simultaneous_claims(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"), Job("t"))
    job, other = claim(store)
    run(engine, "UPDATE job SET claimed_at = :at", at=job.claimed_at)
    before = job_row(engine, other.id)

    assert len(store.renew([job])) == 1
    assert store.settle_and_claim([Settlement(job, Outcome(Event.DEAD, error="E"))], None).unwritten == []

    assert job_row(engine, job.id)["state"] == "dead"
    assert job_row(engine, other.id) == before


def test_claim_skips_locked_jobs(engine: Engine, store: JobStore) -> None:
    held, free = add_jobs(engine, Job("t"), Job("t"))

    with engine.begin() as other:
        other.execute(text("SELECT 1 FROM job WHERE id = :id FOR UPDATE"), {"id": held})
        assert [job.id for job in claim(store)] == [free]

    assert [job.id for job in claim(store)] == [held]


def test_claim_resumes_from_cursor(engine: Engine, store: JobStore) -> None:
    first, second, third = add_jobs(engine, Job("t"), Job("t"), Job("t"))
    order = BacklogOrder(["t"])

    def claimed(want: int) -> list[Claim]:
        request = order.request(want)
        claims = list(store.settle_and_claim((), request).claims)
        order.record(request, claims)
        return claims

    assert [job.id for job in claimed(1)] == [first]
    (job,) = claimed(1)
    store.settle_and_claim([Settlement(job, Outcome(Event.REQUEUED, refund=True))], None)
    run(engine, "UPDATE job SET state = 'pending', locked_by = NULL, locked_until = NULL WHERE id = :id", id=first)

    assert job.id == second
    assert [job.id for job in claimed(2)] == [second, third]  # the cursor is inclusive
    order.update(store.search(["t"]).backlogs, complete=False)
    assert [job.id for job in claimed(10)] == [first]


@pytest.mark.parametrize("others", [0, pytest.param(claim_sql.SAMPLE_SIZE, marks=pytest.mark.extended)])
def test_search_finds_first_ready_job_of_each_topic_and_priority(engine: Engine, store: JobStore, others: int) -> None:
    add_jobs(engine, *(Job("unserved") for _ in range(others)), Job("unserved", priority=1))
    first, _, urgent, ancient = add_jobs(engine, Job("a"), Job("a"), Job("a", priority=2), Job("b"))
    add_jobs(engine, Job("later", delay="1h"), Job("expired", expires="0s"), Job("paused"))
    run(engine, "UPDATE job SET available_at = '-infinity' WHERE id = :id", id=ancient)
    run(engine, "INSERT INTO brooq_pause (topic) VALUES ('paused')")
    topics = ["a", "b", "idle", "later", "expired", "paused"]

    result = store.search(topics)

    assert {backlog: cursor[1] for backlog, cursor in result.backlogs.items()} == {
        (0, "a"): first,
        (2, "a"): urgent,
        (0, "b"): START[1],
    }
    assert result.paused == {"paused"}
    assert store.search(topics, since=result.as_of - timedelta(hours=1)).backlogs.keys() == {(0, "a"), (2, "a")}
    assert not store.search(topics, since=result.as_of).backlogs
    order = BacklogOrder()
    order.update({backlog: at for backlog, at in result.backlogs.items() if backlog.topic == "b"}, complete=True)
    assert ancient in [job.id for job in store.settle_and_claim((), order.request(10)).claims]


@pytest.mark.extended
def test_fence_ignores_session_time_zone(engine: Engine, make_store: MakeStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    (job,) = claim(make_store("-c timezone=Asia/Tokyo"))

    result = make_store("-c timezone=America/New_York").settle_and_claim([Settlement(job, SUCCESS)], None)

    assert result.unwritten == []
    assert job_row(engine, job_id)["state"] == "done"


@pytest.mark.extended
def test_claim_order_does_not_depend_on_indexes(engine: Engine, seqscan_store: JobStore) -> None:
    jobs = [Job("t", n) for n in range(6)]
    add_jobs(engine, *reversed(jobs))
    run(engine, "UPDATE job SET available_at = now() - make_interval(mins => CAST(CAST(payload AS text) AS int) / 2)")

    claimed = [claim(seqscan_store, 1)[0].payload for _ in jobs]

    assert claimed == [4, 5, 2, 3, 0, 1]


@pytest.mark.extended
def test_topics_share_slots(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("a") for _ in range(10)), *(Job("b") for _ in range(10)))

    assert Counter(job.topic for job in claim(store, 4, "a b")) == {"a": 2, "b": 2}


@pytest.mark.extended
def test_job_available_at_minus_infinity_is_claimed(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    run(engine, "UPDATE job SET available_at = '-infinity'")

    assert [job.id for job in claim(store)] == [job_id]


@pytest.mark.extended
def test_undecodable_payload_affects_only_its_claim(engine: Engine, store: JobStore) -> None:
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic, payload) VALUES ('t', CAST(repeat('9', 5000) AS jsonb))"))
    add_jobs(engine, Job("t", "fine"))

    result = store.settle_and_claim((), BacklogOrder(["t"]).request(5))

    assert (len(result.claims), len(result.decode_errors)) == (2, 1)


@pytest.mark.extended
@pytest.mark.parametrize("ready", [False, True])
def test_claim_one_ignores_key_share_lock(engine: Engine, ready: bool) -> None:
    due, later = add_jobs(engine, Job("t"), Job("t", delay="1h"))
    with engine.begin() as connection, engine.begin() as other:
        other.execute(text("SELECT id FROM job FOR KEY SHARE"))  # as the check of a foreign key does
        for job_id in (due, later):
            parameters = {"worker": "w1", "lease": LEASE, "job_id": job_id}
            claimed = connection.execute(claim_sql.claim_one(ready=ready), parameters).all()
            assert [job.id for job in claimed] == ([job_id] if job_id == due or not ready else [])


@pytest.mark.extended
def test_claim_one_skips_locked_job(engine: Engine) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    parameters = {"worker": "w1", "lease": LEASE, "job_id": job_id}

    with engine.begin() as other, engine.begin() as connection:
        other.execute(text("SELECT 1 FROM job FOR UPDATE"))
        connection.execute(text("SET LOCAL lock_timeout = '1s'"))
        assert connection.execute(claim_sql.claim_one(ready=True), parameters).all() == []


@pytest.mark.extended
def test_settle_and_claim_returns_jobs_in_order(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"))
    (job,) = claim(store)
    jobs = [Job("t", priority=n % 3 - 1) for n in range(12)]
    add_jobs(engine, *reversed(jobs))

    result = store.settle_and_claim([Settlement(job, SUCCESS)], BacklogOrder(["t"]).request(12))

    assert [job.id for job in result.claims] == [
        job.id for job in sorted(jobs, key=lambda job: (-job.priority, job.id))
    ]


@pytest.mark.extended
def test_lock_timeout_is_transaction_local(engine: Engine) -> None:
    limit = text("SHOW lock_timeout")
    with engine.connect() as connection:
        connection.execute(text("SET lock_timeout = '7s'"))
        connection.commit()

        assert connection.scalar(set_lock_timeout(), {"limit": "500ms"}) == "7s"
        assert connection.scalar(limit) == "500ms"
        connection.commit()

        assert connection.scalar(limit) == "7s"
        connection.invalidate()


@pytest.mark.extended
def test_detects_lock_holder_waiting_for_current_transaction(engine: Engine) -> None:
    held, ours, free = ({"job_id": id_} for id_ in insert_jobs(engine, "processing", count=3))
    with ThreadPoolExecutor(1) as pool, engine.connect() as other, engine.connect() as connection:
        other.execute(LOCK_ROW, held)
        connection.execute(LOCK_ROW, ours)
        assert connection.scalar(is_blocking_lock_holder(), held) is False

        waiting = pool.submit(other.execute, LOCK_ROW, ours)

        eventually(lambda: connection.scalar(is_blocking_lock_holder(), held))
        assert connection.scalar(is_blocking_lock_holder(), free) is False
        connection.rollback()
        waiting.result(WAIT_TIMEOUT)
        assert connection.scalar(is_blocking_lock_holder(), held) is False
