"""Job states, events and transitions."""

from __future__ import annotations

import pytest

from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.states import (
    CHANNEL,
    CLAIMABLE,
    LEASED,
    MAX_ERROR_LENGTH,
    MAX_NAME_LENGTH,
    PRIORITIES,
    REPLAY_KEY_PREFIX,
    TERMINAL,
    TRANSITIONS,
    Event,
    JobState,
    OutcomeLabel,
)


def test_refunded_failure_is_labeled_preserved() -> None:
    assert Outcome(Event.FAILED, refund=True).label is OutcomeLabel.PRESERVED
    assert Outcome(Event.FAILED).label is OutcomeLabel.FAILED
    assert Outcome(Event.REQUEUED, refund=True).label is OutcomeLabel.REQUEUED


def test_public_values_are_stable() -> None:
    assert [*JobState] == ["pending", "processing", "failed", "done", "dead", "canceled"]
    assert [*Event] == ["JobClaimed", "JobDone", "JobFailed", "JobDead", "JobCanceled", "JobRequeued"]
    assert [*OutcomeLabel] == ["done", "failed", "dead", "canceled", "preserved", "requeued", "lost"]
    assert (REPLAY_KEY_PREFIX, CHANNEL) == ("replay:", "brooq")


def test_limits() -> None:
    assert ([*PRIORITIES], MAX_NAME_LENGTH, MAX_ERROR_LENGTH) == ([-2, -1, 0, 1, 2], 255, 4_000)


@pytest.mark.parametrize(
    ("event", "sources", "target"),
    [
        (Event.CLAIMED, CLAIMABLE, JobState.PROCESSING),
        (Event.DONE, LEASED, JobState.DONE),
        (Event.FAILED, LEASED, JobState.FAILED),
        (Event.DEAD, LEASED, JobState.DEAD),
        (Event.CANCELED, CLAIMABLE | LEASED, JobState.CANCELED),
        (Event.REQUEUED, LEASED, JobState.PENDING),
    ],
)
def test_transitions(event: Event, sources: frozenset[JobState], target: JobState) -> None:
    assert TRANSITIONS[event] == (sources, target)


def test_state_groups() -> None:
    assert {JobState.PENDING, JobState.FAILED} == CLAIMABLE
    assert {JobState.PROCESSING} == LEASED
    assert {JobState.DONE, JobState.DEAD, JobState.CANCELED} == TERMINAL
