"""Queues that get their engine later, and the sessions that they create for it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from sqlmodel.ext.asyncio.session import AsyncSession

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing


def test_unbound_queue_names_bind() -> None:
    queue, job = brooq.Queue(), brooq.Job("t")
    uses: list[Any] = [
        queue.start,
        queue.run,
        queue.begin,
        queue.abegin,
        lambda: queue.enqueue(job),
        lambda: asyncio.run(queue.acancel(job.id)),
        lambda: testing.drain(Session(), queue),
    ]

    for use in uses:
        with pytest.raises(brooq.LifecycleError, match=r"bind\(engine\)"):
            use()
    queue.close()


def test_session_classes_get_the_engine(engine: Engine) -> None:
    with brooq.Queue(engine, session_factory=Session).begin() as session:
        assert session.bind is engine
    with pytest.raises(TypeError, match="must create Session for this engine, got AsyncSession"):
        brooq.Queue(engine, session_factory=AsyncSession)
    with pytest.raises(TypeError, match="must create AsyncSession"):
        brooq.Queue(create_async_engine(engine.url), session_factory=sessionmaker())


def test_copy_never_uses_the_sessions_of_another_shard(engine: Engine) -> None:
    queue = brooq.Queue(session_factory=sessionmaker(create_engine("sqlite://")))

    with queue.copy(engine).begin() as session:
        assert session.bind is engine
