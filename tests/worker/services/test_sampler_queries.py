"""The results and the cost of the sampler's queries."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import URL, CompoundSelect, Engine, NullPool, create_engine, text
from sqlalchemy.exc import OperationalError

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.db.sql.common import AnySelect
from sqlalchemy_brooq.models import Job, metadata
from sqlalchemy_brooq.telemetry.metrics import SampleCache, SampleKind
from sqlalchemy_brooq.worker.services.maintenance import Sampler
from tests.support.catalogs import run_sql
from tests.support.databases import Admin, fresh_database
from tests.support.metrics import values
from tests.support.queues import MakeQueue, add_jobs, transactions_on
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


if TYPE_CHECKING:  # its module differs between versions of pytest-postgresql
    from pytest_postgresql.executors import NoopExecutor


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


def test_jobs_are_counted_by_topic_and_state(engine: Engine, sampler: Sampler) -> None:
    insert_jobs(engine, "a", pending=3, processing=2, failed=1, done=5, dead=1)
    insert_jobs(engine, "b", processing=1, canceled=2)

    assert sample_values(sampler, ACTIVE) == {
        ("a", "pending"): 3,
        ("a", "processing"): 2,
        ("a", "failed"): 1,
        ("b", "processing"): 1,
    }
    assert sample_values(sampler, TERMINAL) == {("a", "done"): 5, ("a", "dead"): 1, ("b", "canceled"): 2}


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


def test_age_ignores_jobs_that_are_not_ready(engine: Engine, sampler: Sampler) -> None:
    for topic in ("busy", "later"):
        insert_jobs(engine, topic, processing=1, done=1, dead=1, canceled=1)
    execute(engine, "UPDATE job SET available_at = now() - interval '1 h'")
    add_jobs(engine, Job("later", delay=timedelta(hours=1)))

    assert sample_values(sampler, AGES) == {("later",): 0}


@pytest.mark.parametrize("timestamp", ["-infinity", "infinity", "294276-01-01"])
def test_out_of_range_timestamp_is_tolerated(engine: Engine, sampler: Sampler, timestamp: str) -> None:
    execute(engine, f"INSERT INTO job (topic, available_at) VALUES ('odd', '{timestamp}')")

    assert sample_values(sampler, AGES)["odd",] >= 0


def test_unusual_topic_names_are_found(engine: Engine, sampler: Sampler) -> None:
    topics = ["a", "a-b", "a.b", "a_b", "ab", "z9", "Z", "ünï", "", "0"]
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic) VALUES (:topic)"), [{"topic": topic} for topic in topics])

    assert sample_values(sampler, AGES).keys() == {(topic,) for topic in topics}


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


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "SERIALIZABLE"])
def test_timeout_applies_at_any_isolation_level(database_url: URL, level: Any) -> None:
    engine = create_engine(database_url, isolation_level=level)
    sampler = make_sampler(engine)
    insert_jobs(engine.execution_options(isolation_level="READ COMMITTED"), "t", pending=1)
    assert sample_values(sampler, ACTIVE) == {("t", "pending"): 1}

    with engine.connect().execution_options(isolation_level="READ COMMITTED") as holder, holder.begin():
        holder.execute(text("LOCK TABLE job"))
        assert sampler.sample(ACTIVE, timeout=0.1) is None
    engine.dispose()


def test_unreachable_database_raises(server_url: URL) -> None:
    engine = create_engine(server_url.set(database="brooq_there_is_none"))

    with pytest.raises(OperationalError):
        make_sampler(engine).sample(ACTIVE)
    engine.dispose()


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


def test_table_identity_ignores_how_table_is_resolved(engine: Engine, database_url: URL) -> None:
    other = create_engine(database_url.update_query_dict({"options": "-c search_path=pg_temp,public"}))
    translated = engine.execution_options(schema_translate_map={None: "public"})

    samples = [make_sampler(source).sample(ACTIVE) for source in (engine, other, translated)]

    assert len({sample.table for sample in samples if sample is not None}) == 1
    assert None not in samples
    other.dispose()


def test_table_identity_differs_between_databases(
    engine: Engine, server_url: URL, admin: Admin, migrated: NoopExecutor
) -> None:
    with fresh_database(admin, server_url, template=migrated.template_dbname) as url:  # both tables get the same OID
        other = create_engine(url, poolclass=NullPool)
        first, second = (
            make_sampler(engine).sample(ACTIVE),
            make_sampler(other).sample(ACTIVE),
        )

    assert first is not None
    assert second is not None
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


def test_active_job_queries_use_partial_indexes(
    history_engine: Engine,
) -> None:
    for analyzed in (False, True):
        if analyzed:
            insert_jobs(history_engine, "t", pending=1_000, failed=100, processing=50)
            execute(history_engine, "ANALYZE job")
        counts, ages = (
            generic_plan(history_engine, query()) for query in (stats_sql.active_counts, stats_sql.ready_ages)
        )

        assert "Seq Scan on job" not in counts + ages
        assert "job_ready" in counts
        assert "job_leased" in counts
        assert "job_ready_topic" in ages
        assert count_blocks(history_engine, stats_sql.active_counts()) < 1_200  # of 30,000; each active row, at worst
        assert count_blocks(history_engine, stats_sql.ready_ages()) < 100


def test_age_query_does_not_scan_backlog(engine: Engine) -> None:
    insert_jobs(engine, "t", pending=100_000)
    execute(engine, "ANALYZE job")

    assert count_blocks(engine, stats_sql.ready_ages()) < 100


def count_blocks(engine: Engine, statement: AnySelect | CompoundSelect[*tuple[Any, ...]]) -> int:
    """Return the number of table and index blocks that *statement* reads."""
    with engine.connect() as connection:
        plan = connection.scalar(text(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {compile_sql(statement)}"))
    return int(plan[0]["Plan"]["Shared Hit Blocks"] + plan[0]["Plan"]["Shared Read Blocks"])


def test_paused_topic_does_not_fire_the_backlog_alert(engine: Engine, make_queue: MakeQueue) -> None:
    registry = CollectorRegistry()
    run_sql(engine, "INSERT INTO job (topic, available_at) VALUES ('paused', 'yesterday'), ('late', 'yesterday')")
    with engine.begin() as connection:
        brooq.pause(connection, "paused")

    make_queue(engine, registry=registry).start()

    eventually(lambda: len(values(registry, "brooq_ready_oldest_age_seconds")) == 2)
    ages = values(registry, "brooq_ready_oldest_age_seconds")
    assert ages[("paused",)] == 0
    assert ages[("late",)] > 600
