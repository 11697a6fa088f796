"""Functions for the steps of tests, and helpers that run a job through its attempts and replays."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import NoReturn

from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import advance, drain


class Declined(Exception):
    pass


class Service:
    """Counts its calls by name. A call fails for as long as its name is in `failing`."""

    def __init__(self, *failing: str, error: type[Exception] = Declined) -> None:
        self.calls: Counter[str] = Counter()
        self.failing = set(failing)
        self._error = error

    def call(self, name: str) -> str:
        self.calls[name] += 1
        if name in self.failing:
            raise self._error("expired")
        return name

    def step(self, name: str) -> str:
        return brooq.current_claim().step(name, self.call, name)

    async def astep(self, name: str, after: asyncio.Event | None = None) -> str:
        """Run a step. With *after*, its function returns only once that event is set."""

        async def call() -> str:
            result = self.call(name)
            if after is not None:
                await after.wait()
            return result

        return await brooq.current_claim().astep(name, call)


def throw(error: BaseException) -> NoReturn:
    raise error


def soon() -> asyncio.Event:
    """Return an event that is set long after the steps that do not wait for it have failed."""
    event = asyncio.Event()
    asyncio.get_running_loop().call_later(0.2, event.set)
    return event


def finish(session: Session, queue: brooq.Queue, job: brooq.Job) -> list[str]:
    """Run *job* through its retries and sleeps, and return the outcomes of its attempts."""
    session.add(job)
    outcomes = []
    while records := drain(session, queue):
        outcomes += [record.outcome for record in records]
        advance(session, "1d")
    return outcomes


def replay(session: Session, job: brooq.Job, *, retry_steps: bool = False) -> brooq.Job:
    return session.get_one(brooq.Job, brooq.replay(session, job.id, retry_steps=retry_steps).id)
