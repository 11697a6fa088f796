from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import URL, NullPool, create_engine

from sqlalchemy_brooq import metadata
from sqlalchemy_brooq.producer.notify import JobChanges
from tests.support.local_postgres import LocalPostgres
from tests.support.recording import capture_commits


@pytest.fixture(scope="package")
def two_phase_server() -> Iterator[LocalPostgres]:
    with LocalPostgres(durable=False, settings={"max_prepared_transactions": "4"}) as server:
        yield server


@pytest.fixture
def two_phase_url(two_phase_server: LocalPostgres) -> URL:
    """A database with an empty job table, on a server that allows prepared transactions."""
    engine = create_engine(two_phase_server.url(), poolclass=NullPool)
    metadata.drop_all(engine)
    metadata.create_all(engine)
    return engine.url


@pytest.fixture
def commits() -> Iterator[list[JobChanges]]:
    with capture_commits() as commits:
        yield commits


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as pool:
        yield pool
