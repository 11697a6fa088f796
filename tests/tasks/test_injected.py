"""Parameters that a decorator below ``@queue.task`` supplies."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from uuid import UUID

import pytest
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.sync_async import MakeHarness

if TYPE_CHECKING:
    from flask import Request

ID = UUID(int=7)
Function = Callable[..., Any]


def supply(name: str, *, by_keyword: bool = False, wraps: bool = True) -> Callable[[Function], Function]:
    """Return a decorator that passes *name* in upper case for the parameter *name*."""

    def decorate(function: Function) -> Function:
        first, keywords = ((), {name: name.upper()}) if by_keyword else ((name.upper(),), {})

        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return function(*first, *args, **keywords, **kwargs)

        async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
            return await function(*first, *args, **keywords, **kwargs)

        chosen = async_wrapper if inspect.iscoroutinefunction(function) else wrapper
        return functools.wraps(function)(chosen) if wraps else chosen

    return decorate


def greet(request: Request, user_id: UUID, loud: bool = False) -> list[Any]:
    return [request, user_id.int, loud]


async def agreet(request: Request, user_id: UUID, loud: bool = False) -> list[Any]:
    return [request, user_id.int, loud]


def post(request: Request, session: Session, user_id: UUID) -> list[Any]:
    return [request, user_id.int, not session.is_active]


async def apost(request: Request, session: AsyncSession, user_id: UUID) -> list[Any]:
    return [request, user_id.int, not session.is_active]


def test_injected_parameter_is_not_an_argument(make_harness: MakeHarness) -> None:
    harness, jobs = make_harness(), list[brooq.Job]()
    for function in (greet, agreet, post if harness.kind == "sync" else apost):
        for by_keyword in (False, True):
            options: dict[str, Any] = {"injected": "request", "transactional": function in (post, apost)}
            decorated = supply("request", by_keyword=by_keyword)(function)
            jobs.append(harness.queue.task(f"t{len(jobs)}", **options)(decorated).job(ID))
    ids = harness.add(*jobs)

    harness.start()

    for job_id in ids:
        row = harness.wait_for_state(job_id, "done", "failed", "dead")
        assert (row["last_error"], row["payload"], row["result"]) == (None, {"user_id": str(ID)}, ["REQUEST", 7, False])


@pytest.mark.extended
def test_wrapper_that_declares_its_parameters(engine: Engine, session: Session) -> None:
    queue, function = brooq.Queue(engine), post

    @functools.wraps(function)
    def uses_session(db: Session, /, **kwargs: Any) -> Any:
        return function(db.is_active, db, **kwargs)  # type: ignore[arg-type]

    job = queue.task(injected="request", transactional=True)(uses_session).job(user_id=ID)
    testing.run_job(session, queue, job)

    assert job.result == [True, 7, False]


def test_job_cannot_supply_it(engine: Engine, session: Session) -> None:
    queue = brooq.Queue(engine)

    @queue.task(injected="request")
    @supply("request", by_keyword=True)
    def track(*, request: Request, **fields: int) -> None: ...

    with pytest.raises(TypeError, match="unexpected keyword argument 'request'"):
        track.job(request=1)
    record = testing.run_job(session, queue, brooq.Job(track, {"request": 1}))
    assert record.error == "PayloadMismatch: request: unknown argument"


def test_annotation_is_not_evaluated() -> None:
    def function(session: Session, request: Any) -> None: ...

    function.__annotations__["request"] = "sys.exit('evaluated')"

    assert brooq.Queue().task(injected="request", transactional=True)(supply("request")(function)).job().payload == {}


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated lazily since Python 3.14")
def test_lazy_annotation() -> None:
    names: dict[str, Any] = {"UUID": UUID}
    source = "def function(request: Undefined[int], other: UUID.missing, user_id: UUID): ..."
    exec(compile(source, "lazy", "exec", dont_inherit=True), names)  # noqa: S102

    task = brooq.Queue().task(injected=["request", "other"])(supply("request")(names["function"]))

    assert task.job(ID.hex).payload == {"user_id": str(ID)}


@pytest.mark.parametrize(
    ("options", "wraps", "error", "message"),
    [
        ({"injected": "reqest"}, True, brooq.RegistrationError, "'reqest'.*did you mean request"),
        ({"injected": "request"}, False, brooq.RegistrationError, "'request'.*functools.wraps"),
        ({"injected": [1]}, True, brooq.ConfigError, "injected: must be the name"),
        ({"injected": "request", "idempotency_key": "{request}"}, True, brooq.ConfigError, "not a parameter"),
    ],
)
def test_mistakes(options: dict[str, Any], wraps: bool, error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        brooq.Queue().task(**options)(supply("request", wraps=wraps)(greet))
