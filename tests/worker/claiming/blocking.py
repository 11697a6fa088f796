"""Handlers that keep their slots until a test lets them return."""

from __future__ import annotations

import threading
from collections import Counter
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.limited_topics import SEARCH
from tests.support.queues import add_jobs
from tests.support.recording import await_statements
from tests.support.waiting import WAIT_TIMEOUT, eventually

OVERDUE: Final[dict[str, Any]] = {"attempt_timeout": "20ms", "max_execution_timeout": "5m"}


class Handlers:
    """Handlers that ignore their interruption, and run until `finish`."""

    def __init__(self) -> None:
        self.running: list[brooq.Claim] = []
        self._finished: set[brooq.Claim] = set()
        self._is_over = False
        self._condition = threading.Condition()

    def start(self, queue: brooq.Queue, **tasks: dict[str, Any]) -> brooq.Queue:
        """Register a handler for each of *tasks*, with its options, and start *queue*."""
        for topic, options in tasks.items():
            queue.register(topic, self.block, **options)
        queue.start()
        return queue

    def block(self, claim: brooq.Claim) -> None:
        with self._condition:
            self.running.append(claim)
            self._condition.wait_for(lambda: self._is_over or claim in self._finished, WAIT_TIMEOUT)
            self.running.remove(claim)

    def finish(self, topic: str | None = None) -> None:
        """Let one handler of *topic* return, or all handlers from now on."""
        with self._condition:
            self._is_over = topic is None
            self._finished.update([claim for claim in self.running if claim.topic == topic][:1])
            self._condition.notify_all()

    def held(self) -> Counter[str]:
        return Counter(claim.topic for claim in list(self.running))

    def wait_for(self, **slots: int) -> None:
        eventually(lambda: self.held() == slots)

    def wait_until_interrupted(self) -> None:
        eventually(lambda: any(claim.interrupted for claim in list(self.running)))

    def assert_stay_at(self, engine: Engine, **slots: int) -> None:
        self.wait_for(**slots)
        await_statements(engine, SEARCH)
        assert self.held() == slots


def add(engine: Engine, topic: str, count: int = 1, **keywords: Any) -> list[UUID]:
    return add_jobs(engine, *(brooq.Job(topic, **keywords) for _ in range(count)))
