"""Fixtures for tests of the worker's services."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from sqlalchemy import URL, Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.producer import notify
from tests.support.queues import MakeQueue
from tests.support.recording import Notifications, capture_notifications


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    """A queue whose topic ``receiver`` waits three hours for the message ``m``."""
    queue = make_queue(engine)
    queue.register("receiver", lambda claim: [claim.receive("m", timeout="3h")], keep_result=True)
    return queue


@pytest.fixture
def notifications(database_url: URL) -> Iterator[Notifications]:
    with capture_notifications(database_url) as notifications:
        yield notifications


@pytest.fixture
def long_throttle(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the throttle interval, so that tests do not depend on timing."""
    monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 600.0)
