"""Inspect the system catalogs."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import URL, Connection, Engine, NullPool, create_engine, inspect, text

from sqlalchemy_brooq import metadata
from sqlalchemy_brooq.db.schema import schema_state, table_differences
from sqlalchemy_brooq.models import library_tables

LIBRARY_TABLES: Final = {table.name for table in library_tables()}

#: All objects that a migration might create.
_CONTENTS: Final = text("""
    WITH own AS (SELECT oid, nspname FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema')
    SELECT 'relation', relname::text FROM pg_class WHERE relnamespace IN (SELECT oid FROM own)
    UNION ALL SELECT 'type', typname FROM pg_type WHERE typnamespace IN (SELECT oid FROM own)
    UNION ALL SELECT 'function', proname FROM pg_proc WHERE pronamespace IN (SELECT oid FROM own)
    UNION ALL SELECT 'constraint', conname FROM pg_constraint WHERE connamespace IN (SELECT oid FROM own)
    UNION ALL SELECT 'trigger', tgname FROM pg_trigger
    UNION ALL SELECT 'event trigger', evtname FROM pg_event_trigger
    UNION ALL SELECT 'extension', extname FROM pg_extension
    UNION ALL SELECT 'schema', nspname FROM own
    UNION ALL SELECT 'comment', description FROM pg_description WHERE objoid IN (
        SELECT oid FROM pg_class WHERE relnamespace IN (SELECT oid FROM own))
    ORDER BY 1, 2""")

#: The complete definition of the job table.
_CATALOG: Final = {
    "columns": """
        SELECT attnum, attname, format_type(atttypid, atttypmod), attnotnull, attstorage, attcollation, attidentity,
               pg_get_expr(adbin, adrelid), col_description(attrelid, attnum)
        FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
        WHERE attrelid = 'job'::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum""",
    "indexes": "SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = 'job'::regclass ORDER BY 1",
    "constraints": """
        SELECT conname, contype, convalidated, pg_get_constraintdef(oid) FROM pg_constraint
        WHERE conrelid = 'job'::regclass ORDER BY 1""",
    "table": """
        SELECT array(SELECT unnest(reloptions) ORDER BY 1), relkind, relpersistence, obj_description(oid, 'pg_class')
        FROM pg_class WHERE oid = 'job'::regclass""",
    "triggers": "SELECT tgname FROM pg_trigger WHERE tgrelid = 'job'::regclass ORDER BY 1",
}


def list_objects(engine: Engine) -> list[tuple[str, str]]:
    """Return the kind and the name of everything in the database."""
    with engine.connect() as connection:
        return [(kind, name) for kind, name in connection.execute(_CONTENTS)]


def catalog(connection: Connection) -> dict[str, list[tuple[Any, ...]]]:
    """Return the definition of the job table on the connection's ``search_path``."""
    return {part: [tuple(row) for row in connection.execute(text(query))] for part, query in _CATALOG.items()}


def models_catalog(engine: Engine) -> dict[str, list[tuple[Any, ...]]]:
    """Return the `catalog` of a temporary job table created from the model."""
    metadata.create_all(engine)
    with engine.connect() as connection:
        found = catalog(connection)
    metadata.drop_all(engine)
    return found


def drift(connection: Connection, schema: str | None = None) -> list[str]:
    """Return the differences between the job table and its definition, or the reason why it cannot be compared."""
    state = schema_state(connection, schema)
    return [state.problem] if state.problem else list(map(str, table_differences(connection, state.schema)))


def tables(database: Engine | URL, schema: str | None = None) -> set[str]:
    """Return the names of all tables in a schema."""
    return set(inspect(_engine(database)).get_table_names(schema=schema))


def run_sql(database: Engine | URL, sql: str) -> None:
    """Execute *sql* in autocommit mode."""
    with _engine(database).connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql(sql)


def _engine(database: Engine | URL) -> Engine:
    return create_engine(database, poolclass=NullPool) if isinstance(database, URL) else database
