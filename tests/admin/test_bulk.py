"""Canceling and replaying many jobs: beside workers and each other, in slices, with counts that are true."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, event, text
from sqlalchemy.exc import IntegrityError

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.admin.bulk import CANCELABLE, BulkResult, IdList, cancel_jobs, replay_jobs, select_jobs
from sqlalchemy_brooq.admin.jobs import JobQuery
from sqlalchemy_brooq.states import CLAIMABLE, TERMINAL, Enqueued, JobState
from tests.support.queues import MakeQueue, all_settled, count_by_state, transactions_on
from tests.support.recording import capture_commits, capture_notifications
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually, job_row

DEAD = JobQuery(states=frozenset({JobState.DEAD}))


@pytest.fixture
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "BATCH_SIZE", 10)


@pytest.fixture
def no_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "RETRY_DELAYS", (0.01,))


def cancel(engine: Engine, ids: list[UUID], **options: Any) -> BulkResult:
    counts = BulkResult()
    cancel_jobs(transactions_on(engine), IdList(sorted(ids)), counts=counts, **options)
    assert counts.total == len(ids)
    return counts


def replay(engine: Engine, ids: list[UUID], **options: Any) -> BulkResult:
    counts = BulkResult()
    replay_jobs(transactions_on(engine), IdList(sorted(ids)), counts=counts, **options)
    assert counts.total == len(ids)
    return counts


def test_any_number_of_ids_comes_back_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "BATCH_SIZE", 3)
    given = [UUID(int=n) for n in range(8)]

    ids = IdList(given)

    assert len(ids) == 8
    assert list(ids.slices()) == [given[:3], given[3:6], given[6:]]
    assert list(IdList().slices()) == []


def test_a_filter_chooses_what_was_there_and_counts_it_by_state(engine: Engine) -> None:
    ids = [*insert_jobs(engine, "pending", count=3), *insert_jobs(engine, "failed", count=2)]
    insert_jobs(engine, "pending", topic="other")
    insert_jobs(engine, "done")

    chosen = select_jobs(transactions_on(engine), JobQuery(topics=("t",), states=CLAIMABLE))
    insert_jobs(engine, "pending")

    assert [one for part in chosen.ids.slices() for one in part] == sorted(ids)
    assert chosen.counts == {"pending": 3, "failed": 2}


# -- cancel


def test_jobs_are_chosen_in_the_order_in_which_all_operations_lock_them(engine: Engine) -> None:
    ids = [UUID(int=n) for n in (3, 1, 4, 2, 5)]
    for id_ in ids:
        insert_jobs(engine, "done", id=f"'{id_}'")

    chosen = select_jobs(transactions_on(engine), JobQuery(topics=("t",)))

    assert list(chosen.ids.slices()) == [sorted(ids)]


def test_a_job_that_an_open_transaction_refers_to_can_be_canceled(engine: Engine, no_patience: None) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as other:
        other.execute(text("SELECT id FROM job FOR KEY SHARE"))  # as the check of a foreign key does

        assert cancel(engine, [job_id]).changed == 1


def test_each_job_counts_as_what_became_of_it(engine: Engine) -> None:
    ids = {state: insert_jobs(engine, state, count=2) for state in JobState}
    nowhere = UUID(int=7)

    counts = cancel(engine, [nowhere, *(one for some in ids.values() for one in some)])

    assert counts == BulkResult(changed=6, already=6, missing=[nowhere])
    assert count_by_state(engine) == {"canceled": 8, "done": 2, "dead": 2}
    assert job_row(engine, ids[JobState.PROCESSING][0])["locked_by"] == "w1"  # a trace


def test_a_job_that_was_claimed_since_it_was_chosen_is_left_alone_if_only_waiting_ones_were_meant(
    engine: Engine,
) -> None:
    pending, (processing,) = insert_jobs(engine, "pending", count=2), insert_jobs(engine, "processing")

    counts = cancel(engine, [*pending, processing], states={JobState.PENDING})

    assert counts == BulkResult(changed=2, unfit=1)
    assert job_row(engine, processing)["state"] == "processing"


def test_the_holders_of_running_jobs_are_woken(engine: Engine, database_url: URL) -> None:
    ids = insert_jobs(engine, "processing", count=3)

    with capture_notifications(database_url) as heard:
        cancel(engine, ids)

        assert heard() == ["cancel:w1"]


def test_many_jobs_go_in_slices_each_of_which_is_there_at_once(engine: Engine, small_slices: None) -> None:
    ids, canceled = insert_jobs(engine, "pending", count=35), []

    cancel(engine, ids, progress=lambda: canceled.append(count_by_state(engine).get("canceled")))

    assert canceled == [10, 20, 30, 35]


def test_what_is_broken_off_has_counted_what_is_done(engine: Engine, small_slices: None) -> None:
    ids, counts = insert_jobs(engine, "pending", count=35), BulkResult()

    def told() -> None:
        if counts.total >= 20:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        cancel_jobs(transactions_on(engine), IdList(sorted(ids)), counts=counts, progress=told)

    assert counts == BulkResult(changed=20)
    assert count_by_state(engine) == {"canceled": 20, "pending": 15}


@pytest.mark.parametrize("operation", [cancel_jobs, replay_jobs])
def test_a_job_that_the_database_refuses_is_an_error_and_stops_no_other(
    engine: Engine, small_slices: None, operation: Callable[..., None]
) -> None:
    ids, counts = sorted(insert_jobs(engine, "failed" if operation is cancel_jobs else "dead", count=25)), BulkResult()
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET payload = '1' WHERE id = ANY (:ids)"), {"ids": [ids[3], ids[12]]})
        connection.execute(
            text("ALTER TABLE job ADD CONSTRAINT is_fine CHECK (payload <> '1' OR state = 'never') NOT VALID")
        )

    with pytest.raises(IntegrityError, match="is_fine"):
        operation(transactions_on(engine), IdList(ids), counts=counts)

    assert counts == BulkResult(changed=23)


def test_jobs_that_somebody_holds_come_last_and_are_waited_for_without_a_lock(
    engine: Engine, small_slices: None
) -> None:
    ids = insert_jobs(engine, "pending", count=25)
    held = sorted(ids)[:15]
    released = threading.Event()

    def told() -> None:
        if count_by_state(engine) == {"canceled": 10, "pending": 15} and not released.is_set():
            consumer.rollback()
            released.set()

    with engine.connect() as consumer:
        consumer.execute(text("SELECT id FROM job WHERE id = ANY(:ids) FOR UPDATE"), {"ids": held})
        counts = cancel(engine, ids, progress=told)

    assert released.is_set()
    assert counts == BulkResult(changed=25)


def test_jobs_that_somebody_holds_to_the_end_are_left_alone_and_counted(engine: Engine, no_patience: None) -> None:
    ids = insert_jobs(engine, "pending", count=5)

    with engine.begin() as consumer:
        consumer.execute(text("SELECT id FROM job WHERE id = ANY(:ids) FOR UPDATE"), {"ids": ids[:2]})
        counts = cancel(engine, ids)

    assert counts == BulkResult(changed=3, held=2)


def test_a_cancel_beside_workers_counts_what_it_canceled_and_no_more(
    engine: Engine, make_queue: MakeQueue, small_slices: None
) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: claim.wait(0.001))
    ids = insert_jobs(engine, "pending", count=400)

    with queue:
        eventually(lambda: count_by_state(engine).get("done", 0) > 10)
        counts = cancel(engine, ids)
        eventually(all_settled(engine))

    assert counts.held == counts.unfit == 0
    assert count_by_state(engine) == {"canceled": counts.changed, "done": counts.already}
    assert counts.changed > 0


def test_two_cancels_of_the_same_jobs_share_them(engine: Engine, small_slices: None) -> None:
    ids = insert_jobs(engine, "pending", count=300)

    one, other = at_once(lambda: cancel(engine, ids))

    assert one.changed + other.changed == 300
    assert one.already == other.changed


def at_once(work: Callable[[], BulkResult]) -> list[BulkResult]:
    together = threading.Barrier(2)

    def begin(_: int) -> BulkResult:
        together.wait()
        return work()

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(begin, range(2)))


# -- replay


def test_a_replay_makes_one_job_for_each_that_is_over_and_tells_of_those_that_were_made(engine: Engine) -> None:
    ids = {state: insert_jobs(engine, state, count=2, priority="1", payload="'{\"n\": 1.50}'") for state in JobState}
    over = [*ids[JobState.DONE], *ids[JobState.DEAD], *ids[JobState.CANCELED]]
    active = [*ids[JobState.PENDING], *ids[JobState.PROCESSING], *ids[JobState.FAILED]]
    with engine.begin() as connection:
        first = brooq.replay(connection, over[0])
    nowhere = UUID(int=7)
    replays: dict[UUID, Enqueued] = {}

    counts = replay(engine, [*over, *active, nowhere], replays=replays)

    assert counts == BulkResult(changed=5, already=1, unfit=6, missing=[nowhere])
    assert replays.pop(over[0]) == (first.id, False)
    assert replays.keys() == {*over[1:]}
    for original, (new, created) in replays.items():
        assert created
        with engine.begin() as connection:
            assert brooq.replay(connection, original) == (new, False)  # the same key, the same job
        found, like = job_row(engine, new), job_row(engine, first.id)
        assert found["meta"] == {"replays": str(original)}
        assert {**found, **dict.fromkeys(UNLIKE)} == {**like, **dict.fromkeys(UNLIKE)}


UNLIKE = ("id", "idempotency_key", "meta", "created_at", "updated_at", "available_at")


def test_workers_are_woken_by_a_replay(engine: Engine, database_url: URL) -> None:
    ids = [*insert_jobs(engine, "dead", count=3), *insert_jobs(engine, "dead", topic="other")]

    with capture_notifications(database_url) as heard:
        replay(engine, ids)

        assert sorted(heard()) == ["other", "t"]


def test_queues_of_this_process_are_told_as_by_a_producer(engine: Engine) -> None:
    dead, running = insert_jobs(engine, "dead", count=3), insert_jobs(engine, "processing")

    with capture_commits() as notes:
        replay(engine, dead)
        cancel(engine, running)

    assert [(dict(note.counts), set(note.holders)) for note in notes] == [({("t", True): 3}, set()), ({}, {"w1"})]


def test_two_replays_of_the_same_jobs_make_each_once(engine: Engine, small_slices: None) -> None:
    ids = insert_jobs(engine, "dead", count=300)

    one, other = at_once(lambda: replay(engine, ids))

    assert one.changed + other.changed == 300
    assert one.already == other.changed
    assert count_by_state(engine) == {"dead": 300, "pending": 300}


def test_a_replay_that_somebody_else_is_about_to_make_is_left_to_them_and_the_others_are_made(
    engine: Engine, no_patience: None
) -> None:
    ids = sorted(insert_jobs(engine, "dead", count=7))

    with engine.begin() as consumer:
        brooq.replay(consumer, ids[4])
        counts = replay(engine, ids)

    assert counts == BulkResult(changed=6, held=1)
    assert replay(engine, ids) == BulkResult(already=7)


def test_the_work_names_its_isolation_level_whatever_the_engine_has(engine: Engine) -> None:
    serializable = engine.execution_options(isolation_level="SERIALIZABLE")
    levels = set()
    event.listen(
        serializable,
        "before_cursor_execute",
        lambda connection, *_: levels.add(connection.get_isolation_level()),
    )
    ids = insert_jobs(engine, "dead", count=3)

    assert select_jobs(transactions_on(serializable), DEAD).counts == {"dead": 3}
    assert replay(serializable, ids).changed == 3
    assert cancel(serializable, ids).already == 3
    assert levels == {"READ COMMITTED"}


def test_every_state_is_one_that_can_be_canceled_or_replayed() -> None:
    assert {*CANCELABLE}.isdisjoint(TERMINAL)
    assert {*CANCELABLE, *TERMINAL} == {*JobState}
