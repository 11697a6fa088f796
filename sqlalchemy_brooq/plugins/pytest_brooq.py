"""The pytest plugin with the fixtures for `sqlalchemy_brooq.testing`.

pytest imports this file in every run wherever the library is installed. So it is outside of the package, whose import
would load SQLAlchemy, and imports the package only for a test that uses a fixture.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING
from urllib.parse import unquote

import pytest

if TYPE_CHECKING:
    from sqlalchemy import Engine
    from sqlalchemy.orm import Session

    from sqlalchemy_brooq import Queue


@pytest.fixture(scope="session")
def brooq_database_url() -> Iterator[str]:
    """Yield the URL of a temporary PostgreSQL with this library's tables. Requires the extra ``demo``."""
    from sqlalchemy import NullPool, create_engine
    from sqlalchemy.schema import CreateSchema

    from sqlalchemy_brooq import Job, migrations
    from sqlalchemy_brooq.db.embedded import EmbeddedPostgres

    with EmbeddedPostgres(settings={"fsync": "off"}) as server:
        if schema := Job.__table__.schema:  # from set_schema()
            with create_engine(server.url(), poolclass=NullPool).begin() as connection:
                connection.execute(CreateSchema(schema, if_not_exists=True))
        migrations.migrate(server.url())
        yield unquote(str(server.url()))  # a percent sign would break alembic's configuration


@pytest.fixture(scope="session")
def brooq_engine(brooq_database_url: str) -> Iterator[Engine]:
    """Yield an engine for the database of ``brooq_database_url``."""
    from sqlalchemy import create_engine

    engine = create_engine(brooq_database_url)
    yield engine
    engine.dispose()


@pytest.fixture
def brooq_queue() -> Queue:
    """Return the application's queue. Override this fixture in your ``conftest.py``."""
    message = "brooq_session needs your queue: define a fixture brooq_queue in your conftest.py that returns it"
    pytest.fail(message, pytrace=False)


@pytest.fixture
def brooq_session(brooq_queue: Queue) -> Iterator[Session]:
    """Yield a session whose transaction includes all of the application's writes and is rolled back afterwards."""
    from sqlalchemy_brooq.testing import rolled_back

    with rolled_back(brooq_queue) as session:
        yield session
