"""A large backfill in real processes, under crashes, a restart of the server, a pause and a replay."""

from __future__ import annotations

import sys
from pathlib import Path
from statistics import median
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from tests.support.commands import RunningWorker, render_url
from tests.support.local_postgres import LocalPostgres
from tests.support.waiting import eventually, job_row

pytestmark = pytest.mark.slow


ROWS = 200_000
APPLICATION = """
import os
import resource

from sqlalchemy import create_engine, select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import sqlalchemy_brooq as brooq

queue = brooq.Queue(create_engine(os.environ["DATABASE_URL"]))
BUFFERS = text("SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname ~ '^item'")


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"
    id: Mapped[int] = mapped_column(primary_key=True)
    n: Mapped[int]


@queue.task(topic="count", transactional=True)
def count(session: Session) -> None:
    before = session.scalar(BUFFERS)
    items = brooq.current_claim().next_batch(session, select(Item).with_for_update())
    values = {"buffers": session.scalar(BUFFERS) - before, "pid": os.getpid()}
    values["kb"] = int(open("/proc/self/statm").read().split()[1]) * resource.getpagesize() // 1024
    session.execute(text("INSERT INTO batch (buffers, pid, kb) VALUES (:buffers, :pid, :kb)"), values)
    ids = [item.id for item in items]
    session.execute(text("UPDATE item SET n = n + 1 WHERE id = ANY(:ids)"), {"ids": ids})
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_every_row_is_written_once(postgres_server: LocalPostgres, tmp_path: Path) -> None:
    url = postgres_server.url()
    migrate(url)
    engine = create_engine(url, poolclass=NullPool)
    (tmp_path / "app.py").write_text(APPLICATION)
    variables: dict[str, Any] = {
        "DATABASE_URL": render_url(url),
        "QUEUE_LEASE": "3s",
        "QUEUE_REAPER_PERIOD": "100ms",
        "QUEUE_BACKOFF_BASE": "100ms",
    }
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE batch (id serial, buffers int, pid int, kb int)"))
        connection.execute(text("CREATE TABLE item (id int PRIMARY KEY, n int DEFAULT 0)"))
        connection.execute(text(f"INSERT INTO item SELECT generate_series(1, {ROWS}); ANALYZE item"))
        job_id = brooq.enqueue(connection, brooq.Job("count")).id

    def query(sql: str) -> list[Any]:
        with engine.connect() as connection:
            return list(connection.execute(text(sql)))

    def count_batches() -> int:
        return len(query("SELECT FROM batch"))

    def wait_for_batches(count: int) -> None:
        target = count_batches() + count
        eventually(lambda: count_batches() >= target)

    for _ in range(2):
        with RunningWorker("app:queue", cwd=tmp_path, **variables):  # ends with SIGKILL
            wait_for_batches(10)

    with RunningWorker("app:queue", cwd=tmp_path, **variables) as worker:
        wait_for_batches(10)
        postgres_server.kill()
        postgres_server.start()
        wait_for_batches(10)

        with engine.begin() as connection:
            brooq.pause(connection, "count")
        eventually(lambda: job_row(engine, job_id)["state"] == "pending")
        assert query("SELECT sum(n) FROM item")[0][0] < ROWS
        with engine.begin() as connection:
            brooq.resume(connection, "count")
        wait_for_batches(10)

        with engine.begin() as connection:
            assert brooq.cancel(connection, job_id)
            job_id = brooq.replay(connection, job_id).id
        wait_for_batches(5)
        assert worker.end() == 0

    with RunningWorker("app:queue", "--burst", cwd=tmp_path, **variables) as worker:
        eventually(lambda: worker.process.poll() is not None, message="the backfill stalled", progress=count_batches)
        assert worker.process.returncode == 0
        assert "Traceback" not in worker.out + worker.err

    row = job_row(engine, job_id)
    assert (row["state"], row["progress"]["done"]) == ("done", ROWS)
    assert query("SELECT n, count(*) FROM item GROUP BY n") == [(1, ROWS)]
    batches = query("SELECT * FROM batch ORDER BY id")
    assert max(batch.buffers for batch in batches[-2:]) <= 2 * batches[0].buffers  # the very last one is empty
    memory = [batch.kb for batch in batches if batch.pid == batches[-1].pid]
    assert len(memory) > 50
    assert median(memory[-10:]) - median(memory[10:20]) < 5_000
