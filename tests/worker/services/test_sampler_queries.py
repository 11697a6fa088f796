"""The results and the cost of the sampler's queries."""

from __future__ import annotations

from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import URL, CompoundSelect, Engine, create_engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.db.sql.common import AnySelect
from sqlalchemy_brooq.models import Job, metadata
from sqlalchemy_brooq.telemetry.metrics import SampleCache, SampleKind
from sqlalchemy_brooq.worker.services.maintenance import Sampler
from tests.support.catalogs import run_sql
from tests.support.metrics import values
from tests.support.queues import MakeQueue, add_jobs, transactions_on
from tests.support.waiting import eventually

AGES, ACTIVE, TERMINAL = SampleKind.READY_AGES, SampleKind.ACTIVE_COUNTS, SampleKind.TERMINAL_COUNTS


def make_sampler(engine: Engine) -> Sampler:
    return Sampler(transactions_on(engine), SampleCache())


@pytest.fixture
def sampler(engine: Engine) -> Sampler:
    return make_sampler(engine)


def execute(engine: Engine, *statements: str) -> None:
    with engine.begin() as connection:
        for statement in statements:
            connection.execute(text(statement))


def sample_values(sampler: Sampler, kind: SampleKind) -> dict[tuple[str, ...], float]:
    sample = sampler.sample(kind)
    assert sample is not None
    return dict(sample.values)


def insert_jobs(engine: Engine, topic: str, **states: int) -> None:
    """Insert the given number of jobs in each state."""
    for state, count in states.items():
        execute(
            engine,
            f"INSERT INTO job (topic, state, locked_by, locked_until, claimed_at) SELECT '{topic}', '{state}', 'w',"
            f" now() + interval '1 h', now() FROM generate_series(1, {count})",
        )


@pytest.mark.extended
def test_age_covers_all_priorities(engine: Engine, sampler: Sampler) -> None:
    add_jobs(engine, *(Job("a", priority=priority) for priority in range(-2, 3)), Job("b"), Job("b"))
    execute(
        engine,
        "UPDATE job SET available_at = now() - interval '100 s' WHERE topic = 'a' AND priority = -1",
        "UPDATE job SET available_at = now() - interval '10 s', state = 'failed' WHERE topic = 'a' AND priority = 2",
        "INSERT INTO job (topic, priority) VALUES ('a', -1)",
    )

    ages = sample_values(sampler, AGES)

    assert 100 <= ages["a",] < 110
    assert 0 <= ages["b",] < 10


@pytest.mark.extended
def test_timeout_returns_none_and_does_not_leak_setting(database_url: URL) -> None:
    single = create_engine(database_url, pool_size=1, max_overflow=0)
    other = create_engine(database_url)
    sampler = make_sampler(single)

    with other.begin() as holder:
        holder.execute(text("LOCK TABLE job"))
        assert sampler.sample(ACTIVE, timeout=0.1) is None

    assert sampler.sample(ACTIVE) is not None
    with single.connect() as connection:
        assert connection.scalar(text("SHOW statement_timeout")) == "0"
    single.dispose()
    other.dispose()


@pytest.mark.extended
def test_table_identity_differs_between_schemas(engine: Engine) -> None:
    execute(engine, 'CREATE SCHEMA "o\'Brien ""2"" %"')
    tenant = engine.execution_options(schema_translate_map={None: 'o\'Brien "2" %'})
    metadata.create_all(tenant)
    insert_jobs(engine, "t", pending=1)

    first, second = (
        make_sampler(engine).sample(ACTIVE),
        make_sampler(tenant).sample(ACTIVE),
    )

    assert first is not None
    assert second is not None
    assert first.values == {("t", "pending"): 1}
    assert second.values == {}
    assert first.table != second.table


# -- query cost


def compile_sql(statement: AnySelect | CompoundSelect[*tuple[Any, ...]]) -> str:
    return str(statement.compile(create_engine("postgresql+psycopg://")))


def generic_plan(engine: Engine, statement: AnySelect | CompoundSelect[*tuple[Any, ...]]) -> str:
    """Return the generic plan of *statement*."""
    with engine.begin() as connection:
        connection.execute(text("SET LOCAL plan_cache_mode = force_generic_plan"))
        connection.execute(text(f"PREPARE q AS {compile_sql(statement)}"))
        plan = connection.execute(text("EXPLAIN EXECUTE q")).scalars().all()
        connection.execute(text("DEALLOCATE q"))
    return "\n".join(plan)


@pytest.mark.extended
def test_active_job_queries_use_partial_indexes(
    history_engine: Engine,
) -> None:
    for analyzed in (False, True):
        if analyzed:
            insert_jobs(history_engine, "t", pending=1_000, failed=100, processing=50)
            execute(history_engine, "ANALYZE job")
        counts, ages = (
            generic_plan(history_engine, query()) for query in (stats_sql.active_counts, stats_sql.unexcused_ages)
        )

        assert "Seq Scan on job" not in counts + ages
        assert "job_ready" in counts
        assert "job_leased" in counts
        assert "job_ready_topic" in ages
        assert count_blocks(history_engine, stats_sql.active_counts()) < 1_200  # of 30,000; each active row, at worst
        assert count_blocks(history_engine, stats_sql.unexcused_ages()) < 100


def count_blocks(engine: Engine, statement: AnySelect | CompoundSelect[*tuple[Any, ...]]) -> int:
    """Return the number of table and index blocks that *statement* reads."""
    with engine.connect() as connection:
        plan = connection.scalar(text(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {compile_sql(statement)}"))
    return int(plan[0]["Plan"]["Shared Hit Blocks"] + plan[0]["Plan"]["Shared Read Blocks"])


def test_only_a_pause_or_a_short_hold_silences_the_backlog_alert(engine: Engine, make_queue: MakeQueue) -> None:
    registry = CollectorRegistry()
    for topic, minutes in {"paused": 61, "late": 11, "held": 59, "held_too_long": 61}.items():
        run_sql(engine, f"INSERT INTO job (topic, available_at) VALUES ('{topic}', now() - interval '{minutes} min')")
    run_sql(engine, "INSERT INTO brooq_hold SELECT topic, now() + interval '5 min' FROM job WHERE topic <> 'late'")
    with engine.begin() as connection:
        brooq.pause(connection, "paused")

    make_queue(engine, registry=registry).start()

    eventually(lambda: len(values(registry, "brooq_ready_oldest_age_seconds")) == 4)
    ages = values(registry, "brooq_ready_oldest_age_seconds")
    assert ages[("paused",)] == ages[("held",)] == 0
    assert ages[("held_too_long",)] > 3600
    assert ages[("late",)] > 600
