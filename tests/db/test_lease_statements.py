"""The statements that renew, reap and release leases."""

from __future__ import annotations

from uuid import UUID

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Session

from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.db.sql import leases as leases_sql
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.models.outcomes import SUCCESS, Outcome
from sqlalchemy_brooq.states import Event, JobState
from sqlalchemy_brooq.worker.store import JobStore, ReapedJob, Settlement, claim_parameters
from tests.db.statements import LEASE_COLUMNS, changed_columns, expire_all_leases, run, state
from tests.support.queues import add_jobs
from tests.support.stores import LEASE, claim
from tests.support.waiting import job_row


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


@pytest.mark.extended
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


@pytest.mark.extended
def test_reap_respects_batch_size(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, *(Job("t") for _ in range(5)))
    claim(store, 5)
    expire_all_leases(engine)

    assert [len(store.reap({}, 3)) for _ in range(3)] == [3, 2, 0]


def test_lease_ending_now_is_not_expired(engine: Engine, store: JobStore) -> None:
    add_jobs(engine, Job("t"))
    parameters = claim_parameters("w1", claim(store))
    reap_parameters = {"chunk_size": 5, "requeue_topic": [], "requeue_limit": []}

    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET locked_until = now()"))
        assert connection.execute(leases_sql.reap(), reap_parameters).all() == []
        assert len(connection.execute(leases_sql.still_owned(), parameters).all()) == 1
        assert len(connection.execute(leases_sql.renew(), {"lease": LEASE, **parameters}).all()) == 1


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


@pytest.mark.extended
def test_poisoned_job_keeps_lease(engine: Engine, store: JobStore) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    run(engine, "UPDATE job SET requeues = 2")
    claim(store)
    expire(engine, job_id)
    before = job_row(engine, job_id)

    (reaped,) = store.reap({"t": 2}, 10)

    assert changed_columns(before, job_row(engine, job_id)) == {"state", "last_error", "errors", "updated_at"}
    assert reaped.state is JobState.DEAD


@pytest.mark.extended
def test_reap_takes_earliest_expiry_first(engine: Engine, store: JobStore, seqscan_store: JobStore) -> None:
    first, second, third = add_jobs(engine, Job("t"), Job("t"), Job("t"))
    claim(store)
    expire(engine, third, first, second)
    reap_parameters = {"chunk_size": 1, "requeue_topic": [], "requeue_limit": []}

    reaped = [
        seqscan_store._connection.fetch_all(leases_sql.reap(), reap_parameters, timeout=10.0)[0].id for _ in range(3)
    ]

    assert reaped == [third, first, second]


@pytest.mark.extended
def test_reap_one_takes_only_given_job(engine: Engine, store: JobStore) -> None:
    jobs = _, target, _ = add_jobs(engine, Job("t"), Job("t"), Job("t"))
    claim(store)
    expire(engine, *jobs)
    reap_parameters = {"job_id": target, "chunk_size": 10, "requeue_topic": [], "requeue_limit": []}

    with engine.begin() as connection:
        assert [job.id for job in connection.execute(leases_sql.reap(leases_sql.ONE_JOB), reap_parameters)] == [target]


@pytest.mark.parametrize(
    "state",
    [
        "pending",
        pytest.param("failed", marks=pytest.mark.extended),
        "done",
        pytest.param("dead", marks=pytest.mark.extended),
        pytest.param("canceled", marks=pytest.mark.extended),
    ],
)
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


def test_release_without_a_response_has_no_effect(engine: Engine, store: JobStore) -> None:
    """Such a statement may have reached the server late, after the worker has claimed other jobs."""

    @event.listens_for(engine, "after_cursor_execute", named=True)
    def lose_response(statement: str, **_: object) -> None:
        if "orphaned" in statement:
            raise ConnectionError

    (job_id,) = add_jobs(engine, Job("t"))
    claim(store)

    with pytest.raises(ConnectionError):
        store.release_orphans([])

    assert state(engine, job_id) == "processing"


def test_only_the_leases_of_exited_workers_are_ended(
    engine: Engine, store: JobStore, private: PrivateConnection
) -> None:
    add_jobs(engine, Job("t"), Job("t"))
    claim(store, 1)
    (job,) = claim(JobStore(private, "exited", LEASE, 10.0))

    store.expire_leases(["exited"])

    assert [reaped.id for reaped in store.reap({}, 10)] == [job.id]


def test_rejected_row_does_not_stop_renewals_and_requeues(engine: Engine, store: JobStore) -> None:
    _, accepted = add_jobs(engine, Job("t", "bad"), Job("t"))
    claims = claim(store)
    constraint = "ALTER TABLE job ADD CONSTRAINT valid CHECK (payload <> '\"bad\"') NOT VALID"
    run(engine, constraint)

    assert [until is not None for until in store.renew(claims)] == [False, True]

    run(engine, "ALTER TABLE job DROP CONSTRAINT valid")
    expire_all_leases(engine)
    run(engine, constraint)

    assert [job.id for job in store.reap({}, 10)] == [accepted]
