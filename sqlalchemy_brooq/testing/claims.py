"""A claim without a job, for tests that call a task directly."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NoReturn

from sqlalchemy_brooq.claim import Claim, claim_state, counted_attempts, running_claim
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.config.fields import find_unknown
from sqlalchemy_brooq.config.options import HandlerOptions
from sqlalchemy_brooq.errors import LifecycleError, Shutdown, StepFailed, Suspended
from sqlalchemy_brooq.models import Job, parse_job_id, validate_headers, validate_priority, validate_topic
from sqlalchemy_brooq.states import PREDECESSORS, Lease, Parent
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import DurationLike
from sqlalchemy_brooq.util.uuid7 import new_id
from sqlalchemy_brooq.worker.execution import retry
from sqlalchemy_brooq.worker.execution.eventloop import run_in_thread
from sqlalchemy_brooq.worker.execution.steprecords import parse_wait

_CONFIG: Final = Config()


@contextmanager
def fake_claim(**attributes: Any) -> Iterator[Claim]:
    """Yield a `Claim`, which `current_claim` returns inside the block. This needs no database, queue or job.

    ``progress``, ``check`` and ``wait`` work as usual. ``step`` stores nothing, and ``sleep`` returns at once.
    A step whose failure would be final raises `StepFailed`, as with ``is_last_attempt=True``. A step that would be
    retried ends the ``with`` block, which raises the function's exception.

    Methods that need a job, such as ``chain`` and ``on_success``, raise `LifecycleError`: use `run_job` for those.

    Args:
        attributes: Values for any attributes of `Claim`, and for ``parents``, a list of `Parent`. By default, it is the
            first attempt of a new job of the topic ``"test"``. ``is_last_attempt=True`` adjusts ``attempt`` or
            ``max_attempts``, and ``interrupted=True`` makes `Shutdown` the ``cause``.

    Raises:
        TypeError: `Claim` has no such attribute.
        ValueError: A value is invalid, or contradicts another one.
    """
    claim = _create_claim(attributes)
    steps = _FakeSteps(claim, attributes.get("parents", ()))
    claim_state(claim).open_steps = lambda _: steps
    token = running_claim.set(claim)
    try:
        yield claim
    except BaseException:
        if steps.retried_error is None:
            raise
    finally:
        running_claim.reset(token)
    if (error := steps.retried_error) is not None:
        raise error


def _create_claim(given: dict[str, Any]) -> Claim:
    now = datetime.now(UTC)
    fields = {"id": new_id(), "topic": "test", "payload": {}, "attempt": 1, "requeues": 0, "priority": 0}
    fields |= dict.fromkeys(("created_at", "available_at", "claimed_at"), now)
    defaults = {
        **fields,
        "original_id": None,
        "headers": {},
        "scheduled_at": None,
        "lease": Lease("test", now + _CONFIG.lease),
        "max_attempts": _CONFIG.max_attempts,
        "is_last_attempt": False,
        "interrupted": False,
        "cause": None,
        "parents": (),
    }
    if problems := find_unknown(given, defaults, "attribute of a claim"):
        raise TypeError("; ".join(problems))
    values: dict[str, Any] = defaults | given
    values |= {"topic": validate_topic(values["topic"]), "priority": validate_priority(values["priority"])}
    _fill_in_attempts(values, given)
    if values["interrupted"] and "cause" not in given:
        values["cause"] = Shutdown("the test has interrupted the handler")

    worker, until = values["lease"]
    claim = _FakeClaim(**{name: values[name] for name in fields}, worker=worker, until=until)
    state = claim_state(claim)
    state.meta = _encode_meta(values["headers"], values["scheduled_at"], values["original_id"])
    state.max_attempts = values["max_attempts"]
    state.cause = values["cause"]
    for name, source in (("is_last_attempt", "attempt, requeues and max_attempts"), ("interrupted", "cause")):
        if name in given and given[name] != getattr(claim, name):
            raise ValueError(f"{name}={given[name]!r} contradicts {source}: omit one of them")
    return claim


def _fill_in_attempts(values: dict[str, Any], given: dict[str, Any]) -> None:
    """Derive ``attempt`` or ``max_attempts`` from the *given* attributes.

    For example, ``is_last_attempt=True`` alone makes ``attempt`` equal to ``max_attempts``.
    """
    if "attempt" not in given:
        values["attempt"] = values["requeues"] + (values["max_attempts"] if values["is_last_attempt"] else 1)
    elif "is_last_attempt" in given and "max_attempts" not in given:
        used = values["attempt"] - values["requeues"]
        values["max_attempts"] = used if values["is_last_attempt"] else max(values["max_attempts"], used + 1)


def _encode_meta(headers: Any, scheduled_at: Any, original_id: Any) -> str:
    if not isinstance(scheduled_at, datetime | None):
        raise ValueError(f"scheduled_at must be a datetime or None, got {short_repr(scheduled_at)}")  # noqa: TRY004
    meta = {"headers": validate_headers(headers), "scheduled_at": scheduled_at and scheduled_at.isoformat()}
    predecessors = [] if original_id is None else [str(parse_job_id(original_id, "original_id"))]
    return json.dumps({**meta, PREDECESSORS: predecessors})


def _reject(method: str) -> NoReturn:
    raise LifecycleError(
        f"claim.{method}() needs a real job, which fake_claim() does not have: run the task with run_job() or drain()"
    )


class _FakeClaim(Claim):
    """A claim whose ``chain``, ``on_success`` and ``next_batch`` raise, because no worker would act on them."""

    def chain(self, *jobs: Job) -> None:  # noqa: ARG002
        _reject("chain")

    def on_success(self, callback: Callable[[Any], Any]) -> None:  # noqa: ARG002
        _reject("on_success")

    def _batch(self) -> NoReturn:
        _reject("next_batch")


class _FakeSteps:
    """Implements `Steps` without storing anything. Methods that are not defined here are rejected."""

    def __init__(self, claim: Claim, parents: Sequence[Parent]) -> None:
        self.retried_error: Exception | None = None
        self._claim = claim
        self._parents = parents

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        _reject(name)

    def parents(self) -> list[Parent]:
        return list(self._parents)

    async def aparents(self) -> list[Parent]:
        return self.parents()

    def step(self, name: str, function: Callable[[], Any]) -> Any:
        self._check_open()
        try:
            return function()
        except Exception as error:  # noqa: BLE001 - the step's own error
            failure = self._replace_error(name, error)
        raise failure

    async def astep(self, name: str, function: Callable[[], Any]) -> Any:
        self._check_open()
        try:
            result = function() if inspect.iscoroutinefunction(function) else await run_in_thread(function)
            return await result if inspect.isawaitable(result) else result
        except Exception as error:  # noqa: BLE001 - the step's own error
            failure = self._replace_error(name, error)
        raise failure

    def _replace_error(self, name: str, error: Exception) -> BaseException:
        """Return the exception that the task gets if the function of a step raises *error*."""
        options = HandlerOptions(max_attempts=self._claim.max_attempts).resolve(_CONFIG)
        if (text := retry.final_error(counted_attempts(self._claim), options, error)) is not None:
            claim_state(self._claim).has_progressed = True  # so the next step has all its attempts
            return StepFailed(name, text)
        self.retried_error = error
        return Suspended(timedelta(0))

    def _check_open(self) -> None:
        if self.retried_error is not None:
            raise Suspended(timedelta(0))

    def sleep(self, name: str, duration: DurationLike) -> None:  # noqa: ARG002
        parse_wait(duration)

    async def asleep(self, name: str, duration: DurationLike) -> None:
        self.sleep(name, duration)
