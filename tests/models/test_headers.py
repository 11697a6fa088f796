"""Headers and the hooks that add them."""

from __future__ import annotations

import copy
from datetime import UTC, datetime
from typing import Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import drain
from tests.support.queues import MakeQueue
from tests.support.spans import insert


@pytest.fixture(autouse=True)
def _no_hooks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.models.job._enqueue_hooks", [])


@pytest.mark.parametrize(
    "headers", [["secret"], {"a": b"secret"}, {1: "secret"}, {"a": "secret\0"}, {"a": "secret" * 2000}]
)
def test_invalid_headers_are_rejected_without_quoting_them(headers: Any) -> None:
    with pytest.raises(brooq.InvalidJob, match="header") as caught:
        Job("t", headers=headers)
    assert "secret" not in str(caught.value)


def test_headers_are_copied_and_validated_on_assignment() -> None:
    given = {"a": "1"}
    job = Job("t", headers=given)
    given.clear()
    with pytest.raises(brooq.InvalidJob):
        job.headers["b"] = "\0"
    assert job.headers == {"a": "1"}
    del job.headers["a"]
    assert job.meta is None


def test_async_hook_is_rejected() -> None:
    async def hook(job: Job) -> None: ...

    with pytest.raises(brooq.RegistrationError):
        brooq.on_enqueue(hook)


def test_hook_runs_once_per_constructed_job(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    hooked, seen = [], []

    @brooq.on_enqueue
    @brooq.on_enqueue
    def add_tenant(job: Job) -> None:
        hooked.append(job.topic)
        job.headers.setdefault("tenant", "default")

    queue = make_queue(engine)

    @queue.task(priority=1)
    def first() -> None:
        seen.append(copy.deepcopy(brooq.current_claim()).headers)
        brooq.current_claim().chain(Job("second"))

    queue.register("second", lambda claim: seen.append(claim.headers))
    job = first.using(headers={"tenant": "acme"}).job()
    session.add(job)
    session.flush()
    job.headers["late"] = "yes"
    brooq.enqueue_many(session, [Job("second")])
    drain(session, queue)
    brooq.replay(session, job.id)

    assert seen == [{"tenant": "acme", "late": "yes"}, {"tenant": "default"}, {"tenant": "default"}]
    assert hooked == ["first", "second", "second"]
    with pytest.raises(LookupError):
        first()


@pytest.mark.extended
def test_claim_tolerates_any_meta(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    seen = []
    queue = make_queue(engine)
    queue.register("t", lambda claim: seen.append((claim.headers, claim.scheduled_at)))
    insert(engine, "t", "[]")
    insert(engine, "t", '{"headers": 1, "scheduled_at": 1}')
    insert(engine, "t", '{"headers": {"a": 1, "b": "2"}, "scheduled_at": "2030-01-01T00:00:00Z"}')
    drain(session, queue)

    assert seen == [({}, None), ({}, None), ({"b": "2"}, datetime(2030, 1, 1, tzinfo=UTC))]
