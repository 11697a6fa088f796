"""Schedules on running workers: missed ticks and deploys."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Engine

from sqlalchemy_brooq import Schedule
from tests.support.deploys import CAUGHT_UP, deploy
from tests.support.queues import MakeQueue
from tests.support.schedules import add_schedules, downtime, fired, gaps, run_sql
from tests.support.waiting import eventually


def test_workers_share_a_backlog_without_repeating_a_tick(engine: Engine, make_queue: MakeQueue) -> None:
    add_schedules(engine, *(Schedule(name, "t", every="1m", missed="all") for name in "abc"))
    downtime(engine, "700m")

    for _ in range(3):
        make_queue(engine).start()
    eventually(lambda: run_sql(engine, CAUGHT_UP)[0])

    for name in "abc":
        assert len(fired(engine, name)) >= 700
        assert gaps(fired(engine, name)) == {60}


def test_deploys_and_rollbacks(engine: Engine) -> None:
    old, new = (Schedule("s", "t", version, every="1h") for version in (None, "new"))

    def current() -> Any:
        return run_sql(engine, "SELECT payload FROM brooq_schedule WHERE paused")

    deploy(engine, old)
    run_sql(engine, "UPDATE brooq_schedule SET paused = true")
    deploy(engine, new)
    assert current() == ["new"]
    deploy(engine, old)  # an old worker restarts during the deploy
    assert current() == ["new"]
    downtime(engine, "31s")  # the new workers are gone
    deploy(engine, old)
    assert current() == [None]


def test_deploy_keeps_missed_ticks_unless_the_timing_changes(engine: Engine) -> None:
    deploy(engine, Schedule("payload", "t", 1, every="1d"), Schedule("timing", "t", every="1d"))
    downtime(engine, "48h")

    deploy(engine, Schedule("payload", "t", 2, every="1d"), Schedule("timing", "t", every="12h"))

    assert run_sql(engine, "SELECT payload FROM job") == [2]
