"""Keys in the decorator that are functions of the arguments."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import SecretStr
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing


def sync(account: int, /, region: str = "eu", weight: float = 1) -> None: ...
def sweep(region: str = "eu") -> None: ...
async def async_key(**_: Any) -> None: ...


def task_with(function: Any = sync, queue: brooq.Queue | None = None, /, **options: Any) -> Any:
    return (queue or brooq.Queue()).task(key_concurrency=1, **options)(function)


@pytest.mark.parametrize("name", ["idempotency_key", "concurrency_key"])
def test_function_gets_arguments_and_defaults(name: str) -> None:
    task = task_with(**{name: lambda *, account, region, weight: f"{region}:{account}:{weight}" if account else None})

    jobs = [task.job(1), task.job(1, "eu", 1), task.job(2, "us"), task.job(0), task.using(**{name: "own"}).job(1)]

    assert [getattr(job, name) for job in jobs] == ["eu:1:1.0", "eu:1:1.0", "us:2:1.0", None, "own"]


def test_job_without_debounce_key_drops_max_delay() -> None:
    task = task_with(debounce_key=lambda account, **_: "all" if account else None, delay="1m", max_delay="5m")

    assert [task.job(account).max_delay is None for account in (0, 1)] == [True, False]


@pytest.mark.parametrize(
    ("key", "message"),
    [
        (lambda account: "", r"\(account, region, weight\).*unexpected keyword.*add \*\*_"),
        (lambda acount, **_: "", "'acount'"),
        (async_key, "must not be async"),
    ],
)
def test_function_must_accept_the_arguments(key: Any, message: str) -> None:
    with pytest.raises(brooq.ConfigError, match=f"idempotency_key: the function .*{message}"):
        task_with(idempotency_key=key)


def test_function_may_name_any_keyword_of_a_task_with_kwargs() -> None:
    task = task_with(lambda **fields: None, topic="track", idempotency_key=lambda event, **_: event)

    assert task.job(event="click", count=1).idempotency_key == "click"


def test_invalid_key() -> None:
    with pytest.raises(brooq.InvalidJob, match=r"idempotency_key: the function .* a string or None, got int"):
        task_with(idempotency_key=lambda account, **_: account).job(0)
    with pytest.raises(ZeroDivisionError):
        task_with(idempotency_key=lambda account, **_: str(1 / account)).job(0)


@pytest.mark.parametrize("key", ["revoke:{token}", lambda token, **_: f"revoke:{token}"])
def test_masked_secret_is_not_a_key(key: Any) -> None:
    def revoke(user: int, token: SecretStr) -> None: ...

    with pytest.raises(brooq.InvalidJob, match="asterisks"):
        task_with(revoke, unique_key=key).job(1, "private")
    assert task_with(revoke, unique_key="{user}").job(1, "private").unique_key == "1"


@pytest.mark.extended
def test_periodic_task(engine: Engine, session: Session) -> None:
    queue = brooq.Queue(engine)
    task_with(sweep, queue, topic="a", every="1h", concurrency_key=lambda region: region.upper())
    task_with(sweep, queue, topic="b", every="1h", concurrency_key=lambda region: None)

    testing.drain(session, queue)
    testing.advance(session, "1h")
    testing.drain(session, queue)

    assert {job.topic: job.concurrency_key for job in testing.enqueued(session)} == {"a": "EU", "b": None}
    with pytest.raises(brooq.RegistrationError, match="would drop ticks"):
        task_with(sweep, every="1h", idempotency_key=lambda region: region)
    with pytest.raises(brooq.RegistrationError, match="a string or None"):
        task_with(sweep, every="1h", concurrency_key=lambda region: 1)
