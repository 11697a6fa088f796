"""The protocol as a whole: workers, producers and strangers in any order over one PostgreSQL, answers lost on the
way, and after every step all that the queue promises about its jobs.

The model keeps no states of its own. It knows what was committed before a step, says which moves the step may make,
and compares that with what a trigger saw. ``BROOQ_MODEL_EXAMPLES=2000`` runs so many histories, new ones each time;
by default a small number, the same ones in every run.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from typing import Any, Final, cast

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test as explore
from sqlalchemy import URL, ColumnElement, and_

from sqlalchemy_brooq.db.sql import claim as claim_sql
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.worker import store
from tests.protocol.play import Protocol
from tests.protocol.stage import Stage

EXAMPLES: Final = os.environ.get("BROOQ_MODEL_EXAMPLES")
SETTINGS: Final = settings(
    max_examples=int(EXAMPLES or 100),
    stateful_step_count=50,
    derandomize=not EXAMPLES,
    database=None,
    deadline=None,
    report_multiple_bugs=False,
    phases=[Phase.generate, Phase.shrink],
    suppress_health_check=list(HealthCheck),
)


@pytest.fixture
def stage(database_url: URL, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[Stage]:
    caplog.set_level("CRITICAL", "sqlalchemy_brooq.worker")  # what goes wrong on purpose fills megabytes
    stage = Stage(database_url)
    stage.install(monkeypatch)
    yield stage
    stage.close()


@pytest.mark.slow
@pytest.mark.timeout(120 + 15 * SETTINGS.max_examples)  # usually 2 seconds for each
def test_the_promises_hold_in_any_order_of_events(stage: Stage) -> None:
    explore(cast(Any, partial(Protocol, stage)), settings=SETTINGS)


def test_the_model_notices_a_fence_with_a_gap(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    def held(job_id: Any, worker: Any, claimed_at: Any) -> ColumnElement[bool]:  # whatever its state
        return and_(JOB.c.id == job_id, JOB.c.locked_by == worker, JOB.c.claimed_at == claimed_at)

    monkeypatch.setattr(claim_sql, "held", held)
    monkeypatch.setattr(store, "SETTLE", claim_sql.settle())
    monkeypatch.setattr(store, "SETTLE_AND_CLAIM", claim_sql.settle_and_claim())

    with pytest.raises(AssertionError):
        explore(cast(Any, partial(Protocol, stage)), settings=settings(SETTINGS, phases=[Phase.generate]))
