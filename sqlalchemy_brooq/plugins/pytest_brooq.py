"""The pytest plugin with the fixtures for `sqlalchemy_brooq.testing`.

pytest imports this file in every run wherever the library is installed. So it is outside of the package, whose import
would load SQLAlchemy, and imports the package only for a test that uses a fixture.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

    from sqlalchemy_brooq import Queue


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
