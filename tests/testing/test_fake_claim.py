"""`testing.fake_claim`."""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import fields
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.claim import Steps
from sqlalchemy_brooq.testing import fake_claim

THEN = datetime(2030, 1, 1, tzinfo=UTC)
VALUES: dict[str, Any] = {
    **dict.fromkeys(("created_at", "available_at", "claimed_at", "scheduled_at"), THEN),
    "id": uuid4(),
    "original_id": uuid4(),
    "topic": "mail",
    "payload": {"to": "Ada"},
    "attempt": 4,
    "requeues": 1,
    "priority": 2,
    "headers": {"tenant": "acme"},
    "lease": brooq.Lease("worker", THEN),
    "max_attempts": 3,
    "is_last_attempt": True,
    "interrupted": True,
    "cause": brooq.AttemptTimeout(),
}


def test_every_attribute_can_be_set() -> None:
    properties = [name for name, member in vars(brooq.Claim).items() if isinstance(member, property)]
    assert VALUES.keys() == {*properties, *(field.name for field in fields(brooq.Claim))} - {"_state"}

    with fake_claim(**VALUES):
        assert {name: getattr(brooq.current_claim(), name) for name in VALUES} == VALUES
    for name, value in VALUES.items():
        with fake_claim(**{name: value}) as claim:
            assert getattr(claim, name) == value


def test_defaults_and_nesting() -> None:
    @brooq.Queue().task("mail")
    def task() -> Any:
        return brooq.current_claim()

    with fake_claim() as outer:
        with fake_claim(topic=task) as inner:
            assert (task(), inner.topic) == (inner, "mail")
        assert task() is outer

    assert (outer.attempt, outer.is_last_attempt, outer.headers, outer.scheduled_at) == (1, False, {}, None)
    assert (outer.interrupted, outer.id == inner.id, outer.lease.until > outer.claimed_at) == (False, False, True)
    with pytest.raises(LookupError, match="fake_claim"):
        task()


@pytest.mark.parametrize(
    ("given", "is_last"),
    [({}, True), ({"attempt": 2}, True), ({"attempt": 99}, False), ({"max_attempts": 7, "requeues": 2}, True)],
)
def test_is_last_attempt_adjusts_the_numbers(given: dict[str, int], is_last: bool) -> None:
    with fake_claim(is_last_attempt=is_last, **given) as claim:
        assert (claim.is_last_attempt, {name: getattr(claim, name) for name in given}) == (is_last, given)


@pytest.mark.parametrize(
    ("attributes", "error", "message"),
    [
        ({"attempts": 2}, TypeError, "attempts: unknown attribute of a claim, did you mean attempt"),
        ({"headers": {"tenant": 1}}, ValueError, "headers must map strings"),
        ({"scheduled_at": "today"}, ValueError, "must be a datetime"),
        ({"attempt": 1, "max_attempts": 2, "is_last_attempt": True}, ValueError, "contradicts"),
    ],
)
def test_invalid_attributes(attributes: dict[str, Any], error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message), fake_claim(**attributes):
        pass


def test_methods_that_need_no_job() -> None:
    parent = brooq.Parent(uuid4(), "t", brooq.JobState.DONE, 1, None)

    async def use_async_forms() -> list[Any]:
        claim = brooq.current_claim()
        await claim.asleep("nap", "1d")
        return [await claim.astep("a", asyncio.sleep, 0, 1), await claim.astep("b", int, "2"), await claim.aparents()]

    with fake_claim(parents=[parent]) as claim:
        claim.progress(1, 2)
        claim.check()
        claim.wait(0)
        claim.sleep("nap", "1d")
        assert (claim.step("add", sum, [1, 2]), claim.parents()) == (3, [parent])
        assert asyncio.run(use_async_forms()) == [1, 2, [parent]]
    with fake_claim(interrupted=True) as claim, pytest.raises(brooq.Shutdown):
        claim.wait("1h")


def test_methods_that_need_a_job_are_rejected() -> None:
    supported = {"parents", "aparents", "step", "astep", "sleep", "asleep"}
    others = [name for name, member in vars(Steps).items() if inspect.isfunction(member) and name[0] != "_"]

    with fake_claim() as claim:
        with pytest.raises(brooq.LifecycleError, match=r"chain\(\).*run_job"):
            claim.chain(brooq.Job("t"))
        with pytest.raises(brooq.LifecycleError, match=r"next_batch\(\).*run_job"):
            claim.next_batch(Session(), select(brooq.Job))
        with pytest.raises(brooq.LifecycleError, match=r"on_success\(\).*run_job"):
            claim.on_success(print)
        for name in {*others, "added_later"} - supported:
            with pytest.raises(brooq.LifecycleError, match=rf"{name}\(\).*run_job"):
                getattr(claim._steps(), name)
