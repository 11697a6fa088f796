"""Interleaves workers, producers, other transactions and lost responses, checking the guarantees after every step.

Each step predicts the allowed changes from the committed rows, and compares them with those that a trigger logged. The
examples are the same in every run. Set ``BROOQ_MODEL_EXAMPLES=2000`` to try that many random ones in the long run.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from typing import Any, Final, cast

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test
from sqlalchemy import URL

from tests.protocol.celery_rules import CeleryModel
from tests.protocol.harness import Harness
from tests.protocol.limit_rules import LimitsModel
from tests.protocol.step_rules import StepsModel
from tests.protocol.worker_rules import QueueModel
from tests.protocol.workflow_rules import WorkflowModel

pytestmark = pytest.mark.extended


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


def run_model(harness: Harness, model: type[QueueModel] = QueueModel, **overrides: Any) -> None:
    run_state_machine_as_test(cast(Any, partial(model, harness)), settings=settings(SETTINGS, **overrides))


@pytest.fixture
def harness(database_url: URL, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[Harness]:
    caplog.set_level("CRITICAL", "sqlalchemy_brooq.worker")  # the injected faults would log megabytes
    harness = Harness(database_url)
    harness.install(monkeypatch)
    yield harness
    harness.close()


@pytest.mark.timeout(120 + 15 * SETTINGS.max_examples)  # an example usually takes about a second
def test_guarantees_hold_in_long_run(harness: Harness) -> None:
    run_model(harness)


@pytest.mark.timeout(120 + 15 * SETTINGS.max_examples)
def test_limits_hold(harness: Harness) -> None:
    run_model(harness, LimitsModel, max_examples=int(EXAMPLES or 8))


@pytest.mark.timeout(120 + 15 * SETTINGS.max_examples)
def test_workflows_hold(harness: Harness) -> None:
    run_model(harness, WorkflowModel, max_examples=int(EXAMPLES or 8))


@pytest.mark.timeout(120 + 15 * SETTINGS.max_examples)
def test_steps_and_replays_hold(harness: Harness) -> None:
    run_model(harness, StepsModel, max_examples=int(EXAMPLES or 5), stateful_step_count=20)


@pytest.mark.timeout(120 + 15 * SETTINGS.max_examples)
def test_celery_tasks_hold(harness: Harness) -> None:
    run_model(harness, CeleryModel, max_examples=int(EXAMPLES or 4), stateful_step_count=20)
