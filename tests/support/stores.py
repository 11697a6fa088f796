"""Fixtures for testing the worker's statements without a worker."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.worker.claiming.order import BacklogOrder
from sqlalchemy_brooq.worker.store import JobStore

LEASE: Final = timedelta(seconds=30)


@pytest.fixture
def private(engine: Engine) -> Iterator[PrivateConnection]:
    """A private connection, like those of a worker."""
    connection = PrivateConnection(engine)
    yield connection
    connection.close()


@pytest.fixture
def store(private: PrivateConnection) -> JobStore:
    """The store of a worker called ``w1``."""
    return JobStore(private, "w1", LEASE, 10.0)


def claim(store: JobStore, want: int = 10, topics: str = "t") -> list[Claim]:
    """Claim up to *want* jobs of the *topics*, with as many statements as that takes."""
    order = BacklogOrder(topics.split())
    claims: list[Claim] = []
    while len(claims) < want and order.backlogs():
        request = order.request(want - len(claims))
        claimed = store.settle_and_claim((), request).claims
        order.record(request, claimed)
        claims += claimed
    return claims
