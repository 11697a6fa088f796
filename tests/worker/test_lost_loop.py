"""x"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from typing import Any, cast

from prometheus_client import CollectorRegistry

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.config import Config, HandlerOptions
from sqlalchemy_brooq.states import Event
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.util.uuid7 import new_id
from sqlalchemy_brooq.worker.attempt import Attempt, AttemptTracker, Handler, outcome_of
from sqlalchemy_brooq.worker.eventloop import HandlerLoop
from sqlalchemy_brooq.worker.events import EventReporter
from sqlalchemy_brooq.worker.executor import Executor
from sqlalchemy_brooq.worker.runner import Runner

NOW = datetime(2026, 1, 1, tzinfo=UTC)


async def unreachable_handler(_: brooq.Claim) -> None:
    raise AssertionError("no handler can run in a closed loop")


def test_all_waiting_jobs_are_released_when_loop_is_closed() -> None:
    loop = asyncio.new_event_loop()
    loop.close()
    tracker = AttemptTracker("w", EventReporter(Metrics(CollectorRegistry())))
    runner = Runner(tracker, cast(Any, None))
    executor = Executor(tracker, runner, HandlerLoop(loop), slots=1, prefetch=3000)
    handler = Handler("t", unreachable_handler, HandlerOptions().resolve(Config()), is_async=True)
    claims = [Claim(new_id(), "t", None, 1, 0, 0, NOW, NOW, NOW, "w", NOW) for _ in range(3000)]
    attempts = [Attempt(claim, handler, 0.0) for claim in claims]

    executor.submit(attempts)

    assert len(tracker.outcomes) == 3000
    assert {outcome_of(attempt).event for attempt in attempts} == {Event.REQUEUED}
    assert executor.running() == []
    assert executor.free() == 0
