"""A step that fails is retried without the task seeing it, until its failure is final."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job, StepFailed
from sqlalchemy_brooq.testing import crash_everywhere, fake_claim, run_job
from tests.support.queues import MakeQueue
from tests.support.steps import Declined, Service, finish, replay, soon, throw

EXTENDED = pytest.mark.extended


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine, max_attempts=3)


def fulfil(service: Service) -> None:
    service.step("charge")
    try:
        service.step("ship")
    except StepFailed:
        service.step("refund")
        raise


def test_refunded_order_is_never_shipped(session: Session, queue: brooq.Queue) -> None:
    service = Service("ship")
    queue.register("t", lambda claim: fulfil(service))

    assert finish(session, queue, job := Job("t")) == ["failed", "failed", "dead"]
    assert job.last_error == "StepFailed: step 'ship' failed: Declined: expired"
    service.failing.clear()
    assert finish(session, queue, replay(session, job)) == ["dead"]
    assert service.calls == {"charge": 1, "ship": 3, "refund": 1}


@pytest.mark.extended
def test_replay_repeats_only_the_failure_that_the_task_did_not_go_on_from(session: Session, queue: brooq.Queue) -> None:
    service = Service("ship", "refund")
    queue.register("t", lambda claim: fulfil(service))

    finish(session, queue, job := Job("t"))
    assert service.calls == {"charge": 1, "ship": 3, "refund": 3}  # the failure of "ship" has renewed the attempts
    service.failing.clear()
    finish(session, queue, replay(session, job))
    assert service.calls == {"charge": 1, "ship": 3, "refund": 4}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("wrap", "outcomes"),
    [
        (lambda error: raise_from(brooq.FailJob(), None), ["dead"]),
        (lambda error: throw(KeyError()), ["done"]),
        (lambda error: brooq.current_claim().step("refund", chain), ["dead"]),
        pytest.param(lambda error: throw(ExceptionGroup("", [error, brooq.Snooze("1s")])), ["done"], marks=EXTENDED),
        (lambda error: raise_from(brooq.FailJob(), error), ["done"]),
        pytest.param(lambda error: raise_from(OSError(), error), ["done"], marks=EXTENDED),
    ],
    ids=["other", "context", "unfinished refund", "group", "cause", "retried cause"],
)
def test_replay_repeats_a_failure_only_if_it_ended_the_task(
    session: Session, queue: brooq.Queue, wrap: Callable[[Exception], None], outcomes: list[str]
) -> None:
    service = Service("ship", error=brooq.FailJob)

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        try:
            service.step("ship")
        except StepFailed as error:
            claim.sleep("pause", "1h")
            wrap(error)

    assert finish(session, queue, job := Job("t"))[-1] == "dead"
    service.failing.clear()
    assert finish(session, queue, replay(session, job)) == outcomes


def history(job: Job) -> list[int]:
    return [entry["attempt"] for entry in job.errors or ()]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("failing", "afterwards", "attempts"),
    [
        (["ship"], lambda service: None, [1, 2, 3]),
        (["ship"], lambda service: brooq.current_claim().sleep("pause", "1h"), [1, 2, 3]),
        pytest.param(["ship"], lambda service: service.step("refund"), [1, 2, 3], marks=EXTENDED),
        pytest.param(["ship", "refund"], lambda service: service.step("refund"), [1, 2, 1, 2, 3], marks=EXTENDED),
        pytest.param(["ship"], lambda service: throw(brooq.FailJob()), [1, 2, 3], marks=EXTENDED),
    ],
    ids=["at once", "resumed", "refunded", "failed refund", "own error"],
)
def test_dead_job_shows_the_attempt_in_which_its_step_failed(
    session: Session, queue: brooq.Queue, failing: list[str], afterwards: Callable[[Service], Any], attempts: list[int]
) -> None:
    service = Service(*failing)

    @queue.handler("t")
    def handle(_claim: Claim) -> None:
        try:
            service.step("ship")
        except StepFailed:
            afterwards(service)
            raise

    finish(session, queue, job := Job("t"))

    assert (job.state, job.attempts, history(job)) == ("dead", 3, attempts)


@EXTENDED
def test_attempts_that_a_step_did_not_use_are_not_replaced(session: Session, queue: brooq.Queue) -> None:
    service, permanent = Service("ship"), Service("ship", error=brooq.FailJob)
    queue.register("t", lambda claim: fulfil(service))

    @queue.handler("u")
    def fail_on_its_own(_claim: Claim) -> None:
        try:
            permanent.step("ship")
        except StepFailed as error:
            raise OSError from error

    finish(session, queue, original := Job("t"))
    finish(session, queue, copy := replay(session, original))
    finish(session, queue, other := Job("u"))

    assert (copy.attempts, history(copy)) == (1, [1])
    assert (other.attempts, history(other)) == (3, [1, 2, 3])


def chain() -> None:
    brooq.current_claim().chain(Job("next"))


def raise_from(error: Exception, cause: Exception | None) -> None:
    raise error from cause


def test_task_cannot_catch_an_error_that_is_retried(session: Session, queue: brooq.Queue) -> None:
    service = Service("ship")

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        try:
            service.step("ship")
        except Exception as error:
            service.call(type(error).__name__)

    assert finish(session, queue, Job("t")) == ["failed", "failed", "done"]
    assert service.calls == {"ship": 3, "StepFailed": 1}


def test_retry_is_hidden_from_the_task_but_not_from_middleware(
    session: Session, queue: brooq.Queue, caplog: pytest.LogCaptureFixture
) -> None:
    service, error = Service(), Declined("expired")
    error.__context__ = context = OSError()
    seen: list[BaseException] = []

    @queue.middleware
    def record(claim: Claim) -> Iterator[None]:
        try:
            yield
        except Exception as raised:
            seen.append(raised)
            raise

    def charge() -> None:
        raise error

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        with suppress(BaseException), suppress(Exception):
            claim.step("charge", charge)
        with suppress(BaseException):
            service.step("ship")

    attempt = run_job(session, queue, Job("t"))

    assert (attempt.outcome, attempt.error, service.calls) == ("failed", "Declined: expired", {})
    assert (seen, error.__context__) == ([error], context)
    assert "in charge" in str(attempt.trace)
    assert "runner.py" not in str(attempt.trace)
    assert [record.exc_info[1] for record in caplog.records if record.exc_info] == [error]


@pytest.mark.parametrize(
    ("error", "options", "outcome"),
    [
        (brooq.FailJob("no"), {}, "FailJob: no"),
        (Declined("no"), {"retry_on": OSError}, "Declined: no"),
        (brooq.Snooze("1h"), {"max_attempts": 1}, "requeued"),
        (brooq.CancelJob(), {"max_attempts": 1}, "canceled"),
        pytest.param(brooq.PreserveAttempt(), {"max_attempts": 1}, "preserved", marks=EXTENDED),
        pytest.param(brooq.RetryLater("1s"), {"retry_on": OSError}, "failed", marks=EXTENDED),
        pytest.param(brooq.RetryLater("1s"), {"max_attempts": 1}, "RetryLater: no attempts left", marks=EXTENDED),
        pytest.param(
            Declined("a\0" * 5000),
            {"max_attempts": 1},
            ("Declined: " + "a\ufffd" * 5000)[:4000],
            marks=EXTENDED,
            id="long",
        ),
    ],
)
def test_options_and_signals_decide_whether_a_failure_is_final(
    session: Session, queue: brooq.Queue, error: Exception, options: dict[str, Any], outcome: str
) -> None:
    failures: list[str] = []

    @queue.handler("t", **options)
    def handle(claim: Claim) -> None:
        try:
            claim.step("a", throw, error)
        except StepFailed as failure:
            failures.append(failure.error)

    attempt = run_job(session, queue, Job("t"))

    assert (failures or [attempt.outcome]) == [outcome]


def test_step_failed_is_the_same_in_every_attempt(
    session: Session, queue: brooq.Queue, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[StepFailed] = []

    def query() -> None:
        with queue.begin() as other:
            other.execute(text("SELECT CAST(:value AS int)"), {"value": "s3" + "cret"})

    @queue.handler("t", retry_on=OSError)
    def handle(claim: Claim) -> None:
        try:
            claim.step("a", query)
        except StepFailed as error:
            seen.append(error)
        claim.sleep("pause", timedelta(seconds=-1))

    assert finish(session, queue, Job("t")) == ["requeued", "done"]
    first, second = seen
    assert vars(first) == vars(second) == vars(pickle.loads(pickle.dumps(first)))  # noqa: S301
    assert (first.step, first.__cause__, first.__context__) == ("a", None, None)
    assert first.error.startswith("DataError: invalid input syntax")
    assert caplog.text.count("step 'a' raised") == 1
    assert (
        "s3cret"
        not in caplog.text + session.execute(text("SELECT string_agg(data::text, '') FROM brooq_step")).scalar_one()
    )


@pytest.mark.parametrize(
    "mistake",
    [
        pytest.param(lambda claim: claim.step("a", object), marks=EXTENDED),
        lambda claim: claim.step("a", swallow, chain),
        pytest.param(lambda claim: claim.step("a", claim.on_success, id), marks=EXTENDED),
        pytest.param(lambda claim: [claim.step("a", int) for _ in range(2)], marks=EXTENDED),
        pytest.param(lambda claim: claim.sleep("a", "soon"), marks=EXTENDED),
        pytest.param(lambda claim: claim.step("outer", swallow, claim.step, "", int), marks=EXTENDED),
    ],
)
def test_mistake_is_fatal_whatever_the_task_catches(
    session: Session, queue: brooq.Queue, mistake: Callable[[Claim], object]
) -> None:
    queue.register("t", lambda claim: swallow(mistake, claim))

    assert finish(session, queue, Job("t")) == ["dead"]


def swallow(function: Callable[..., object], *args: object) -> None:
    with suppress(BaseException):
        function(*args)


@pytest.mark.extended
def test_nested_failure_is_final_for_the_outer_step(session: Session, queue: brooq.Queue) -> None:
    service = Service("inner")
    queue.register("t", lambda claim: claim.step("outer", service.step, "inner"))

    assert finish(session, queue, job := Job("t")) == ["failed", "failed", "dead"]
    assert str(job.last_error).endswith("'outer' failed: StepFailed: step 'inner' failed: Declined: expired")
    service.failing.clear()
    assert finish(session, queue, replay(session, job)) == ["done"]


@pytest.mark.extended
def test_step_that_swallows_a_nested_retry_is_not_stored(session: Session, queue: brooq.Queue) -> None:
    service = Service("inner")
    queue.register("t", lambda claim: claim.step("outer", swallow, service.step, "inner"))

    assert run_job(session, queue, job := Job("t")).outcome == "failed"
    service.failing.clear()
    assert run_job(session, queue, job).outcome == "done"
    assert service.calls == {"inner": 2}


@pytest.mark.parametrize(
    "style",
    [
        "gather",
        pytest.param("group", marks=EXTENDED),
        pytest.param("return_exceptions", marks=EXTENDED),
    ],
)
def test_concurrent_steps_finish_before_a_retry(session: Session, queue: brooq.Queue, style: str) -> None:
    service = Service("a")

    async def branch(event: asyncio.Event) -> None:
        await service.astep("b", event)
        await service.astep("after b")

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        branches = [service.astep("a"), branch(soon()), service.astep("c", soon())]
        if style == "group":
            async with asyncio.TaskGroup() as group:
                for each in branches:
                    group.create_task(each)
        else:
            await asyncio.gather(*branches, return_exceptions=style == "return_exceptions")

    assert run_job(session, queue, job := Job("t")).error == "Declined: expired"
    assert service.calls == {"a": 1, "b": 1, "c": 1}
    service.failing.clear()
    assert run_job(session, queue, job).outcome == "done"
    assert service.calls == {"a": 2, "b": 1, "c": 1, "after b": 1}


@pytest.mark.extended
def test_replay_of_an_outage_continues_behind_a_semaphore(session: Session, queue: brooq.Queue) -> None:
    service = Service(*"cdef")

    async def fetch(semaphore: asyncio.Semaphore, name: str) -> None:
        async with semaphore:
            await service.astep(name, soon() if name == "b" else None)

    @queue.handler("t", max_attempts=1)
    async def handle(claim: Claim) -> None:
        semaphore = asyncio.Semaphore(2)
        await asyncio.gather(*(fetch(semaphore, name) for name in "abcdef"))

    assert finish(session, queue, job := Job("t")) == ["dead"]
    assert service.calls == {"a": 1, "b": 1, "c": 1}
    service.failing.clear()
    assert finish(session, queue, replay(session, job)) == ["done"]
    assert service.calls == {"a": 1, "b": 1, "c": 2, "d": 1, "e": 1, "f": 1}


@EXTENDED
def test_chain_is_refused_inside_an_async_step_but_not_beside_it(session: Session, queue: brooq.Queue) -> None:
    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        other = claim.astep("b", chain) if claim.payload else asyncio.to_thread(chain)
        await asyncio.gather(Service().astep("a", soon()), other)

    assert "claim.chain() was called inside step 'b'" in str(run_job(session, queue, Job("t", "inside")).error)
    assert run_job(session, queue, Job("t")).outcome == "done"


@pytest.mark.parametrize("state", ["dead", pytest.param("done", marks=EXTENDED)])
def test_retry_steps_repeats_every_failure_and_no_result(session: Session, queue: brooq.Queue, state: str) -> None:
    service = Service("a", "c", "d", error=brooq.FailJob)

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        with suppress(TimeoutError):
            claim.receive("a", timeout="1h")
        for name in "abcd":
            with suppress(StepFailed):
                service.step(name)
        if service.failing and state == "dead":
            raise brooq.FailJob

    job = Job("t")
    assert finish(session, queue, job) == ["requeued", state]
    service.failing.clear()
    with pytest.raises(brooq.InvalidJob, match="only one of the two"):
        brooq.replay(session, job.id, restart=True, retry_steps=True)

    assert finish(session, queue, replay(session, job, retry_steps=True)) == ["done"]  # without another wait
    assert service.calls == {"a": 2, "b": 1, "c": 2, "d": 2}


def test_retry_steps_spares_the_descendants(session: Session, queue: brooq.Queue) -> None:
    service = Service("ship", error=brooq.FailJob)
    queue.register("parent", lambda claim: service.call("parent"))
    queue.register("child", lambda claim: fulfil(service))
    child = Job("child", depends_on=[parent := Job("parent")])
    assert finish(session, queue, child) == ["done", "dead"]
    child, parent = replay(session, child), replay(session, parent)
    service.failing = {"parent"}
    assert (finish(session, queue, parent), child.state) == (["dead"], "canceled")
    service.failing.clear()

    assert finish(session, queue, replay(session, parent, retry_steps=True)) == ["done", "dead"]
    assert (service.calls["ship"], service.calls["refund"]) == (1, 1)


@pytest.mark.extended
def test_refunded_step_that_fails_again_after_retry_steps_stays_handled(session: Session, queue: brooq.Queue) -> None:
    service = Service("ship", error=brooq.FailJob)
    queue.register("t", lambda claim: fulfil(service))
    finish(session, queue, job := Job("t"))
    for _ in range(2):
        finish(session, queue, job := replay(session, job, retry_steps=True))
    service.failing.clear()

    assert finish(session, queue, replay(session, job)) == ["dead"]
    assert service.calls == {"charge": 1, "ship": 3, "refund": 1}


@pytest.mark.extended
def test_crash_everywhere_follows_the_retries_of_a_step(session: Session, queue: brooq.Queue) -> None:
    @queue.handler("t", max_attempts=2)
    def handle(claim: Claim) -> None:
        with suppress(StepFailed):
            fulfil(Service("ship"))

    report = crash_everywhere(handle, session, queue, Job("t"))

    assert [place.statement for place in report.places].count("(storing a step)") == 3


def test_fake_claim_follows_the_same_rules() -> None:
    service = Service("ship")
    with pytest.raises(Declined), fake_claim():
        fulfil(service)
    assert "refund" not in service.calls

    with pytest.raises(StepFailed), fake_claim(is_last_attempt=True):
        fulfil(service)
    assert "refund" in service.calls
