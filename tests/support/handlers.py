"""Handlers for tests, in sync and async variants."""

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
from tests.support.tasks import register_function
from tests.support.waiting import eventually

sync_and_async = pytest.mark.parametrize("kind", ["sync", "async"])


def register(queue: brooq.Queue, topic: str, kind: str, body: Callable[[brooq.Claim], Any], **options: Any) -> None:
    """Register *body* as a sync or an async task, depending on *kind*. See `register_function`."""

    async def coroutine(claim: brooq.Claim) -> Any:
        await asyncio.sleep(0)
        return body(claim)

    register_function(queue, topic, body if kind == "sync" else coroutine, **options)


class BlockingHandler:
    """A handler that blocks until it is interrupted or released, and records its claims and interruptions."""

    def __init__(self, *, interruptible: bool = True) -> None:
        self.started: list[brooq.Claim] = []
        self.causes: list[BaseException] = []
        self.release = threading.Event()
        self.interruptible = interruptible
        self.ended = threading.Semaphore(0)

    def run(self, engine: Engine, queue: brooq.Queue, kind: str = "sync") -> UUID:
        """Start *queue* with this handler and return the ID of a job once it is running."""
        (job_id,) = add_jobs(engine, brooq.Job("t"))
        register_function(queue, "t", self.for_kind(kind))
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


def outlive_lease(claim: brooq.Claim, sleep: Callable[[float], object]) -> None:
    """Block until the claim's original lease has passed and a renewed one is in effect."""
    first = claim.lease.until
    while claim.lease.until - first < first - claim.claimed_at:
        sleep(0.01)
