"""Runs `tests.chaos.fanout` while topics are paused, workers are recycled and killed, and retention deletes jobs.

The run ends when retention has deleted every job, so the audit reads only what triggers and handlers have logged.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.chaos.fanout import BURST, KEY_CONCURRENCY, KEYS, RATE
from tests.support.commands import RunningWorker, render_url
from tests.support.lease_log import LEASE_LOG_DDL, LeaseLog
from tests.support.processes import is_alive
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

PAUSED_TOPICS: Final = ("part", "total")
MAX_JOBS: Final = 60
MIN_RECYCLED: Final = 2

LOG_DDL: Final = """
CREATE TABLE step_call (id serial, job_id uuid, name text, claimed_at timestamptz);
CREATE TABLE collected (job_id uuid, name text, call int);
CREATE TABLE pause_log (topic text, since timestamptz, until timestamptz);

CREATE TABLE job_log (event text, began timestamptz, at timestamptz, LIKE job);
CREATE FUNCTION log_job() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO job_log SELECT
        CASE TG_OP WHEN 'UPDATE' THEN NEW.state ELSE TG_OP END, now(), clock_timestamp(), (coalesce(NEW, OLD)).*;
    RETURN NULL;
END $$;
CREATE TRIGGER log_existence AFTER INSERT OR DELETE ON job FOR EACH ROW EXECUTE FUNCTION log_job();
CREATE TRIGGER log_state AFTER UPDATE OF state ON job FOR EACH ROW EXECUTE FUNCTION log_job();

CREATE TABLE step_log (LIKE brooq_step);
CREATE FUNCTION log_step() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO step_log SELECT NEW.*;
    RETURN NULL;
END $$;
CREATE TRIGGER log_step AFTER INSERT ON brooq_step FOR EACH ROW EXECUTE FUNCTION log_step();

CREATE VIEW enqueued AS SELECT id, topic, (payload ->> 'source')::uuid AS source,
    (meta ->> 'scheduled_at')::timestamptz AS tick FROM job_log WHERE event = 'INSERT';
CREATE VIEW claimed AS SELECT * FROM job_log WHERE event = 'processing';
CREATE VIEW done AS SELECT * FROM job_log WHERE event = 'done';
CREATE VIEW deleted AS SELECT * FROM job_log WHERE event = 'DELETE';
"""


def wrong_fan_out(topic: str, chained: str, expected: int) -> str:
    jobs = f"SELECT count(*) FROM enqueued WHERE topic = '{chained}' AND source = origin.id"
    return f"enqueued AS origin WHERE topic = '{topic}' AND ({jobs}) <> {expected}"


VIOLATIONS: Final = {
    "ticks without exactly one job": (
        "(SELECT tick - lag(tick) OVER (ORDER BY tick) AS gap FROM enqueued) AS ticks WHERE gap <> '1s'"
    ),
    "ticks with missing or extra parts": wrong_fan_out("tick", "part", len(KEYS)),
    "ticks without exactly one total": wrong_fan_out("tick", "total", 1),
    "parts without exactly one receipt": wrong_fan_out("part", "receipt", 1),
    "jobs not done exactly once": "enqueued WHERE (SELECT count(*) FROM done WHERE id = enqueued.id) <> 1",
    "jobs deleted in another state": "deleted WHERE state <> 'done'",
    "totals started before their parts were done": (
        "claimed JOIN done ON claimed.payload -> 'source' = done.payload -> 'source'"
        " WHERE claimed.topic = 'total' AND done.topic = 'part' AND claimed.at < done.at"
    ),
    "recorded steps repeated by a later attempt": (
        "step_call JOIN step_log USING (job_id, name) WHERE claimed_at > created_at"
    ),
    "steps whose recorded result did not reach the total exactly once": (
        "enqueued CROSS JOIN unnest(ARRAY['first', 'second']) AS step WHERE topic = 'part' AND 1 <> ("
        " SELECT count(*) FROM collected JOIN step_log USING (job_id, name)"
        " WHERE job_id = id AND name = step AND data = to_jsonb(call))"
    ),
    "claims during a pause": "claimed JOIN pause_log USING (topic) WHERE began > since AND at < until",
    "orphaned steps": "brooq_step",
    "orphaned dependencies": "brooq_dependency",
}
DISTURBANCES: Final = {
    "parts that failed": "job_log WHERE topic = 'part' AND event = 'failed'",
    "parts that slept": "step_log WHERE name = 'delay'",
    "parts rerun after a kill": "claimed JOIN step_log ON job_id = id WHERE requeues > 0 AND step_log.created_at < at",
    "parts deleted while others ran": "deleted WHERE topic = 'part' AND at < (SELECT max(at) FROM claimed)",
}


def count(engine: Engine, rows: str) -> int:
    with engine.connect() as connection:
        return int(connection.scalar(text(f"SELECT count(*) FROM {rows}")))


@contextmanager
def paused(engine: Engine, topic: str) -> Iterator[None]:
    with Session(engine) as session:
        brooq.pause(session, topic)
        session.commit()
        session.execute(text("INSERT INTO pause_log VALUES (:topic, now())"), {"topic": topic})
        session.commit()
        yield
        session.execute(text("UPDATE pause_log SET until = now() WHERE until IS NULL"))
        brooq.resume(session, topic)
        session.commit()


def is_holding_back(engine: Engine) -> bool:
    """Return whether a live worker has left a ready job of the paused topic alone for several times the TTL."""
    last_tick = "SELECT max(tick) - interval '1s' FROM enqueued"
    jobs = "job JOIN pause_log USING (topic) WHERE until IS NULL AND state = 'pending'"
    return count(engine, f"{jobs} AND greatest(available_at, since) < ({last_tick})") > 0


def kill_worker_after_step(engine: Engine) -> bool:
    """Lock a running job that has recorded a step, so that its worker certainly dies with the lease."""
    holders = text(
        "SELECT split_part(locked_by, ':', 2)::int FROM job"
        " WHERE state = 'processing' AND id IN (SELECT job_id FROM brooq_step) FOR UPDATE SKIP LOCKED"
    )
    with engine.begin() as connection:
        pid = next(filter(is_alive, connection.scalars(holders).all()), 0)
        if pid:
            os.kill(pid, signal.SIGKILL)
            eventually(lambda: not is_alive(pid))
    return bool(pid)


def test_fan_out_survives_pauses_recycling_kills_and_retention(engine: Engine, tmp_path: Path) -> None:
    with engine.begin() as connection:
        connection.execute(text(LOG_DDL + LEASE_LOG_DDL))
    arguments = "tests.chaos.fanout:create_queue", "--processes=2", f"--max-jobs={MAX_JOBS}"

    with RunningWorker(*arguments, cwd=tmp_path, DATABASE_URL=render_url(engine.url)) as supervisor:
        eventually(lambda: count(engine, "done"), message="no job ran")
        for topic in PAUSED_TOPICS:
            with paused(engine, topic):
                eventually(lambda: is_holding_back(engine), message=f"the pause of {topic} held back no job")
            eventually(lambda: kill_worker_after_step(engine))
        eventually(lambda: supervisor.err.count("has retired") >= MIN_RECYCLED)
        with Session(engine) as session, session.begin():
            session.get_one(brooq.Schedule, "tick").paused = True
        eventually(
            lambda: not count(engine, "job"), message="jobs are stranded", progress=lambda: count(engine, "done")
        )
        assert supervisor.end(timeout=60) == 0

    assert {name: found for name, rows in VIOLATIONS.items() if (found := count(engine, rows))} == {}
    assert [name for name, rows in DISTURBANCES.items() if not count(engine, rows)] == []
    parts = LeaseLog(engine, "part")
    assert parts.peak(per_key=True) == KEY_CONCURRENCY
    assert parts.burst(RATE) < BURST + 1
    assert supervisor.err.count("was killed by SIGKILL") >= len(PAUSED_TOPICS)
    assert f"has reached --max-jobs {MAX_JOBS}" in supervisor.err
    assert "deadlock detected" not in supervisor.err
