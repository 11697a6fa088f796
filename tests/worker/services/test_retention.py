"""Retention deletes expired terminal jobs, and nothing else."""

from __future__ import annotations

import itertools
import logging
from collections import Counter
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import URL, Engine, create_engine, text

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.db.sql.retention import START_CURSOR, candidates, purge
from sqlalchemy_brooq.producer import api
from sqlalchemy_brooq.states import TERMINAL, JobState
from sqlalchemy_brooq.worker.services import maintenance
from sqlalchemy_brooq.worker.services.maintenance import Retention, states_by_ttl
from tests.support.graphs import edges, end, statuses
from tests.support.queues import MakeQueue, add_jobs, count_by_state, count_rows, fast_config, transactions_on
from tests.support.waiting import eventually

TTL = timedelta(days=30)


def insert_old_jobs(engine: Engine, state: str, count: int, days: int = 60) -> list[UUID]:
    lease = "'w', now(), now()" if state == "processing" else "NULL, NULL, NULL"
    with engine.begin() as connection:
        rows = connection.execute(
            text(
                "INSERT INTO job (topic, state, updated_at, locked_by, locked_until, claimed_at)"
                f" SELECT 't', :state, now() - make_interval(days => :days, mins => n), {lease}"
                " FROM generate_series(1, :count) n RETURNING id"
            ),
            {"state": state, "days": days, "count": count},
        )
        return [id_ for (id_,) in rows][::-1]  # oldest first


def make_retention(engine: Engine, batch: int = 10, deleted: Counter[str] | None = None, **settings: Any) -> Retention:
    counts = Counter[str]() if deleted is None else deleted

    def count(topic: str, number: int) -> None:
        counts[topic] += number

    return Retention(transactions_on(engine), fast_config(retention_batch=batch, **settings), count)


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


@pytest.fixture
def single_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "MAX_CHUNKS", 1)


def test_replay_is_kept_as_long_as_original(engine: Engine) -> None:
    (original,) = insert_old_jobs(engine, "dead", 1)
    with engine.begin() as connection:
        replay = api.replay(connection, original)
        connection.execute(
            text("UPDATE job SET state = 'done', updated_at = now() - interval '50 days' WHERE id <> :id"),
            {"id": original},
        )

    make_retention(engine, retention_ttl_dead="0").run_once()

    with engine.begin() as connection:
        assert api.replay(connection, original) == (replay.id, False)
    make_retention(engine).run_once()
    make_retention(engine).run_once()
    assert count_by_state(engine) == {}


@pytest.mark.extended
def test_job_with_locked_reference_is_skipped(engine: Engine) -> None:
    ids = insert_old_jobs(engine, "done", 5)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE ref (job_id uuid REFERENCES job (id) ON DELETE CASCADE)"))
        connection.execute(text("INSERT INTO ref SELECT unnest(CAST(:ids AS uuid[]))"), {"ids": ids})

    with engine.begin() as other:
        other.execute(text("UPDATE ref SET job_id = job_id WHERE job_id = :id"), {"id": ids[2]})
        other.execute(text("SELECT 1 FROM ref WHERE job_id = :id FOR UPDATE"), {"id": ids[2]})
        make_retention(engine).run_once()
        with engine.connect() as connection:
            assert connection.execute(text("SELECT id FROM job")).scalars().all() == [ids[2]]


@pytest.mark.extended
def test_purge_skips_locked_rows(engine: Engine) -> None:
    protected, free = insert_old_jobs(engine, "done", 2)
    parameters = {"ttl": TTL, "chunk_size": 10, **START_CURSOR}

    with engine.begin() as other, engine.connect() as connection:
        other.execute(text("UPDATE job SET topic = 'held' WHERE id = :id"), {"id": protected})
        connection.execute(text("SET LOCAL lock_timeout = '10ms'"))
        assert connection.execute(candidates(TERMINAL), parameters).scalars().all() == [free]


@pytest.mark.extended
def test_dependencies_and_steps_do_not_outlive_their_job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "SWEEP_CHUNK_SIZE", 1)
    kept, by_hand, _ = add_jobs(engine, *(Job(topic, after=[Job("t")]) for topic in ("kept", "by-hand", "old")))
    retention = make_retention(engine)
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO brooq_step SELECT job_id, 'step', '1' FROM brooq_dependency"))
        connection.execute(text("UPDATE job SET state = 'done', updated_at = '2000-01-01' WHERE topic = 'old'"))
        connection.execute(text("DELETE FROM job WHERE topic = 'by-hand'"))

    for expected in ({kept, by_hand}, {kept}):
        retention.run_once()
        assert {child for child, *_ in edges(engine)} == expected
        assert count_rows(engine, "brooq_step") == len(expected)


@pytest.mark.extended
def test_cursor_breaks_ties_by_id(engine: Engine) -> None:
    insert_old_jobs(engine, "done", 3)

    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET updated_at = now() - interval '60 days'"))
        rows = connection.execute(candidates(TERMINAL), {"ttl": TTL, "chunk_size": 10, **START_CURSOR}).all()
        after = {"after_at": rows[1].updated_at, "after_id": rows[1].id}
        assert connection.execute(candidates(TERMINAL), {"ttl": TTL, "chunk_size": 10, **after}).all() == rows[2:]

    assert [row.id for row in rows] == sorted(row.id for row in rows)


@pytest.mark.extended
@pytest.mark.parametrize(
    "plan",
    [
        "enable_seqscan=off -c enable_hashjoin=off -c enable_mergejoin=off",
        "enable_nestloop=off -c enable_material=off",
    ],
)
@pytest.mark.usefixtures("single_batch")
def test_batch_size_holds_under_any_plan(database_url: URL, engine: Engine, plan: str) -> None:
    ids = insert_old_jobs(engine, "done", 60)
    tuned_engine = create_engine(database_url, connect_args={"options": f"-c {plan}"})

    make_retention(tuned_engine, batch=7).run_once()

    tuned_engine.dispose()
    with engine.connect() as connection:
        assert set(connection.execute(text("SELECT id FROM job")).scalars()) == set(ids[7:])


@pytest.mark.extended
def test_long_iteration_logs_progress_and_pauses(
    engine: Engine, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq")
    monkeypatch.setattr(maintenance, "time", SimpleNamespace(monotonic=itertools.count(step=5).__next__))
    insert_old_jobs(engine, "done", 101)

    make_retention(engine, batch=1, retention_period="1m").run_once()

    assert caplog.messages[0] == "retention: deleted 6 (in progress)"
    assert 10 <= len(caplog.messages) <= 20
    assert caplog.messages[-2:] == [
        "retention: paused after 100 batches, resuming in 1 s. Raise QUEUE_RETENTION_BATCH to delete faster.",
        "retention: deleted 100 (t: 100)",
    ]


@pytest.mark.extended
@pytest.mark.parametrize(
    "protection",
    [
        "ALTER TABLE ref ADD FOREIGN KEY (id) REFERENCES job DEFERRABLE INITIALLY DEFERRED",
        "CREATE CONSTRAINT TRIGGER keep AFTER DELETE ON job INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION keep()",
        "CREATE TRIGGER keep BEFORE DELETE ON job FOR EACH ROW EXECUTE FUNCTION keep()",
    ],
    ids=["deferred foreign key", "deferred trigger", "trigger returning NULL"],
)
def test_worker_gets_past_protected_jobs(
    engine: Engine, make_queue: MakeQueue, protection: str, caplog: pytest.LogCaptureFixture
) -> None:
    ids = insert_old_jobs(engine, "done", 50)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE ref (id uuid)"))
        connection.execute(text("INSERT INTO ref SELECT unnest(CAST(:ids AS uuid[]))"), {"ids": ids[:15]})
        connection.execute(
            text(
                "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
                " IF old.id NOT IN (TABLE ref) THEN RETURN old; ELSIF tg_when = 'BEFORE' THEN RETURN NULL; END IF;"
                f" RAISE 'kept'; END $$; {protection}"
            )
        )

    make_queue(engine, retention_batch=10).start()

    eventually(lambda: count_by_state(engine) == {"done": 15})
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.extended
def test_worker_catches_up_from_cursor_of_each_ttl(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "MAX_CHUNKS", 3)
    ids = insert_old_jobs(engine, "done", 5)
    insert_old_jobs(engine, "dead", 5, days=90)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE ref (job_id uuid REFERENCES job (id))"))
        connection.execute(text("INSERT INTO ref SELECT unnest(CAST(:ids AS uuid[]))"), {"ids": ids[:4]})

    make_queue(engine, retention_batch=1, retention_ttl_dead="40d").start()

    eventually(lambda: count_by_state(engine) == {"done": 4})


@pytest.mark.extended
def test_stop_takes_effect_after_current_batch(engine: Engine) -> None:
    insert_old_jobs(engine, "done", 5)
    service: Retention = Retention(transactions_on(engine), fast_config(retention_batch=1), lambda *_: service.stop())

    service.run_once()

    assert count_by_state(engine) == {"done": 4}


@pytest.mark.extended
def test_parents_are_kept_while_a_child_needs_them(engine: Engine) -> None:
    done, dead = insert_old_jobs(engine, "done", 1) + insert_old_jobs(engine, "dead", 1)
    (child,) = add_jobs(engine, Job("t", depends_on=[done], after=[dead]))

    for state, expected in (("pending", ["done", "dead"]), ("dead", ["done", "deleted"]), ("done", ["deleted"] * 2)):
        end(engine, state, child)
        make_retention(engine).run_once()
        assert statuses(engine, done, dead) == expected
