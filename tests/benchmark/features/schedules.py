"""Many schedules that are due at once, the cost of an idle check, and the punctuality of a tick."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from datetime import timedelta

from sqlalchemy import NullPool, create_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.sql.schedules import next_due
from tests.benchmark.child import spawn
from tests.benchmark.features import FeatureTrial, Figure, scenario
from tests.benchmark.server import Database
from tests.benchmark.tasks import TOPIC, RunWorker
from tests.benchmark.trial import temporary_progress
from tests.support.plans import explain


def _idle_buffers(database: Database) -> int:
    database.vacuum_and_checkpoint()
    check = next_due(timedelta(seconds=1))
    with create_engine(database.url, poolclass=NullPool).begin() as connection:
        return min(explain(connection, check, {"names": [TOPIC]}, "auto").buffers for _ in range(2))


def _resident_kilobytes(pid: int) -> int:
    return int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(pid)]))


def _fire(trial: FeatureTrial, count: int) -> tuple[float, float, int]:
    """Return the seconds to fire *count* schedules, the peak MB of a worker, and the buffers of a check afterwards."""
    with trial.database() as database, temporary_progress(1) as progress:
        database.execute(
            "INSERT INTO brooq_schedule (name, topic, cron, timezone, fired_until)"
            " SELECT 'digest:' || n, 'digest', to_char(now() AT TIME ZONE 'Europe/Berlin', 'MI HH24 * * *'),"
            f" 'Europe/Berlin', now() - interval '2h' FROM generate_series(1, {count}) n"
        )
        database.vacuum_and_checkpoint()
        with spawn(trial.contestant, RunWorker(database.url, progress.path, 1), 2) as workers:
            started, peak = time.monotonic(), 0
            for worker in workers:
                worker.start()
            while database.has_rows("SELECT 1 FROM brooq_schedule WHERE due_at <= now()"):
                assert time.monotonic() < started + 90, "the schedules were not fired in time"
                time.sleep(0.5)
                peak = max(peak, *(_resident_kilobytes(worker.pid) for worker in workers))
            seconds = time.monotonic() - started
        assert database.has_rows(f"SELECT 1 FROM job HAVING count(*) = {count}")
        return seconds, peak / 1_024, _idle_buffers(database)


def _tick_delays(trial: FeatureTrial, count: int) -> list[float]:
    delays: list[float] = []
    with trial.database() as database:
        queue = brooq.Queue(create_engine(database.url, poolclass=NullPool))
        queue.register(TOPIC, lambda claim: delays.append(time.time() - claim.scheduled_at.timestamp()), every="1s")
        with queue:
            time.sleep(count + 2)
    return delays[1:]  # the worker is still starting at the first tick


@scenario
def schedules(trial: FeatureTrial) -> Iterator[Figure]:
    count = trial.scaled(100_000)
    _, _, base_buffers = _fire(trial, 10)
    _, base_memory, _ = _fire(trial, count // 10)
    seconds, memory, buffers = _fire(trial, count)
    yield Figure(f"seconds to fire {count:,} schedules on two workers", seconds, at_most=60)
    yield Figure("peak memory ÷ that for a tenth as many", memory / base_memory, at_most=1.2)
    yield Figure("buffers of an idle check ÷ those for ten schedules", buffers / base_buffers, at_most=3)
    delays = _tick_delays(trial, trial.scaled(10, minimum=2))
    yield Figure("ms from a tick to its handler, at most", max(delays) * 1_000, at_most=100)
