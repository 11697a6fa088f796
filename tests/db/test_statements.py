"""The claim, settle and lease statements: limits, locks, the fence, ordering and the columns written."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, create_engine, select, text
from sqlalchemy.orm import Session

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.db.connection import PrivateConnection
from sqlalchemy_brooq.db.sql import claim as claim_sql
from sqlalchemy_brooq.db.sql import leases as leases_sql
from sqlalchemy_brooq.models import JOB, Job
from sqlalchemy_brooq.models.outcomes import SUCCESS, Outcome
from sqlalchemy_brooq.states import Event, JobState
from sqlalchemy_brooq.worker.claiming.roundrobin import RoundRobin
from sqlalchemy_brooq.worker.store import START, ClaimStatus, JobStore, ReapedJob, Settlement, claim_parameters
from tests.support.queues import add_jobs
from tests.support.stores import LEASE, claim
from tests.support.waiting import job_row

DONE = Outcome(Event.DONE)
HOUR = timedelta(hours=1)
LEASE_COLUMNS = {"locked_by", "locked_until"}
MakeStore = Callable[[str], JobStore]

#: Settings under which the planner runs an ``IN (SELECT … LIMIT)`` again for each row.
DISABLED_PLAN_NODES = "hashjoin mergejoin hashagg material sort bitmapscan"


def state(engine: Engine, job_id: Any) -> str:
    with engine.connect() as connection:
        return str(connection.scalar(select(JOB.c.state).where(JOB.c.id == job_id)))


def expire_all_leases(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET locked_until = now() - interval '1 s' WHERE state = 'processing'"))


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


def test_higher_priority_fills_slots_first(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("a", n, priority=1) for n in range(10)), *(Job("b", n) for n in range(10)))

    assert {job.topic for job in claim(store, 10, "a b")} == {"a"}


def test_scheduled_jobs_and_other_topics_are_not_claimed(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t", delay="1h"), Job("other"))

    assert claim(store, 10) == []


def test_claim_and_settle_ignore_key_share_lock(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE outbox (id int PRIMARY KEY, job_id uuid REFERENCES job (id))"))

    with engine.begin() as other:
        other.execute(text("INSERT INTO outbox VALUES (1, :id)"), {"id": job_id})
        (job,) = claim(store)
        assert store.settle_and_claim([Settlement(job, DONE)], None).unwritten == []

    assert state(engine, job_id) == "done"


def test_one_statement_settles_and_claims(engine: Engine, store: JobStore) -> None:
    first, second = add_jobs(engine, Job("t"), Job("t"))
    (job,) = claim(store, 1)

    result = store.settle_and_claim([Settlement(job, DONE)], RoundRobin("t").request(5))

    assert [claimed.id for claimed in result.claims] == [second]
    assert (state(engine, first), state(engine, second)) == ("done", "processing")


def test_unwritten_outcomes_are_reported_without_claims(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"), Job("t"))
    job, other = claim(store, 2)
    store.settle_and_claim([Settlement(job, DONE)], None)

    result = store.settle_and_claim([Settlement(job, DONE), Settlement(other, DONE)], RoundRobin("t").request(5))

    assert (result.unwritten, result.claims) == ([0], [])


@pytest.mark.parametrize("event", [Event.DONE, Event.FAILED, Event.DEAD, Event.CANCELED, Event.REQUEUED])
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


def test_refunded_attempt_gets_new_fence(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"))
    (first,) = claim(store)
    store.settle_and_claim([Settlement(first, Outcome(Event.FAILED, refund=True, error="x"))], None)
    (second,) = claim(store)

    assert (first.attempt, second.attempt) == (1, 1)
    assert store.settle_and_claim([Settlement(first, DONE)], None).unwritten == [0]


@pytest.mark.parametrize("final", ["done", "dead", "canceled"])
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


def test_renew_skips_locked_job(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("t") for _ in range(3)))
    claims = sorted(claim(store, 3), key=lambda job: job.id)

    with engine.begin() as other:
        other.execute(text("UPDATE job SET state = 'canceled' WHERE id = :id"), {"id": claims[0].id})
        renewed = store.renew(claims)
        held = store.still_owned([claims[0]])

    assert [until is not None for until in renewed] == [False, True, True]
    assert list(held) == [True]  # the cancel is not committed yet


def test_expired_lease_is_not_renewed(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"))
    claims = claim(store)
    expire_all_leases(engine)

    assert list(store.renew(claims)) == [None]
    assert list(store.still_owned(claims)) == [False]


def test_job_is_dead_after_max_requeues(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    for _ in range(3):
        claim(store)
        expire_all_leases(engine)
        store.reap({"t": 2, "other": 0}, 10)

    with Session(engine) as session:
        job = session.get_one(Job, job_id)
        assert (job.state, job.requeues, job.attempts) == ("dead", 2, 3)
        assert job.last_error == "lease expired 3 times"


@pytest.mark.parametrize(
    ("max_requeues", "final"), [({}, ("pending", None)), ({"t": 5}, ("dead", "lease expired 2147483648 times"))]
)
def test_requeues_do_not_overflow(
    engine: Engine, store: JobStore, max_requeues: dict[str, int], final: tuple[str, str | None]
) -> None:
    full, other = add_jobs(engine, Job("t"), Job("other"))
    claim(store, 2, "t other")
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET requeues = 2147483647 WHERE id = :id"), {"id": full})
    expire_all_leases(engine)

    store.reap(max_requeues, 10)

    with Session(engine) as session:
        job = session.get_one(Job, full)
        assert (job.state, job.last_error, job.requeues) == (*final, 2147483647)
    assert state(engine, other) == "pending"


def test_max_requeues_applies_only_to_its_topic(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    for _ in range(3):
        claim(store)
        expire_all_leases(engine)
        store.reap({"other": 1}, 10)

    assert state(engine, job_id) == "pending"


def test_reap_respects_batch_size(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("t") for _ in range(5)))
    claim(store, 5)
    expire_all_leases(engine)

    assert [len(store.reap({}, 3)) for _ in range(3)] == [3, 2, 0]


# -- the columns that each statement writes


def run(engine: Engine, sql: str, **parameters: Any) -> None:
    with engine.begin() as connection:
        connection.execute(text(sql), parameters)


def changed_columns(before: Mapping[str, Any], after: Mapping[str, Any]) -> set[str]:
    return {name for name in before if before[name] != after[name]}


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


def test_refund_stops_at_zero(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    (job,) = claim(store)
    run(engine, "UPDATE job SET attempts = 0")

    store.settle_and_claim([Settlement(job, Outcome(Event.REQUEUED, refund=True))], None)

    assert (job_row(engine, job_id)["state"], job_row(engine, job_id)["attempts"]) == ("pending", 0)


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


def test_claim_status_distinguishes_simultaneous_claims(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("t") for _ in range(9)))
    job, *others = claim(store)
    run(engine, "UPDATE job SET claimed_at = :at", at=job.claimed_at)
    run(engine, "UPDATE job SET state = 'done' WHERE id <> :id", id=job.id)

    assert len(others) == 8
    assert store.claim_statuses([job]) == [ClaimStatus(True, JobState.PROCESSING)]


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
    round_robin = RoundRobin(["t"])

    def claimed(want: int) -> list[Claim]:
        request = round_robin.request(want)
        claims = list(store.settle_and_claim((), request).claims)
        round_robin.record(request, claims)
        return claims

    assert [job.id for job in claimed(1)] == [first]
    (job,) = claimed(1)
    store.settle_and_claim([Settlement(job, Outcome(Event.REQUEUED, refund=True))], None)
    run(engine, "UPDATE job SET state = 'pending', locked_by = NULL, locked_until = NULL WHERE id = :id", id=first)

    assert job.id == second
    assert [job.id for job in claimed(2)] == [second, third]  # the cursor is inclusive
    round_robin.update(store.search(["t"]).backlogs, complete=False)
    assert [job.id for job in claimed(10)] == [first]


@pytest.mark.parametrize("others", [0, claim_sql.SAMPLE_SIZE])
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
    round_robin = RoundRobin()
    round_robin.update(result.backlogs, complete=True)
    assert ancient in [job.id for job in store.settle_and_claim((), round_robin.request(10)).claims]


def test_lease_ending_now_is_not_expired(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"))
    parameters = claim_parameters("w1", claim(store))
    reap_parameters = {"chunk_size": 5, "requeue_topic": [], "requeue_limit": []}

    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET locked_until = now()"))
        assert connection.execute(leases_sql.reap(), reap_parameters).all() == []
        assert len(connection.execute(leases_sql.still_owned(), parameters).all()) == 1
        assert len(connection.execute(leases_sql.renew(), {"lease": LEASE, **parameters}).all()) == 1


@pytest.fixture
def make_store(database_url: URL) -> Iterator[MakeStore]:
    """A factory for stores with the given server options."""
    with ExitStack() as stack:

        def make(options: str) -> JobStore:
            engine = create_engine(database_url, connect_args={"options": options})
            stack.callback(engine.dispose)
            connection = PrivateConnection(engine)
            stack.callback(connection.close)
            return JobStore(connection, "w1", LEASE, 10.0)

        yield make


def test_fence_ignores_session_time_zone(engine: Engine, make_store: MakeStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    (job,) = claim(make_store("-c timezone=Asia/Tokyo"))

    result = make_store("-c timezone=America/New_York").settle_and_claim([Settlement(job, SUCCESS)], None)

    assert result.unwritten == []
    assert job_row(engine, job_id)["state"] == "done"


@pytest.fixture
def seqscan_store(make_store: MakeStore) -> JobStore:
    """A store that cannot use indexes, so that any ordering must come from the query."""
    return make_store("-c enable_indexscan=off -c enable_bitmapscan=off -c enable_indexonlyscan=off")


def test_claim_order_does_not_depend_on_indexes(engine: Engine, seqscan_store: JobStore) -> None:
    jobs = [Job("t", n) for n in range(6)]
    add_jobs(engine, *reversed(jobs))
    run(engine, "UPDATE job SET available_at = now() - make_interval(mins => CAST(CAST(payload AS text) AS int) / 2)")

    claimed = [claim(seqscan_store, 1)[0].payload for _ in jobs]

    assert claimed == [4, 5, 2, 3, 0, 1]


def test_topics_share_slots(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("a") for _ in range(10)), *(Job("b") for _ in range(10)))

    assert Counter(job.topic for job in claim(store, 4, "a b")) == {"a": 2, "b": 2}


def test_job_available_at_minus_infinity_is_claimed(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    run(engine, "UPDATE job SET available_at = '-infinity'")

    assert [job.id for job in claim(store)] == [job_id]


def test_renew_only_extends_lease(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    (job,) = claim(store)
    before = job_row(engine, job_id)

    run(engine, "CREATE TABLE outbox (job_id uuid REFERENCES job (id))")
    with engine.begin() as other:
        other.execute(text("INSERT INTO outbox VALUES (:id)"), {"id": job_id})  # takes a key-share lock
        (until,) = store.renew([job])

    after = job_row(engine, job_id)
    assert changed_columns(before, after) == {"locked_until", "updated_at"}
    assert until == after["locked_until"] == after["updated_at"] + LEASE


def expire(engine: Engine, *job_ids: UUID) -> None:
    """Expire the leases of the jobs, in the given order."""
    for age, job_id in enumerate(reversed(job_ids), start=1):
        run(engine, f"UPDATE job SET locked_until = now() - interval '{age} m' WHERE id = :id", id=job_id)


def test_reap_writes_only_requeue_columns(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    run(engine, "UPDATE job SET requeues = 3, last_error = 'E', available_at = now() - interval '1 h'")
    claim(store)
    expire(engine, job_id)
    before = job_row(engine, job_id)

    (reaped,) = store.reap({}, 10)

    after = job_row(engine, job_id)
    assert changed_columns(before, after) == {"state", "requeues", "available_at", "updated_at", *LEASE_COLUMNS}
    assert (after["state"], after["requeues"], after["available_at"]) == ("pending", 4, after["updated_at"])
    assert reaped == ReapedJob(job_id, "t", 1, after["requeues"], JobState.PENDING, "w1")


def test_poisoned_job_keeps_lease(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    run(engine, "UPDATE job SET requeues = 2")
    claim(store)
    expire(engine, job_id)
    before = job_row(engine, job_id)

    (reaped,) = store.reap({"t": 2}, 10)

    assert changed_columns(before, job_row(engine, job_id)) == {"state", "last_error", "errors", "updated_at"}
    assert reaped.state is JobState.DEAD


def test_reap_takes_earliest_expiry_first(engine: Engine, store: JobStore, seqscan_store: JobStore) -> None:
    first, second, third = add_jobs(engine, Job("t"), Job("t"), Job("t"))
    claim(store)
    expire(engine, third, first, second)
    reap_parameters = {"chunk_size": 1, "requeue_topic": [], "requeue_limit": []}

    reaped = [
        seqscan_store._connection.fetch_all(leases_sql.reap(), reap_parameters, timeout=10.0)[0].id for _ in range(3)
    ]

    assert reaped == [third, first, second]


def test_reap_one_takes_only_given_job(engine: Engine, store: JobStore) -> None:
    jobs = _, target, _ = add_jobs(engine, Job("t"), Job("t"), Job("t"))
    claim(store)
    expire(engine, *jobs)
    reap_parameters = {"job_id": target, "chunk_size": 10, "requeue_topic": [], "requeue_limit": []}

    with engine.begin() as connection:
        assert [job.id for job in connection.execute(leases_sql.reap(leases_sql.ONE_JOB), reap_parameters)] == [target]


@pytest.mark.parametrize("state", ["pending", "failed", "done", "dead", "canceled"])
def test_reap_ignores_jobs_that_are_not_running(engine: Engine, store: JobStore, state: str) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    claim(store)
    expire(engine, job_id)
    run(engine, "UPDATE job SET state = :state", state=state)
    before = job_row(engine, job_id)

    assert store.reap({"t": 1}, 10) == []
    assert store.release_orphans([]) == []
    assert job_row(engine, job_id) == before


def test_release_leaves_expired_lease_to_reaper(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    claim(store)
    expire(engine, job_id)

    assert store.release_orphans([]) == []
    store.reap({}, 10)
    assert (job_row(engine, job_id)["attempts"], job_row(engine, job_id)["requeues"]) == (1, 1)


def test_reap_skips_locked_jobs(engine: Engine, store: JobStore) -> None:
    held, referenced = add_jobs(engine, Job("t"), Job("t"))
    run(engine, "CREATE TABLE outbox (job_id uuid REFERENCES job (id))")
    claim(store)
    expire(engine, held, referenced)

    with engine.begin() as other:
        other.execute(text("UPDATE job SET state = 'canceled' WHERE id = :id"), {"id": held})
        other.execute(text("INSERT INTO outbox VALUES (:id)"), {"id": referenced})
        assert [job.id for job in store.reap({}, 10)] == [referenced]


def test_release_requeues_orphaned_claims(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("t") for _ in range(6)))
    known, reclaimed, lost, held, finished, empty = claim(store)
    store.settle_and_claim(
        [Settlement(reclaimed, Outcome(Event.REQUEUED, refund=True)), Settlement(finished, SUCCESS)], None
    )
    claim(store)  # the worker never learns of this second claim
    run(engine, "UPDATE job SET attempts = 0 WHERE id = :id", id=empty.id)
    run(engine, "UPDATE job SET attempts = 3, claimed_at = :at WHERE id = :id", id=lost.id, at=known.claimed_at)
    run(engine, "CREATE TABLE outbox (job_id uuid REFERENCES job (id))")
    before = job_row(engine, lost.id)

    with engine.begin() as other:
        other.execute(text("INSERT INTO outbox VALUES (:id)"), {"id": lost.id})
        other.execute(text("SELECT 1 FROM job WHERE id = :id FOR UPDATE"), {"id": held.id})
        released = store.release_orphans([known, reclaimed])

    after = job_row(engine, lost.id)
    assert {job.id: job.attempts for job in released} == {reclaimed.id: 0, lost.id: 2, empty.id: 0}
    assert {(job.topic, job.state) for job in released} == {("t", JobState.PENDING)}
    assert changed_columns(before, after) == {"state", "attempts", "updated_at", *LEASE_COLUMNS}
    assert [job_row(engine, job.id)["state"] for job in (known, held, finished)] == ["processing", "processing", "done"]
