"""Exceptions and value objects can be copied, and sent to other processes."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.telemetry.server import BindError
from sqlalchemy_brooq.testing import NotIdempotent

Copier = Callable[[Any], Any]

ID = UUID(int=1)
NOW = datetime(2030, 5, 17, tzinfo=UTC)
ARGUMENTS: dict[type, tuple[Any, ...]] = {
    brooq.StepFailed: ("ship", "Declined: expired"),
    brooq.ConfigError: (["first", "second"],),
    brooq.PayloadMismatch: ("first", "second"),
    brooq.JobNotFound: (ID,),
    brooq.JobUnsuccessful: (ID, brooq.JobState.DEAD, "error"),
    brooq.RetryLater: ("5s",),
    brooq.Snooze: ("5s",),
    BindError: ("localhost", 80, "in use"),
}
EXPORTS = [getattr(brooq, name) for name in brooq.__all__]
EXCEPTIONS = [cls for cls in EXPORTS if isinstance(cls, type) and issubclass(cls, BaseException)]


def unpickled(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))  # noqa: S301 - pickled here


@pytest.mark.parametrize("cls", [*EXCEPTIONS, BindError, NotIdempotent])
def test_exception_can_be_copied(cls: type[BaseException]) -> None:
    error = cls(*ARGUMENTS.get(cls, ("message",)))
    error.add_note("note")

    for clone in (copy.copy(error), copy.deepcopy(error), unpickled(error)):
        assert (type(clone), str(clone), clone.args, vars(clone)) == (cls, str(error), error.args, vars(error))


def test_retry_later_compares_by_value() -> None:
    assert {unpickled(brooq.RetryLater("5s"))} == {brooq.RetryLater("5s")}
    assert brooq.RetryLater("5s", "busy") != brooq.RetryLater("6s", "busy")


@pytest.mark.parametrize("copier", [copy.deepcopy, unpickled])
def test_value_objects_can_be_copied(copier: Copier) -> None:
    config, options = brooq.Config(workers=3, lease="45s"), brooq.HandlerOptions(max_attempts=2)

    for value in (config, options, brooq.Enqueued(ID, True), brooq.Lease("w", NOW), brooq.JobState.DONE):
        assert copier(value) == value


@pytest.mark.parametrize("copier", [copy.deepcopy, unpickled])
def test_copy_of_claim_is_read_only(copier: Copier) -> None:
    claim = brooq.Claim(ID, "t", {"n": 1}, 1, 0, 0, NOW, NOW, NOW, "w", NOW)
    claim.wait(0)
    claim.on_success(lambda _session: None)

    clone = copier(claim)

    assert (clone.id, clone.payload, clone.lease) == (ID, {"n": 1}, claim.lease)
    with pytest.raises(brooq.LifecycleError):
        clone.chain(brooq.Job("lost"))
