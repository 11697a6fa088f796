"""Declaring tasks, and the mistakes that registration catches."""

from __future__ import annotations

import asyncio
import inspect
import pickle
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq

if TYPE_CHECKING:
    from sqlalchemy.orm import Session as Unresolved


@brooq.Queue().task
async def _Double(number: int) -> int:  # noqa: N802
    """Double it."""
    return 2 * number


def notify(user_id: int) -> None: ...
def variadic(*numbers: int) -> None: ...
def takes_claim(claim: brooq.Claim) -> None: ...
def takes_session(session: Session) -> None: ...
def takes_async_session(session: AsyncSession) -> None: ...
def unresolved(db: Unresolved) -> Unresolved | None: ...
def generator() -> Iterator[None]:
    yield


def test_task_behaves_like_its_function() -> None:
    assert (_Double.topic, _Double.__name__, _Double.__doc__) == ("double", "_Double", "Double it.")
    assert asyncio.run(_Double(2)) == 4
    assert list(inspect.signature(_Double).parameters) == ["number"]
    assert pickle.loads(pickle.dumps(_Double)) is _Double  # noqa: S301
    assert inspect.iscoroutinefunction(_Double)


def test_tasks_by_topic(engine: Engine) -> None:
    queue = brooq.Queue()
    tasks: Any = queue.tasks
    task = queue.task(notify)
    queue.register("low", takes_claim)
    with pytest.raises(brooq.RegistrationError):
        queue.task("notify")(takes_nothing)
    other = queue.copy(engine)
    added = other.task(takes_nothing)

    assert tasks == {"notify": task}
    assert other.tasks == {"notify": task, "takes_nothing": added}
    assert tasks.get("low") is None
    with pytest.raises(KeyError, match="did you mean notify"):
        tasks["notfy"]
    with pytest.raises(TypeError):
        tasks["other"] = task


def test_duplicate_names_both_functions() -> None:
    queue = brooq.Queue()
    queue.task()(notify)

    with pytest.raises(brooq.RegistrationError, match=rf"{__name__}\.notify.*{__name__}\.takes_session"):
        queue.task("notify", transactional=True)(takes_session)


@pytest.mark.parametrize(
    ("function", "transactional", "message"),
    [
        (variadic, False, r"\*numbers"),
        (takes_claim, False, "current_claim"),
        (takes_session, False, "transactional=True"),
        (takes_async_session, True, "must be Session"),
        (notify, True, "must receive the session"),
        (unresolved, False, "'db'.*TYPE_CHECKING"),
        (generator, False, "generator"),
        (partial(notify, 1), False, "not a valid topic"),
    ],
)
def test_invalid_signature(function: Any, transactional: Any, message: str) -> None:
    queue = brooq.Queue()

    with pytest.raises(brooq.RegistrationError, match=message):
        queue.task(transactional=transactional)(function)
    assert not queue.topics


def test_session_and_result_may_have_unresolved_annotations() -> None:
    assert brooq.Queue().task(transactional=True)(unresolved).job().payload == {}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_retries": 3}, "did you mean max_attempts"),
        ({"priorty": 1}, "did you mean priority"),
        ({"max_attempts": 0}, "at least 1"),
        ({"priority": 9}, "between -2 and 2"),
        ({"delay": "soon"}, "delay"),
        ({"idempotency_key": "{userid}"}, "did you mean user_id"),
        ({"idempotency_key": "{}"}, "not a parameter"),
        ({"idempotency_key": "{user_id"}, "not a format string"),
        ({"idempotency_key": 5}, "must be a string"),
        ({"concurrency_key": "{user_id}"}, "key_concurrency"),
    ],
)
def test_invalid_option(options: dict[str, Any], message: str) -> None:
    with pytest.raises(brooq.ConfigError, match=message):
        brooq.Queue().task(**options)(notify)


def test_handler_with_ordinary_arguments_points_to_task() -> None:
    queue: Any = brooq.Queue()

    for function in (notify, lambda to, subject: None):
        with pytest.raises(brooq.RegistrationError, match=r"@queue\.task"):
            queue.handler("t")(function)
    with pytest.raises(brooq.ConfigError, match="did you mean max_attempts"):
        queue.register("t", takes_claim, max_retries=3)


def test_undecorated_function_is_not_a_topic() -> None:
    with pytest.raises(brooq.InvalidJob, match=r"takes_nothing.*@queue\.task"):
        brooq.Job(takes_nothing)  # type: ignore[arg-type]


def takes_nothing() -> None: ...
