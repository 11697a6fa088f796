"""The errors of steps: when one is stored, when it is forgotten, and what later attempts get."""

from __future__ import annotations

import asyncio
import errno
import io
import json
import math
import sys
import traceback
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from email.message import Message
from types import ModuleType
from typing import Any, NoReturn
from urllib.error import HTTPError

import pydantic
import pytest
from sqlalchemy import Engine, text
from sqlalchemy.exc import DataError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.testing import advance, drain, run_job
from sqlalchemy_brooq.worker.execution.steperrors import encode_error, rebuild_error
from tests.support.faults import crash_before_settle
from tests.support.queues import MakeQueue

pytestmark = pytest.mark.extended


class Declined(Exception):
    def __init__(self, code: int, *, card: object) -> None:
        super().__init__()
        self.code, self.card, self.reason = code, card, "funds\0"

    def __str__(self) -> str:
        return f"declined with {self.code} by {type(self.card).__name__}"


class Bank:
    """Declines the first charge."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def charge(self) -> None:
        self.calls.append("charge")
        if self.calls.count("charge") == 1:
            raise Declined(51, card=self)

    def note(self, name: str) -> None:
        self.calls.append(name)


def throw(error: BaseException) -> NoReturn:
    raise error


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine, max_attempts=2)


def finish(session: Session, queue: brooq.Queue, job: Job) -> str:
    """Run *job* through its retries and sleeps, and return its state."""
    session.add(job)
    while drain(session, queue):
        advance(session, "1d")
    return job.state


@pytest.mark.parametrize("following", ["step", "sleep", "wait"])
def test_handled_error_keeps_the_branch(session: Session, queue: brooq.Queue, following: str) -> None:
    bank, seen = Bank(), []

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        try:
            claim.step("charge", bank.charge)
        except Declined as error:
            seen.append((str(error), error.code, error.reason))
            if following == "step":
                claim.step("cancel", int)
            elif following == "sleep":
                claim.sleep("pause", 0)
            else:
                claim.receive("m", timeout="1h")
            return
        claim.step("ship", bank.note, "ship")

    session.add(job := Job("t"))
    brooq.send(session, job.id, "m")
    with crash_before_settle():
        run_job(session, queue, job)
    advance(session, "1h")

    assert finish(session, queue, job) == "done"
    assert bank.calls == ["charge"]
    assert seen == [("declined with 51 by Bank", 51, "funds\0")] * 2


def reraise(error: Exception) -> None:
    raise error


def wrap(error: Exception) -> None:
    raise RuntimeError("wrapped") from error


def group(error: Exception) -> None:
    raise ExceptionGroup("several", [OSError(), error])


def snooze_after_another_error(_error: Exception) -> None:
    try:
        throw(OSError())
    except OSError:
        raise brooq.Snooze("1s") from None


def signal_as_cause(_error: Exception) -> None:
    raise OSError from brooq.RetryLater()


def snooze_in_a_step(_error: Exception) -> None:
    claim = brooq.current_claim()
    claim.step("offer", lambda: claim.attempt == 1 and throw(brooq.RetryLater()))


def retry_another_step(_error: Exception) -> None:
    claim = brooq.current_claim()
    try:
        claim.step("offer", lambda: claim.attempt == 1 and throw(OSError()))
    except OSError:
        raise brooq.RetryLater from None


@pytest.mark.parametrize(
    ("end", "is_forgotten"),
    [
        (reraise, True),
        (wrap, True),
        (group, True),
        (lambda _: throw(brooq.RetryLater()), True),
        (lambda _: throw(brooq.PreserveAttempt()), True),
        (snooze_after_another_error, True),
        (signal_as_cause, True),
        (lambda _: throw(OSError("only its context")), False),
        (snooze_in_a_step, False),
        (retry_another_step, False),
    ],
)
def test_unhandled_error_is_forgotten(
    session: Session, queue: brooq.Queue, end: Callable[[Exception], None], is_forgotten: bool
) -> None:
    bank = Bank()

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        try:
            claim.step("charge", bank.charge)
        except Declined as error:
            claim.step("log", bank.note, "log")
            end(error)

    finish(session, queue, Job("t"))
    assert bank.calls == (["charge", "log", "charge"] if is_forgotten else ["charge", "log"])


def test_rebuilt_error_is_forgotten(session: Session, queue: brooq.Queue) -> None:
    bank = Bank()

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        try:
            claim.step("outer", claim.step, "charge", bank.charge)
        except Declined:
            claim.sleep("pause", "1h")
            raise

    job = Job("t")
    assert finish(session, queue, job) == "done"
    assert (bank.calls, job.last_error) == (["charge"] * 2, "Declined: declined with 51 by Bank")


@pytest.mark.parametrize("style", ["gather", "group", "except*"])
def test_concurrent_failures_are_retried(session: Session, queue: brooq.Queue, style: str) -> None:
    bank = Bank()

    async def in_group(*calls: Any) -> None:
        async with asyncio.TaskGroup() as tasks:
            for call in calls:
                tasks.create_task(call)

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        try:
            if style == "except*":
                await claim.astep("all", lambda: in_group(asyncio.to_thread(bank.charge)))
            else:
                run: Any = asyncio.gather if style == "gather" else in_group
                await run(claim.astep("charge", bank.charge), claim.astep("other", int))
        except* OSError:
            pass
        finally:
            await claim.astep("clean up", int)

    assert finish(session, queue, Job("t")) == "done"
    assert bank.calls == ["charge"] * 2


@pytest.mark.parametrize("cleanup_time", [0, 0.2])
def test_outage_of_many_gathered_steps_costs_one_attempt(
    session: Session, queue: brooq.Queue, cleanup_time: float
) -> None:
    attempts, bank = list[int](), Bank()

    async def call() -> None:
        if len(attempts) == 1:
            raise ConnectionError

    async def branch(claim: Claim, number: int) -> None:
        try:
            await claim.astep(str(number), call)
        finally:
            await asyncio.sleep(cleanup_time if number else 0)

    async def pay(claim: Claim) -> None:
        with suppress(Declined):
            await claim.astep("charge", bank.charge)

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        attempts.append(claim.attempt)
        tasks = [asyncio.create_task(branch(claim, number)) for number in range(5)]
        tasks.append(asyncio.create_task(pay(claim)))
        try:
            await asyncio.gather(*tasks)
        finally:
            await tasks[-1]
            await claim.astep("clean up", int)

    assert (finish(session, queue, Job("t")), len(attempts)) == ("done", 2)
    assert bank.calls == ["charge"]  # its task has handled the error


@pytest.mark.parametrize("error", [brooq.Snooze("1s"), ExceptionGroup("", [brooq.FailJob()]), brooq.Shutdown()])
def test_signals_and_interruptions_are_not_stored(session: Session, queue: brooq.Queue, error: BaseException) -> None:
    calls = []

    def call() -> None:
        calls.append(1)
        raise error

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        with suppress(type(error)):
            claim.step("a", call)
        claim.sleep("nap", "1h")

    assert (finish(session, queue, Job("t")), calls) == ("done", [1, 1])


def test_result_of_an_older_worker_wins(session: Session, queue: brooq.Queue) -> None:
    @queue.handler("t", keep_result=True)
    def handle(claim: Claim) -> Any:
        with suppress(Declined):
            return claim.step("charge", Bank().charge)
        claim.sleep("nap", "1h")
        return "declined"

    run_job(session, queue, job := Job("t"))
    assert session.scalar(text("SELECT array_agg(name) FROM brooq_step WHERE length(name) <= 255")) == ["nap"]
    session.execute(text("INSERT INTO brooq_step VALUES (:id, 'charge', '7')"), {"id": job.id})
    advance(session, "1h")
    drain(session, queue)
    assert job.result == 7


# -- rebuilding


@dataclass(frozen=True, slots=True)
class Frozen(Exception):
    amount: float


def invalid_model() -> Exception:
    with pytest.raises(pydantic.ValidationError) as caught:
        pydantic.TypeAdapter(int).validate_python("x")
    return caught.value


@pytest.mark.parametrize(
    ("error", "attributes"),
    [
        (KeyError("sku"), ["args"]),
        (ValueError(), ["args"]),
        (FileNotFoundError(errno.ENOENT, "No such file", "a.txt"), ["args", "errno", "strerror", "filename"]),
        (json.JSONDecodeError("Expecting value", "x", 0), ["msg", "pos"]),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"), ["encoding", "start"]),
        (Frozen(1e23), ["amount"]),
        (Frozen(math.inf), ["amount"]),
        (type("Dynamic", (LookupError,), {})("as in botocore"), []),
    ],
    ids=lambda value: type(value).__name__,
)
def test_rebuilt_error_is_like_the_original(error: Exception, attributes: list[str]) -> None:
    rebuilt = rebuild_error(encode_error(error))

    assert isinstance(rebuilt, type(error))
    assert (type(rebuilt).__name__, str(rebuilt)) == (type(error).__name__, str(error))
    assert [getattr(rebuilt, name) for name in attributes] == [getattr(error, name) for name in attributes]


def test_rebuilt_error_explains_a_missing_attribute() -> None:
    with closing(HTTPError("https://bank.test", 402, "Declined", Message(), io.BytesIO())) as error:
        rebuilt = rebuild_error(encode_error(error))

    assert "".join(traceback.format_exception(rebuilt)) == "urllib.error.HTTPError: HTTP Error 402: Declined\n"
    with pytest.raises(AttributeError, match=r"no attribute 'read'; .* inside the step"):
        _ = rebuilt.read  # type: ignore[attr-defined]


def test_rebuilt_group_has_its_members() -> None:
    rebuilt = rebuild_error(encode_error(ExceptionGroup("two", [KeyError("a"), Declined(5, card=None)])))

    assert isinstance(rebuilt, ExceptionGroup)
    assert [each.code for each in rebuilt.exceptions if isinstance(each, Declined)] == [5]
    assert rebuilt.subgroup(KeyError)


def test_validation_error_can_be_rebuilt() -> None:
    error = invalid_model()
    rebuilt = rebuild_error(encode_error(error))

    can_subclass = not pydantic.VERSION.startswith("2.9.")
    assert isinstance(rebuilt, pydantic.ValidationError if can_subclass else ValueError)
    assert str(rebuilt) == str(error)


def test_missing_class_becomes_its_base_without_an_import(monkeypatch: pytest.MonkeyPatch) -> None:
    lazy = ModuleType("lazy")
    vars(lazy)["__getattr__"] = pytest.fail
    monkeypatch.setitem(sys.modules, "lazy", lazy)
    for module in ("lazy", "antigravity"):
        stored = encode_error(Declined(5, card=None)).replace(f"{__name__}.Declined", f"{module}.Declined")
        rebuilt = rebuild_error(stored)
        assert (type(rebuilt).__bases__, str(rebuilt)) == ((Exception,), "declined with 5 by NoneType")
    assert "antigravity" not in sys.modules


def test_text_is_masked_and_limited(session: Session) -> None:
    with pytest.raises(DataError) as caught:
        session.execute(text("SELECT CAST(:value AS int)"), {"value": "hunter2"})

    assert "hunter2" not in encode_error(caught.value)
    assert isinstance(rebuild_error(encode_error(caught.value)), DataError)
    assert len(encode_error(ValueError("x" * 100_000))) < 20_000
