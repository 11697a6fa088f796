"""The scheduler on a server that restarts."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, text

from sqlalchemy_brooq.migrations import migrate
from tests.support.commands import RunningWorker, render_url
from tests.support.deploys import SCHEDULED_APP
from tests.support.local_postgres import LocalPostgres
from tests.support.schedules import fired, gaps, run_sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_every_tick_has_one_job_despite_kills_and_a_restart(postgres_server: LocalPostgres, tmp_path: Path) -> None:
    migrate(postgres_server.url())
    engine = create_engine(postgres_server.url(), poolclass=NullPool)
    (tmp_path / "app.py").write_text(SCHEDULED_APP)

    def wait_for_ticks() -> None:
        count = len(fired(engine))
        eventually(lambda: len(fired(engine)) > count + 1)

    with ExitStack() as stack:
        workers = [
            stack.enter_context(
                RunningWorker("app:queue", cwd=tmp_path, DATABASE_URL=render_url(engine.url), PGAPPNAME=n)
            )
            for n in "012"
        ]
        connected = "SELECT DISTINCT application_name FROM pg_stat_activity"
        eventually(lambda: set(run_sql(engine, connected)) >= set("012"))
        wait_for_ticks()
        with engine.begin() as holder:  # stops a worker between inserting a job and advancing the schedule
            holder.execute(text("LOCK brooq_schedule IN SHARE MODE"))
            waiting = f"{connected} WHERE wait_event_type = 'Lock'"
            workers.pop(int(eventually(lambda: run_sql(engine, waiting))[0])).kill()
        wait_for_ticks()
        postgres_server.kill()
        postgres_server.start()
        wait_for_ticks()
        workers[0].kill()
        wait_for_ticks()

    assert gaps(fired(engine)) == {1}
