"""Statements for the doctor: about the server, the table, and what prevents vacuum.

They read catalogs and statistics, and change nothing. Most are plain SQL, since SQLAlchemy has no names for these.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Final

from sqlalchemy import (
    ColumnElement,
    Float,
    Interval,
    Text,
    TextClause,
    bindparam,
    case,
    cast,
    column,
    extract,
    func,
    select,
    table,
    text,
)
from sqlalchemy import bindparam as bind
from sqlalchemy.dialects.postgresql import OID
from sqlalchemy.sql.expression import TableClause, TextualSelect

from sqlalchemy_brooq.db.sql.common import AnySelect, leased
from sqlalchemy_brooq.models import JOB, Job

# Statements that read the table's definition from PostgreSQL's catalog.


_RELATION: Final[TableClause] = table(
    "pg_class", column("oid"), column("relname"), column("relnamespace"), schema="pg_catalog"
)
_NAMESPACE: Final[TableClause] = table("pg_namespace", column("oid"), column("nspname"), schema="pg_catalog")

_BUILDS: Final[TableClause] = table(
    "pg_stat_progress_create_index",
    *map(column, ("relid", "phase", "blocks_done", "blocks_total", "tuples_done", "tuples_total")),
    schema="pg_catalog",
)

#: Each part of the table: its kind, its name, and its definition as PostgreSQL prints it. Parts that PostgreSQL creates
#: by itself are left out: the index of the primary key, the triggers of foreign keys that reference the table, and
#: since version 18 a constraint for each NOT NULL column.
_PARTS: Final = text("""
    WITH job AS (
        SELECT pg_class.* FROM pg_catalog.pg_class JOIN pg_catalog.pg_namespace ON pg_namespace.oid = relnamespace
        WHERE relname = :name
        AND CASE WHEN CAST(:schema AS text) IS NULL THEN pg_table_is_visible(pg_class.oid) ELSE nspname = :schema END
    )
    SELECT 'column' AS kind, attname::text AS name, format_type(atttypid, atttypmod)
        || CASE WHEN attnotnull THEN ' NOT NULL' ELSE '' END
        || coalesce(' DEFAULT ' || pg_get_expr(adbin, adrelid), '') AS definition
    FROM pg_catalog.pg_attribute JOIN job ON attrelid = job.oid
    LEFT JOIN pg_catalog.pg_attrdef ON adrelid = attrelid AND adnum = attnum
    WHERE attnum > 0 AND NOT attisdropped
    UNION ALL
    SELECT 'index', pg_class.relname::text, CASE WHEN indisunique THEN 'UNIQUE ' ELSE '' END
        || substring(pg_get_indexdef(indexrelid) FROM 'USING .*')
        || CASE WHEN indisvalid THEN '' ELSE ' (not valid)' END
    FROM pg_catalog.pg_index JOIN job ON indrelid = job.oid JOIN pg_catalog.pg_class ON pg_class.oid = indexrelid
    WHERE NOT indisprimary
    UNION ALL
    SELECT 'constraint', conname::text, pg_get_constraintdef(pg_constraint.oid)
    FROM pg_catalog.pg_constraint JOIN job ON conrelid = job.oid WHERE contype <> 'n'
    UNION ALL
    SELECT 'trigger', tgname::text, pg_get_triggerdef(pg_trigger.oid)
    FROM pg_catalog.pg_trigger JOIN job ON tgrelid = job.oid WHERE NOT tgisinternal
    UNION ALL
    SELECT 'setting', split_part(setting, '=', 1), split_part(setting, '=', 2)
    FROM job CROSS JOIN LATERAL unnest(reloptions) AS setting
    UNION ALL
    SELECT 'property', property, holds::text
    FROM job CROSS JOIN LATERAL unnest(
        ARRAY['logged', 'row security', 'partitioned'], ARRAY[relpersistence = 'p', relrowsecurity, relkind = 'p']
    ) AS properties (property, holds)
""")


def version_mark(schema: str | None) -> AnySelect:
    """Select the comment of the table ``job``; no row if there is no such table.

    Args:
        schema: The table's schema; ``None`` means that the connection's ``search_path`` finds it. The same below.
    """
    return _of_relation(select(func.obj_description(_RELATION.c.oid, "pg_class")).select_from(_RELATION), schema)


def visible_schema() -> AnySelect:
    """Select the schema in which the connection's ``search_path`` finds the table ``job``; no row if it finds none."""
    return _of_relation(select(_NAMESPACE.c.nspname).select_from(_RELATION), None)


def parts(schema: str | None) -> TextualSelect:
    """Select (kind, name, definition) of each part of the table: columns, indexes, constraints, triggers and
    settings.
    """
    return _PARTS.bindparams(bindparam("name", Job.__tablename__), bindparam("schema", schema, Text)).columns(
        column("kind", Text), column("name", Text), column("definition", Text)
    )


def index_build_progress(schema: str | None) -> AnySelect:
    """Select the progress of an index of the table that is being built: (phase, done, total). No row if there is
    none.
    """
    done = case((_BUILDS.c.blocks_total > 0, _BUILDS.c.blocks_done), else_=_BUILDS.c.tuples_done)
    total = case((_BUILDS.c.blocks_total > 0, _BUILDS.c.blocks_total), else_=_BUILDS.c.tuples_total)
    builds = _BUILDS.join(_RELATION, _RELATION.c.oid == _BUILDS.c.relid)
    return _of_relation(select(_BUILDS.c.phase, done.label("done"), total.label("total")).select_from(builds), schema)


def oid(schema: str | None) -> ColumnElement[Any]:
    """Return the table's OID as an expression; NULL if there is no table."""
    name = Job.__tablename__
    path = name if schema is None else func.concat(func.quote_ident(schema), f".{name}")
    return cast(func.to_regclass(path), OID)


def _of_relation(asked: AnySelect, schema: str | None) -> AnySelect:
    """Limit a query on ``pg_class`` to the table ``job``."""
    here = func.pg_table_is_visible(_RELATION.c.oid) if schema is None else _NAMESPACE.c.nspname == schema
    return asked.join(_NAMESPACE, _NAMESPACE.c.oid == _RELATION.c.relnamespace).where(
        _RELATION.c.relname == Job.__tablename__, here
    )


RIGHTS: Final = ("SELECT", "INSERT", "UPDATE", "DELETE")
"""The privileges that a worker needs on the table."""

_SERVER: Final = """
    SELECT current_setting('server_version') AS version, current_database() AS database, current_user AS role,
           pg_is_in_recovery() AS is_standby, current_setting('default_transaction_read_only') = 'on' AS is_read_only
"""
#: Vacuum can't remove rows that died after the beginning of a transaction which has a snapshot or an id.
_SESSIONS: Final = """
    SELECT pid, usename AS role, application_name AS application, state,
           extract(epoch FROM clock_timestamp() - xact_start)::float AS age
    FROM pg_catalog.pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
    AND (backend_xmin IS NOT NULL OR backend_xid IS NOT NULL) AND clock_timestamp() - xact_start >= :old
    ORDER BY xact_start
"""
#: The sessions of other roles whose queries we have no privilege to read.
_HIDDEN: Final = """
    SELECT count(*) FROM pg_catalog.pg_stat_activity
    WHERE datname = current_database() AND query = '<insufficient privilege>'
"""
_PREPARED: Final = """
    SELECT gid, owner AS role, extract(epoch FROM clock_timestamp() - prepared)::float AS age
    FROM pg_catalog.pg_prepared_xacts
    WHERE database = current_database() AND clock_timestamp() - prepared >= :old ORDER BY prepared
"""
#: With hot_standby_feedback a standby reports its oldest query, and its slot keeps the report while it is disconnected.
_STANDBYS: Final = """
    SELECT slot_name AS name, active, age(xmin) AS transactions
    FROM pg_catalog.pg_replication_slots WHERE xmin IS NOT NULL AND (NOT active OR age(xmin) >= :transactions)
    UNION ALL
    SELECT coalesce(nullif(application_name, ''), pid::text), true, age(backend_xmin)
    FROM pg_catalog.pg_stat_replication WHERE age(backend_xmin) >= :transactions
    ORDER BY 1
"""
_VACUUM: Final = """
    SELECT n_live_tup AS live, n_dead_tup AS dead,
           extract(epoch FROM clock_timestamp() - greatest(last_vacuum, last_autovacuum))::float AS age,
           current_setting('autovacuum') = 'on' AS is_on, current_setting('track_counts') = 'on' AS is_counting,
           EXISTS (SELECT FROM unnest(reloptions) AS option WHERE split_part(option, '=', 1) = 'autovacuum_enabled'
                   AND NOT split_part(option, '=', 2)::boolean) AS is_off_here
    FROM pg_catalog.pg_class JOIN pg_catalog.pg_stat_all_tables ON relid = pg_class.oid WHERE pg_class.oid = :table
"""


def server() -> TextClause:
    """Select the server's version, and the database and role of the connection, and whether it can write."""
    return text(_SERVER)


def table_oid(schema: str | None) -> AnySelect:
    """Select the table's OID; NULL if there is no table. *schema* as for `schema.oid`."""
    return select(oid(schema))


def rights() -> AnySelect:
    """Select for each of `RIGHTS` whether we have it. Parameter: ``table``, the table's OID."""
    table = bind("table", type_=OID)
    return select(*(func.has_table_privilege(table, right).label(right) for right in RIGHTS))


def expired() -> AnySelect:
    """Count the leases that expired more than ``grace`` ago: (topic, jobs, seconds). ``seconds`` is since the first
    one.
    """
    # extract() before the subtraction: PostgreSQL before 17 can't subtract an infinite timestamp.
    age = extract("epoch", func.now()) - extract("epoch", func.min(JOB.c.locked_until))
    ran_out = JOB.c.locked_until < func.now() - bind("grace", type_=Interval)
    return (
        select(JOB.c.topic, func.count().label("jobs"), cast(age, Float).label("seconds"))
        .where(leased(), ran_out)
        .group_by(JOB.c.topic)
        .order_by(JOB.c.topic)
    )


def sessions(old: timedelta) -> TextClause:
    """Select the sessions whose transaction has prevented vacuum for longer than *old*."""
    return text(_SESSIONS).bindparams(bind("old", old, Interval))


def hidden_sessions() -> TextClause:
    """Count the sessions that we have no privilege to look at."""
    return text(_HIDDEN)


def prepared(old: timedelta) -> TextClause:
    """Select the prepared transactions that are older than *old*."""
    return text(_PREPARED).bindparams(bind("old", old, Interval))


def standbys(transactions: int) -> TextClause:
    """Select the standbys that prevent vacuum: disconnected ones, and those with a query older than *transactions*."""
    return text(_STANDBYS).bindparams(transactions=transactions)


def vacuum() -> TextClause:
    """Select the number of dead rows, the age of the last vacuum, and whether autovacuum is on. Parameter:
    ``table``.
    """
    return text(_VACUUM)


def clock() -> AnySelect:
    """Select the server's current time as a Unix time."""
    return select(cast(extract("epoch", func.clock_timestamp()), Float))


def row_estimates(table_oid: int) -> TextClause:
    """Select the planner's row estimate for each state: (state, rows). Empty if the table was never analyzed."""
    return text("""
        SELECT state, (reltuples * frequency)::bigint AS rows
        FROM pg_catalog.pg_class
        JOIN pg_catalog.pg_namespace ON pg_namespace.oid = relnamespace
        JOIN pg_catalog.pg_stats ON schemaname = nspname AND tablename = relname AND attname = 'state' AND NOT inherited
        CROSS JOIN unnest(most_common_vals::text::text[], most_common_freqs) AS common (state, frequency)
        WHERE pg_class.oid = :table AND reltuples > 0
    """).bindparams(table=table_oid)


def foreign_keys(table_oid: int) -> TextClause:
    """Select (table, constraint) of the foreign keys that reference the table, without the copies on partitions."""
    return text("""
        SELECT conrelid::regclass::text AS table, conname AS constraint FROM pg_catalog.pg_constraint
        WHERE contype = 'f' AND confrelid = :table AND conparentid = 0 ORDER BY 1, 2
    """).bindparams(table=table_oid)
