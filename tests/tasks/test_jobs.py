"""Creating and running the jobs of a task."""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_rows, create_probe_table
from tests.support.waiting import eventually


@dataclass
class Receipt:
    day: date


def report(day: date, region: str = "eu") -> Receipt:
    return Receipt(day)


DAY = date(2030, 5, 17)


def test_worker_runs_all_kinds_of_tasks(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    create_probe_table(engine)
    queue = make_queue(engine)
    kept, discarded = queue.task(report), queue.task("discarded", keep_result=False)(report)

    @queue.task
    async def count() -> int:
        brooq.current_claim().chain(kept.job(DAY), discarded.job(DAY))
        return 0

    @queue.task(transactional=True)
    def post(session: Session, n: int) -> None:
        session.execute(text("INSERT INTO probe (n) VALUES (:n)"), {"n": n})
        assert brooq.current_claim().attempt > 1

    add_jobs(engine, count.job(), post.job(7))
    queue.start()
    eventually(all_settled(engine))

    results = session.execute(text("SELECT topic, result::text FROM job WHERE state = 'done' ORDER BY topic"))
    assert list(map(tuple, results)) == [
        ("count", "0"),
        ("discarded", None),
        ("post", None),
        ("report", '{"day": "2030-05-17"}'),
    ]
    assert count_rows(engine) == 1


def test_using_overrides_defaults(session: Session) -> None:
    task = brooq.Queue().task(priority=1, delay="1m", idempotency_key="{region}:{day.year}")(report)
    start = datetime(2040, 1, 1, tzinfo=UTC)

    scheduled = task.using(available_at=start).using(idempotency_key="{literal}", priority=-1).job(DAY)
    immediate = task.using(delay=None, idempotency_key=None, headers={"tenant": "a"}).job(DAY)
    session.add_all([scheduled, immediate, default := task.job(DAY)])
    session.commit()

    assert (default.priority, default.idempotency_key, default.payload) == (1, "eu:2030", {"day": "2030-05-17"})
    assert default.available_at - default.updated_at == timedelta(minutes=1)
    assert (scheduled.priority, scheduled.idempotency_key, scheduled.available_at) == (-1, "{literal}", start)
    assert (immediate.idempotency_key, immediate.available_at) == (None, immediate.created_at)
    assert immediate.headers == {"tenant": "a"}


def test_using_accepts_exactly_the_keywords_of_job() -> None:
    task: Any = brooq.Queue().task(report)
    parameters = inspect.signature(brooq.Job.__init__).parameters.values()
    keywords = {each.name: each.default for each in parameters if each.kind is each.KEYWORD_ONLY}

    assert "priority" in keywords
    assert task.using(**keywords).job(DAY).topic == "report"
    with pytest.raises(TypeError, match="did you mean delay"):
        task.using(countdown=5)
    with pytest.raises(brooq.InvalidJob, match="priority"):
        task.using(priority=9)


def test_template_that_does_not_fit_arguments() -> None:
    with pytest.raises(brooq.InvalidJob, match=r"idempotency_key: '\{day.id\}'"):
        brooq.Queue().task(idempotency_key="{day.id}")(report).job(DAY)


@pytest.mark.extended
def test_helpers_accept_task_as_topic(engine: Engine, session: Session) -> None:
    queue = brooq.Queue(engine)
    task, other = queue.task(report), queue.task("other")(report)
    brooq.enqueue_many(session, [task.job(DAY), other.job(DAY, "us")])

    assert testing.enqueued(session, task) == [testing.assert_enqueued(session, task, {"day": "2030-05-17"})]
    testing.assert_not_enqueued(session, other, {"day": DAY})
    with pytest.raises(AssertionError, match="topic 'report'"):
        testing.assert_not_enqueued(session, task)
    with testing.interrupt(brooq.Shutdown, task) as fault:
        records = testing.drain(session, queue)
    assert [record.topic for record in records if record.job_id in fault.affected] == ["report"]
    assert testing.crash_everywhere(task, session, queue, task.job(DAY)).is_idempotent


def test_flow_control_defaults(session: Session) -> None:
    task = brooq.Queue().task(
        debounce_key="{region}", delay="1m", max_delay="5m", concurrency_key="c:{region}", fifo=True, expires="1h"
    )(report)

    jobs = [task.job(DAY), task.job(DAY, "eu"), task.using(debounce_key=None).job(DAY)]

    assert [brooq.enqueue(session, job).created for job in jobs] == [True, False, True]
    for job in testing.enqueued(session):
        assert job.concurrency_key == "c:eu"
        assert job.expires_at is not None
        assert round((job.expires_at - job.created_at) / timedelta(hours=1)) == 1


@pytest.mark.extended
def test_factory_keeps_parents_from_generator(engine: Engine, session: Session) -> None:
    queue = brooq.Queue(engine)
    task = queue.task(report)
    child = task.using(depends_on=(task.using(delay="1h").job(DAY) for _ in range(2)))
    session.add_all([child.job(DAY), child.job(DAY)])

    assert testing.drain(session, queue) == []
    testing.advance(session, "1h")
    assert [record.outcome for record in testing.drain(session, queue)] == ["done"] * 4


@pytest.mark.parametrize("keyword", ["idempotency_key", "unique_key", "concurrency_key", "debounce_key"])
def test_using_refuses_a_key_in_the_syntax_of_the_decorator(keyword: str) -> None:
    using: Any = brooq.Queue().task("ship")(lambda order: None).using

    for key in ("order-{order}", "{order.id}", "{order[0]}", "{order!r:>5}", "}{other}{order}"):
        with pytest.raises(brooq.InvalidJob, match=f"{keyword}: .*f-string"):
            using(**{keyword: key})
    for key in ("{other}", '{"order": 1}', "{order", "{{order}}", "{}"):
        using(**{keyword: key})


def test_idempotency_key_needs_a_value_other_than_none() -> None:
    def job(a: Any, **keys: Any) -> Any:
        return brooq.Queue().task("t", **keys)(lambda a, b=None: None).job(a)

    for key, value in [("{a}", None), ("x-{a!r}-{b}", None), ("{a[id]}", {"id": None})]:
        with pytest.raises(brooq.InvalidJob, match="only None"):
            job(value, idempotency_key=key)
    assert job(0, idempotency_key="{a}-{b}").idempotency_key == "0-None"
    assert job(None, idempotency_key="once").idempotency_key == "once"
    assert job(None, unique_key="{a}").unique_key == "None"
