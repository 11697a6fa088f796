"""How long a transaction waits for locks, and whether who holds a job's row waits for it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from sqlalchemy import Engine, text

from sqlalchemy_brooq.db.sql.common import is_blocking_lock_holder, set_lock_timeout
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually

ROW = text("SELECT id FROM job WHERE id = :job_id FOR UPDATE")


def test_a_limit_is_that_of_one_transaction_and_tells_the_one_before(engine: Engine) -> None:
    limit = text("SHOW lock_timeout")
    with engine.connect() as connection:
        connection.execute(text("SET lock_timeout = '7s'"))
        connection.commit()

        assert connection.scalar(set_lock_timeout(), {"limit": "500ms"}) == "7s"
        assert connection.scalar(limit) == "500ms"
        connection.commit()

        assert connection.scalar(limit) == "7s"
        connection.invalidate()


def test_who_holds_a_row_may_wait_for_us(engine: Engine) -> None:
    held, ours, free = ({"job_id": id_} for id_ in insert_jobs(engine, "processing", count=3))
    with ThreadPoolExecutor(1) as pool, engine.connect() as other, engine.connect() as us:
        other.execute(ROW, held)
        us.execute(ROW, ours)
        assert us.scalar(is_blocking_lock_holder(), held) is False

        waiting = pool.submit(other.execute, ROW, ours)

        eventually(lambda: us.scalar(is_blocking_lock_holder(), held))
        assert us.scalar(is_blocking_lock_holder(), free) is False
        us.rollback()
        waiting.result(WAIT_TIMEOUT)
        assert us.scalar(is_blocking_lock_holder(), held) is False
