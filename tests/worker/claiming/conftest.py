"""Fixtures for tests of limits and prefetching."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.claiming import search
from sqlalchemy_brooq.worker.claiming.prefetch import AutoPrefetch
from sqlalchemy_brooq.worker.options import RunOptions
from tests.support.lease_log import LEASE_LOG_DDL
from tests.support.limited_topics import Start, execute, snooze_once
from tests.support.queues import MakeQueue
from tests.support.waiting import WAIT_TIMEOUT
from tests.worker.claiming.blocking import Handlers
from tests.worker.claiming.members import StartPool


@pytest.fixture
def release(make_queue: MakeQueue) -> Iterator[threading.Event]:
    """Ends the handlers of jobs whose payload is ``"block"``, or that were enqueued with ``block=True``."""
    released = threading.Event()
    yield released
    released.set()


@pytest.fixture
def start(engine: Engine, make_queue: MakeQueue, release: threading.Event) -> Start:
    """Starts a worker for the limited topic ``t`` and for ``plain``. It polls too rarely for that to help a test."""
    execute(engine, LEASE_LOG_DDL)

    def handle(claim: brooq.Claim) -> None:
        if claim.payload == "block":
            release.wait(WAIT_TIMEOUT)

    def start_worker(options: dict[str, Any], handler: Callable[..., Any] = handle, **settings: Any) -> brooq.Queue:
        queue = make_queue(engine, **{"poll_interval": "1h", **settings})
        queue.register("t", handler, **options)
        queue.register("plain", handle)
        queue.start()
        return queue

    return start_worker


@pytest.fixture
def start_pool(engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch) -> StartPool:
    """Starts a worker that has the members ``a``, ``b`` and ``c`` of a Limit, and serves some of them."""

    def start(limit: brooq.Limit, served: str = "abc", handler: Any = snooze_once, **settings: Any) -> brooq.Queue:
        queue = make_queue(engine, **settings)
        for topic in "abc":
            queue.register(topic, handler, limit=limit)
        with monkeypatch.context() as patch:
            patch.setattr(RunOptions, "select", lambda _, handlers: {topic: handlers[topic] for topic in served})
            queue.start()
        return queue

    return start


@pytest.fixture
def no_reclaims(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the periodic claim from starting a job that the worker has overlooked."""
    monkeypatch.setattr("sqlalchemy_brooq.worker.claiming.limits.FALLBACK_INTERVAL", 3_600)


@pytest.fixture
def frequent_searches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "OVERRIDE_INTERVAL", 0.02)


@pytest.fixture
def always_quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets all jobs count as quick and wait for a slot, however long a busy machine takes, until ``undo``."""
    monkeypatch.setattr(AutoPrefetch, "max_wait", 3_600)
    monkeypatch.setattr("sqlalchemy_brooq.worker.claiming.prefetch.TARGET_WAIT", 3_600)


@pytest.fixture
def handlers(make_queue: MakeQueue, frequent_searches: None) -> Iterator[Handlers]:
    """Blocking handlers, which return before their queues are closed."""
    created = Handlers()
    yield created
    created.finish()
