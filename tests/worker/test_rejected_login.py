"""A worker does not wait forever for a login that is rejected. `test_password_rotation` uses a real password."""

from __future__ import annotations

import threading
from typing import Any

import psycopg
import pytest
from sqlalchemy import Engine, event

import sqlalchemy_brooq as brooq
from tests.support.catalogs import run_sql
from tests.support.databases import IN_CURRENT_DATABASE
from tests.support.queues import MakeQueue
from tests.support.waiting import WAIT_TIMEOUT


def test_worker_stops_if_its_login_stays_rejected(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.runtime.group.HEALTH_CHECK_INTERVAL", 0.02)
    queue, is_rotated = make_queue(engine, lease="200ms"), threading.Event()
    queue.register("t", lambda _: None)
    give_up = threading.Timer(WAIT_TIMEOUT, queue.stop)

    @event.listens_for(engine, "do_connect")
    def log_in(*_: Any) -> None:
        if is_rotated.is_set():
            raise psycopg.OperationalError('connection failed: FATAL:  password authentication failed for user "shop"')

    def rotate_password() -> None:
        is_rotated.set()
        others = f"{IN_CURRENT_DATABASE} AND pid <> pg_backend_pid()"
        run_sql(engine.url, f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")

    give_up.start()
    try:
        with pytest.raises(brooq.LifecycleError, match="has rejected the login"):
            queue.run(ready=rotate_password)
    finally:
        give_up.cancel()
