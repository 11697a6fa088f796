"""Fixtures for the tests of statements."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from sqlalchemy import URL, create_engine

from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.worker.store import JobStore
from tests.db.statements import MakeStore
from tests.support.stores import LEASE


@pytest.fixture
def make_store(database_url: URL) -> Iterator[MakeStore]:
    """A factory for stores with the given server options."""
    with ExitStack() as stack:

        def make(options: str) -> JobStore:
            engine = create_engine(database_url, connect_args={"options": options})
            stack.callback(engine.dispose)
            connection = PrivateConnection(engine)
            stack.callback(connection.close)
            return JobStore(connection, "w1", LEASE, 10.0)

        yield make


@pytest.fixture
def seqscan_store(make_store: MakeStore) -> JobStore:
    """A store that cannot use indexes, so that any ordering must come from the query."""
    return make_store("-c enable_indexscan=off -c enable_bitmapscan=off -c enable_indexonlyscan=off")
