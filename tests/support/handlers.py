"""Handlers for tests: one that goes on until it is told to end, and one function in both kinds."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.queues import add_jobs
from tests.support.waiting import eventually

sync_and_async = pytest.mark.parametrize("kind", ["sync", "async"])


def register(queue: brooq.Queue, topic: str, kind: str, body: Callable[[brooq.Claim], Any], **options: Any) -> None:
    """Register *body* as a plain handler, or as one in the loop."""

    async def coroutine(claim: brooq.Claim) -> Any:
        await asyncio.sleep(0)
        return body(claim)

    queue.register(topic, body if kind == "sync" else coroutine, brooq.HandlerOptions(**options))


class BlockingHandler:
    """A handler that goes on until it is interrupted or let go, plain or async, and remembers what it saw."""

    def __init__(self, *, interruptible: bool = True) -> None:
        self.started: list[brooq.Claim] = []
        self.causes: list[BaseException] = []
        self.release = threading.Event()
        self.interruptible = interruptible
        self.ended = threading.Semaphore(0)

    def run(self, engine: Engine, queue: brooq.Queue, kind: str = "sync") -> UUID:
        """Start *queue* with this handler, and return the id of a job once it is at work on it."""
        (job_id,) = add_jobs(engine, brooq.Job("t"))
        queue.register("t", self.for_kind(kind))
        queue.start()
        eventually(lambda: self.started)
        return job_id

    def for_kind(self, kind: str) -> Callable[[brooq.Claim], Any]:
        return self.run_sync if kind == "sync" else self.run_async

    def run_sync(self, claim: brooq.Claim) -> None:
        self.started.append(claim)
        try:
            while not self.release.is_set():
                if self.interruptible:
                    claim.wait(0.01)
                else:
                    time.sleep(0.01)
        except brooq.Interruption as cause:
            self.causes.append(cause)
            raise
        finally:
            self.ended.release()

    async def run_async(self, claim: brooq.Claim) -> None:
        self.started.append(claim)
        try:
            while not self.release.is_set():
                await asyncio.sleep(0.01)
        except asyncio.CancelledError:
            assert claim.cause is not None
            self.causes.append(claim.cause)
            raise
        finally:
            self.ended.release()


def outlive_lease(claim: brooq.Claim, pause: Callable[[float], object]) -> None:
    """Go on until the lease that the claim began with is over, and another one holds."""
    first = claim.lease.until
    while claim.lease.until - first < first - claim.claimed_at:
        pause(0.01)
