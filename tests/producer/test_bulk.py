"""Many jobs in one call: in bounded memory, all or none, and as if each had come alone."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakSet

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, PayloadError
from sqlalchemy_brooq.producer import api
from tests.support.entry_points import (
    commit,
    committed_probes,
    create_probe_table,
    ids,
    insert_probe,
    invalid_job,
    via_enqueue_many,
)
from tests.support.producer_app import Base, Order
from tests.support.recording import capture_commits, committed_jobs

# -- memory


@pytest.mark.parametrize("limit", [("MAX_BATCH_JOBS", 10), ("MAX_BATCH_CHARS", 10_000)])
def test_jobs_are_released_slice_by_slice(
    session: Session, monkeypatch: pytest.MonkeyPatch, limit: tuple[str, int]
) -> None:
    monkeypatch.setattr(api, *limit)  # ten of these jobs, either way
    alive: WeakSet[Job] = WeakSet()

    def many() -> Iterator[Job]:
        for _ in range(100):
            assert len(alive) < 13  # a slice, and what the last loops have not let go yet
            job = Job("t", "x" * 1_000)
            alive.add(job)
            yield job

    assert len(brooq.enqueue_many(session, many())) == 100


# -- all or none


def test_one_refused_late_leaves_nothing_of_its_call(engine: Engine, place: Any, small_slices: None) -> None:
    create_probe_table(engine)
    brooq.enqueue_many(place, [Job("before")])
    insert_probe(place, 1)

    def late() -> Iterator[Job]:
        for n in range(950):
            yield Job("t", idempotency_key=str(n) if n % 3 else None)
        yield invalid_job()

    with pytest.raises(PayloadError):
        brooq.enqueue_many(place, late())
    assert place.execute(text("SELECT count(*) FROM job WHERE topic = 't'")).scalar_one() == 0
    insert_probe(place, 2)
    commit(place)

    assert committed_probes(engine) == {1, 2}
    assert [one.topic for one in committed_jobs(engine)] == ["before"]


def test_what_was_there_before_stays_when_a_later_one_is_refused(
    engine: Engine, session: Session, small_slices: None
) -> None:
    there = brooq.enqueue(session, Job("t", idempotency_key="K"))
    added = Job("t")
    session.add(added)

    with pytest.raises(PayloadError):
        brooq.enqueue_many(
            session, [added, Job("t", idempotency_key="K"), *(Job("t") for _ in range(500)), invalid_job()]
        )
    session.commit()

    assert [one.id for one in committed_jobs(engine)] == [there.id, added.id]


@pytest.mark.parametrize("fault", [lambda: Job("UPPER"), lambda: "no job", lambda: 1 / 0], ids=["job", "type", "error"])
def test_an_input_that_raises_leaves_nothing_behind(
    engine: Engine, session: Session, small_slices: None, fault: Callable[[], Any]
) -> None:
    def given() -> Iterator[Any]:
        for _ in range(450):
            yield Job("t")
        yield fault()

    with capture_commits() as notes, pytest.raises((InvalidJob, TypeError, ZeroDivisionError)):
        brooq.enqueue_many(session, given())
    session.commit()

    assert committed_jobs(engine) == []
    assert notes == []


def test_where_statements_commit_alone_a_claimed_job_stays(
    database_url: URL, engine: Engine, small_slices: None
) -> None:
    claim = (
        "UPDATE job SET state = 'processing', locked_by = 'w', locked_until = now(), claimed_at = now()"
        " WHERE id = (SELECT id FROM job LIMIT 1)"
    )
    autocommit = create_engine(database_url, isolation_level="AUTOCOMMIT")

    def given() -> Iterator[Job]:
        yield from (Job("t") for _ in range(250))
        with engine.begin() as worker:
            worker.execute(text(claim))
        yield invalid_job()

    with Session(autocommit) as session, pytest.raises(PayloadError):
        brooq.enqueue_many(session, given())

    assert [one.state for one in committed_jobs(engine)] == ["processing"]
    autocommit.dispose()


def test_jobs_that_were_taken_back_can_be_given_again(engine: Engine, session: Session, small_slices: None) -> None:
    given = [Job("t", n, idempotency_key=str(n) if n % 2 else None) for n in range(500)]
    with pytest.raises(PayloadError):
        brooq.enqueue_many(session, [*given, invalid_job()])

    answers = brooq.enqueue_many(session, given)
    session.commit()

    assert [answer.created for answer in answers] == [True] * 500
    assert [one.payload for one in committed_jobs(engine)] == list(range(500))


# -- what an input may do


def test_an_input_may_use_the_session_that_it_is_written_in(
    engine: Engine, session: Session, small_slices: None
) -> None:
    Base.metadata.create_all(engine)
    session.add_all(Order() for _ in range(700))
    session.flush()

    def given() -> Iterator[Job]:
        for order in session.scalars(text("SELECT id FROM orders"), execution_options={"yield_per": 100}):
            session.add(Order())
            yield Job("t", order)

    answers = brooq.enqueue_many(session, given())
    session.commit()

    assert len(answers) == len(committed_jobs(engine)) == 700
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM orders")) == 1_400


def test_what_an_input_flushed_stays_when_a_later_job_is_refused(
    engine: Engine, session: Session, small_slices: None
) -> None:
    Base.metadata.create_all(engine)
    order = Order()

    def given() -> Iterator[Job]:
        yield from (Job("t") for _ in range(450))
        session.add(order)
        session.flush()
        yield invalid_job()

    with pytest.raises(PayloadError):
        brooq.enqueue_many(session, given())
    session.commit()

    session.refresh(order)
    assert committed_jobs(engine) == []


def test_what_something_points_at_already_stays_and_the_transaction_is_usable(
    engine: Engine, session: Session, small_slices: None
) -> None:
    Base.metadata.create_all(engine)

    def given() -> Iterator[Job]:
        first = Job("t")
        yield first
        yield from (Job("t") for _ in range(450))
        session.add(Order(job_id=first.id))
        session.flush()
        yield invalid_job()

    with pytest.raises(PayloadError):
        brooq.enqueue_many(session, given())
    session.commit()

    assert len(committed_jobs(engine)) == 400


def test_a_job_that_its_input_adds_to_the_session_is_the_sessions(engine: Engine, session: Session) -> None:
    def given() -> Iterator[Job]:
        for n in range(3):
            job = Job("t", n, idempotency_key=str(n) if n else None)
            yield job
            session.add(job)

    with capture_commits() as notes:
        answers = brooq.enqueue_many(session, given())
        session.commit()

    assert [answer.created for answer in answers] == [True] * 3
    assert ids(answers) == [one.id for one in committed_jobs(engine)]
    assert [dict(note.counts) for note in notes] == [{("t", True): 3}]


def test_the_first_of_two_objects_with_one_id_is_written(engine: Engine, session: Session) -> None:
    first, second = Job("t", 1, idempotency_key="K"), Job("t", 2, idempotency_key="K")
    brooq.enqueue_many(session, [first, second])
    session.rollback()
    assert first.id == second.id  # the id of what was there

    answers = brooq.enqueue_many(session, [first, second, first])
    session.commit()

    assert answers == [(first.id, True), (first.id, False), (first.id, False)]
    assert (first.created, second.created) == (True, False)
    assert [one.payload for one in committed_jobs(engine)] == [1]


# -- objects of sessions


@pytest.mark.parametrize("entry_point", [brooq.enqueue, via_enqueue_many])
def test_a_job_of_a_session_can_be_enqueued_on_a_connection(engine: Engine, session: Session, entry_point: Any) -> None:
    stored, pending = Job("stored"), Job("pending")
    session.add(stored)
    session.commit()
    stored_id = stored.id
    session.commit()  # expires it
    session.add(pending)

    with engine.begin() as connection:
        assert entry_point(connection, stored) == (stored_id, False)
        assert entry_point(connection, pending) == (pending.id, True)
    session.commit()

    assert (pending.created, [job.topic for job in committed_jobs(engine)]) == (False, ["stored", "pending"])


@pytest.mark.parametrize("is_held", [False, True])
def test_an_added_job_whose_key_exists_is_answered_with_the_row_that_has_it(
    engine: Engine, session: Session, is_held: bool
) -> None:
    first = Job("t", idempotency_key="K")
    with Session(engine, expire_on_commit=False) as other, other.begin():
        other.add(first)
    held = session.get(Job, first.id) if is_held else None  # then the new object gives way to this one
    second = Job("t", idempotency_key="K")
    with session.no_autoflush:
        session.add(second)

    assert brooq.enqueue_many(session, [second, second]) == [(first.id, False)] * 2
    assert held is None or held in session


def test_what_is_no_job_is_refused_by_the_name_of_the_function(session: Session) -> None:
    with pytest.raises(TypeError, match=r"^enqueue_many\(\) takes Job objects, not str$"):
        brooq.enqueue_many(session, ["t"])  # type: ignore[list-item]
