"""The ways in which a job gets its ``on_failure`` hook, and running hooks with the test helpers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import wraps
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, Schedule
from sqlalchemy_brooq.testing import advance, assert_enqueued, crash_everywhere, drain, enqueued, rolled_back
from tests.support.queues import MakeQueue
from tests.support.testing_app import outcomes


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine)


@pytest.fixture
def session(queue: brooq.Queue) -> Iterator[Session]:
    with rolled_back(queue) as session:
        yield session


def fail(n: int = 0) -> None:
    raise brooq.FailJob("no")


@pytest.mark.extended
def test_injected_parameters_are_not_arguments(queue: brooq.Queue, session: Session) -> None:
    def with_client(function: Callable[..., Any]) -> Callable[..., Any]:
        return wraps(function)(lambda **kwargs: function(client="client", **kwargs))

    hook = queue.task("hook", injected="client")(with_client(lambda client, **kwargs: [client, kwargs]))
    task = queue.task("t", injected="client", on_failure=hook)(with_client(lambda client, n: fail()))
    session.add(task.job(1))
    drain(session, queue)

    assert assert_enqueued(session, hook).result == ["client", {"n": 1}]
    with pytest.raises(brooq.RegistrationError, match="'client' is injected"):
        queue.task("other", on_failure=hook)(lambda client: None)


def test_hook_is_stored_by_every_way_of_enqueuing(queue: brooq.Queue, session: Session) -> None:
    hook = queue.task("hook")(lambda n=0: None)
    task = queue.task(on_failure=hook)(fail)
    chain = queue.task("chain")(lambda: brooq.current_claim().chain(task.job(1)))
    session.add_all([chain.job(), task.job(2), Job("fail", {"n": 3}, on_failure=hook)])
    session.add_all([task.using(on_failure=None).job(-1), Job(task, {"n": -2})])
    session.add_all(task.using(debounce_key="k", on_failure=topic).job(4) for topic in ("replaced", "hook"))
    brooq.enqueue_many(session, [task.job(5), *(Job("other") for _ in range(100))])

    drain(session, queue)

    assert sorted((job.payload["n"], job.state) for job in enqueued(session, hook)) == [
        (n, "done") for n in range(1, 6)
    ]


@pytest.mark.extended
def test_ticks_have_hooks(queue: brooq.Queue, session: Session) -> None:
    ticks: dict[int, datetime | None] = {}
    hook = queue.task("hook")(lambda n=0: ticks.update({n: brooq.current_claim().scheduled_at}))
    task = queue.task(every="1h", on_failure=hook)(fail)
    queue.schedule(Schedule("declared", task, {"n": 1}, every="1h", on_failure=hook))
    session.add(Schedule("stored", task, {"n": 2}, every="1h", on_failure="hook"))
    drain(session, queue)

    advance(session, "1h")
    drain(session, queue)

    assert ticks == {
        job.payload.get("n", 0): datetime.fromisoformat((job.meta or {})["scheduled_at"])
        for job in enqueued(session, task)
    }
    assert ticks.keys() == {0, 1, 2}


@pytest.mark.extended
def test_job_defaults_of_the_hook_do_not_apply(queue: brooq.Queue, session: Session) -> None:
    hook = queue.task("hook", priority=-2, delay="1h", expires="1h", idempotency_key="k", on_failure="hook")(fail)
    task = queue.task(priority=1, on_failure=hook)(fail)
    session.add_all([task.job(), task.job()])

    assert Counter(outcomes(drain(session, queue))) == {("fail", "dead"): 2, ("hook", "dead"): 2}
    assert {(job.priority, job.expires_at, job.on_failure) for job in enqueued(session, hook)} == {(1, None, None)}


@pytest.mark.extended
@pytest.mark.parametrize(
    "kind", ["transactional", *(pytest.param(kind, marks=pytest.mark.extended) for kind in ("async", "other queue"))]
)
def test_kinds_of_hooks(queue: brooq.Queue, session: Session, engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    def transactional(session: Session, n: int) -> Any:
        session.execute(text("SELECT 1"))
        return plain(n)

    def plain(n: int) -> Any:
        claim = brooq.current_claim()
        return [n, claim.headers, *(parent.last_error for parent in claim.parents())]

    async def asynchronous(n: int) -> Any:
        claim = brooq.current_claim()
        return [n, claim.headers, *(parent.last_error for parent in await claim.aparents())]

    owner: Any = make_queue(engine) if kind == "other queue" else queue
    function = {"transactional": transactional, "async": asynchronous}.get(kind, plain)
    hook = owner.task("hook", transactional=kind == "transactional", keep_payload=False)(function)
    task = queue.task("t", on_failure=hook, keep_payload=False)(lambda n: fail())
    session.add(task.using(headers={"tenant": "7"}).job(5))

    drain(session, queue)
    drain(session, owner)

    assert assert_enqueued(session, "hook", {}, count=1).result == [5, {"tenant": "7"}, "FailJob: no"]


def test_drain_runs_the_hooks_of_expired_jobs_and_their_descendants(queue: brooq.Queue, session: Session) -> None:
    task = queue.task(on_failure=queue.task("hook")(lambda n=0: None))(fail)
    child = task.using(depends_on=[task.using(delay="2h", expires="1h").job()]).job()
    session.add(task.using(depends_on=[child]).job())
    assert drain(session, queue) == []

    advance(session, "1h")

    assert outcomes(drain(session, queue)) == [("hook", "done")] * 3


@pytest.mark.extended
def test_crash_everywhere_ignores_the_ids_of_new_hooks(queue: brooq.Queue, session: Session) -> None:
    other_id = brooq.enqueue(session, Job("other", on_failure="hook")).id

    @queue.task(transactional=True)
    def cancel_other(session: Session) -> None:
        brooq.cancel(session, other_id)

    assert crash_everywhere(cancel_other, session, queue, cancel_other.job()).is_idempotent
