"""A worker that is nothing but its statements: what tests of single statements send them by."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.db.connection import PrivateConnection
from sqlalchemy_brooq.worker.store import DispatcherStore, HeartbeatStore
from sqlalchemy_brooq.worker.turns import RoundRobin

LEASE: Final = timedelta(seconds=30)


@pytest.fixture
def private(engine: Engine) -> Iterator[PrivateConnection]:
    """A worker's own connection."""
    connection = PrivateConnection(engine)
    yield connection
    connection.close()


@pytest.fixture
def store(private: PrivateConnection) -> DispatcherStore:
    """The pump's statements, as the worker ``w1``."""
    return DispatcherStore(private, "w1", LEASE, 10.0)


@pytest.fixture
def heart(private: PrivateConnection) -> HeartbeatStore:
    """The heartbeat's statements, of the same worker."""
    return HeartbeatStore(private, "w1", LEASE, 10.0)


def claim(store: DispatcherStore, want: int = 10, topics: str = "t") -> list[Claim]:
    return list(store.exchange((), RoundRobin(topics.split()).request(want)).claims)
