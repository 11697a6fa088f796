"""Retention deletes expired terminal jobs, and nothing else."""

from __future__ import annotations

import logging
from collections import Counter
from datetime import timedelta

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, text

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.db.sql.retention import START_CURSOR, candidates, purge
from sqlalchemy_brooq.states import TERMINAL, JobState
from sqlalchemy_brooq.worker.services.maintenance import states_by_ttl
from tests.support.queues import MakeQueue, add_jobs, count_by_state, fast_config
from tests.support.retention import TTL, insert_old_jobs, make_retention
from tests.support.waiting import eventually


def test_only_terminal_jobs_are_deleted(engine: Engine) -> None:
    for state in JobState:
        insert_old_jobs(engine, state, 25, days=700)
    deleted: Counter[str] = Counter()

    make_retention(engine, deleted=deleted).run_once()

    assert count_by_state(engine) == {"pending": 25, "processing": 25, "failed": 25}
    assert deleted == {"t": 75}


def test_recent_jobs_are_kept(engine: Engine) -> None:
    insert_old_jobs(engine, "done", 5, days=29)

    make_retention(engine).run_once()

    assert count_by_state(engine) == {"done": 5}


def test_referenced_job_is_skipped_and_logged_once(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    ids = insert_old_jobs(engine, "done", 50)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE ref (job_id uuid CONSTRAINT ref_to_job REFERENCES job (id))"))
        connection.execute(text("INSERT INTO ref VALUES (:id)"), {"id": ids[0]})
    deleted: Counter[str] = Counter()
    service = make_retention(engine, deleted=deleted)

    service.run_once()

    with engine.connect() as connection:
        assert connection.execute(text("SELECT id FROM job")).scalars().all() == [ids[0]]
    assert deleted == {"t": 49}
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert len(warnings) == 1
    assert "ref_to_job" in warnings[0]
    assert str(ids[0]) in warnings[0]
    caplog.clear()
    service.run_once()
    assert not caplog.records  # logged only once


def test_ttl_boundary_is_exclusive(engine: Engine) -> None:
    insert_old_jobs(engine, "done", 2)
    parameters = {"ttl": TTL, "chunk_size": 10, **START_CURSOR}

    with engine.begin() as connection:
        first, second = connection.execute(text("SELECT id FROM job ORDER BY id")).scalars()
        connection.execute(text("UPDATE job SET updated_at = now() - CAST(:ttl AS interval)"), parameters)
        assert connection.execute(candidates(TERMINAL), parameters).all() == []

        connection.execute(text("UPDATE job SET updated_at = updated_at - interval '1 microsecond'"))
        assert connection.execute(candidates([JobState.DEAD]), parameters).all() == []
        assert connection.execute(candidates(TERMINAL), parameters).scalars().all() == [first, second]


def test_purge_checks_for_children_again(engine: Engine) -> None:
    parents = insert_old_jobs(engine, "done", 1)
    add_jobs(engine, Job("t", depends_on=parents))

    with engine.begin() as connection:
        assert connection.execute(purge(), {"job_id": parents}).all() == []


def test_states_are_grouped_by_nonzero_ttl() -> None:
    assert states_by_ttl(fast_config()) == {timedelta(days=30): TERMINAL}
    assert states_by_ttl(fast_config(retention_ttl="0")) == {}
    assert states_by_ttl(fast_config(retention_ttl="0", retention_ttl_dead="1d")) == {
        timedelta(days=1): {JobState.DEAD}
    }


def test_purge_rejects_active_states() -> None:
    with pytest.raises(ValueError, match="terminal rows only"):
        candidates([JobState.FAILED])


def test_worker_deletes_expired_jobs(engine: Engine, make_queue: MakeQueue) -> None:
    insert_old_jobs(engine, "done", 30)
    insert_old_jobs(engine, "dead", 30)
    registry = CollectorRegistry()
    queue = make_queue(engine, registry=registry, retention_ttl_dead="0")
    queue.start()

    eventually(lambda: count_by_state(engine) == {"dead": 30})
    eventually(lambda: registry.get_sample_value("brooq_retention_deleted_total", {"topic": "t"}) == 30)
