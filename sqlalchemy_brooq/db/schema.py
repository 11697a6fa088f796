"""Checks whether the table ``job`` exists, was made by this library, and has the revision that this version needs.

The table's comment contains the revision (the "version mark"). This module only reads; the package ``migrations``
changes the table, and a worker never imports it.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from typing import Any, Final

from sqlalchemy import Column, Connection, DefaultClause, func, select
from sqlalchemy.dialects import postgresql

from sqlalchemy_brooq.db.sql.catalog import parts, version_mark
from sqlalchemy_brooq.errors import SchemaMismatch
from sqlalchemy_brooq.models import JOB, REVISION, STORAGE_PARAMETERS, VERSION_MARK

# The parts of the table ``job`` as PostgreSQL prints them, to find out what was changed in a database.
#
# PostgreSQL 14 to 18 print them alike. A test compares this module with a table that the revisions have made.


Part = tuple[str, str]
"""The kind and the name of a part of the table, for example ``('index', 'job_ready')``."""

_READY: Final = "(state = ANY (ARRAY['pending'::text, 'failed'::text]))"
_INDEXES: Final = {
    "job_ready": f"USING btree (priority DESC, available_at, id) WHERE ({_READY} AND (priority >= '-2'::integer))",
    "job_ready_topic": f"USING btree (topic, priority DESC, available_at, id) WHERE {_READY}",
    "job_idempotency": "UNIQUE USING btree (topic, idempotency_key) WHERE (idempotency_key IS NOT NULL)",
    "job_leased": "USING btree (locked_until) WHERE ((state = 'processing'::text) AND (locked_until IS NOT NULL))",
    "job_terminal": (
        "USING btree (updated_at) WHERE (state = ANY (ARRAY['done'::text, 'dead'::text, 'canceled'::text]))"
    ),
}
_CONSTRAINTS: Final = {
    "job_pkey": "PRIMARY KEY (id)",
    "job_state": (
        "CHECK ((state = ANY (ARRAY['pending'::text, 'processing'::text, 'failed'::text, 'done'::text, 'dead'::text,"
        " 'canceled'::text])))"
    ),
    "job_priority": "CHECK (((priority >= '-2'::integer) AND (priority <= 2)))",
    "job_lease": (
        "CHECK (((state <> 'processing'::text) OR ((locked_by IS NOT NULL) AND (locked_until IS NOT NULL)"
        " AND (claimed_at IS NOT NULL))))"
    ),
}
_PROPERTIES: Final = {"logged": "true", "row security": "false", "partitioned": "false"}


def _printed(column: Column[Any]) -> str:
    """Return a column of the model as PostgreSQL prints it."""
    type_ = column.type.compile(postgresql.dialect()).lower()  # type: ignore[no-untyped-call] # SQLAlchemy's
    default = column.server_default
    return (
        type_
        + ("" if column.nullable else " NOT NULL")
        + (f" DEFAULT {default.arg}" if isinstance(default, DefaultClause) else "")
    )


@cache
def expected_definitions() -> Mapping[Part, str]:
    """Return all parts of this version's table as PostgreSQL prints them."""
    kinds = {
        "column": {column.name: _printed(column) for column in JOB.columns},
        "index": _INDEXES,
        "constraint": _CONSTRAINTS,
        "setting": STORAGE_PARAMETERS,
        "property": _PROPERTIES,
    }
    return {(kind, name): printed for kind, named in kinds.items() for name, printed in named.items()}


@dataclass(frozen=True, slots=True)
class Difference:
    """A part of a table that differs from this version's."""

    kind: str
    name: str
    ours: str | None
    """The part as this version creates it, or ``None`` if this version has no such part."""
    found: str | None
    """The part as it was found, or ``None`` if it is missing."""

    def __str__(self) -> str:
        if self.found is None:
            return f"the {self.kind} {self.name} is missing, which is {self.ours}"
        if self.ours is None:
            return f"the {self.kind} {self.name} isn't sqlalchemy-brooq's: {self.found}"
        return f"the {self.kind} {self.name} is {self.found}, and should be {self.ours}"


def differences(found: Mapping[Part, str]) -> list[Difference]:
    """Return the differences between the parts that were *found* and this version's."""
    ours = expected_definitions()
    return [
        Difference(*part, ours.get(part), found.get(part))
        for part in sorted({*ours, *found})
        if ours.get(part) != found.get(part)
    ]


REVISIONS: Final = ("brooq0001",)
"""All revisions that this version knows, oldest first. The last one is the model's."""
VERSIONS: Final = "sqlalchemy_brooq:migrations/versions"
"""The location of the first revision for alembic's ``version_locations``. Each later one has a folder below it."""


class SchemaStatus(StrEnum):
    """The result of comparing the table in the database with what this version needs."""

    MISSING = "missing"
    """There is no table ``job``."""
    FOREIGN = "foreign"
    """There is a table or view ``job``, but its comment has no version mark."""
    OLDER = "older"
    CURRENT = "current"
    NEWER = "newer"
    """The version mark names a revision that this version doesn't know."""


@dataclass(frozen=True, slots=True)
class SchemaState:
    """The table ``job`` as found in a database."""

    verdict: SchemaStatus
    revision: str | None = None
    """The revision in the version mark, or ``None`` if there is no mark."""
    schema: str | None = None
    """The schema that was searched; ``None`` means where ``job`` leads on that connection."""

    @property
    def found(self) -> str:
        """What was found, as a part of a sentence for messages."""
        match self.verdict:
            case SchemaStatus.MISSING:
                return f"there is no {self._table}"
            case SchemaStatus.FOREIGN:
                return f"the {self._table} has no version mark of sqlalchemy-brooq's in its comment"
            case _:
                return f"the {self._table} is of revision {self.revision}"

    @property
    def problem(self) -> str | None:
        """What is wrong and what to do about it, in one line; ``None`` if the table is as needed."""
        job = f"the {self._table}"
        match self.verdict:
            case SchemaStatus.MISSING:
                return f"{job} is missing; this version needs its revision {REVISION}: {self._commands}"
            case SchemaStatus.FOREIGN:
                name = "job" if self.schema is None else f'"{self.schema}".job'
                return (
                    f"{job} isn't sqlalchemy-brooq's (its comment doesn't begin with {VERSION_MARK.strip()!r}); this "
                    f"version needs revision {REVISION}: if a restore left out its comment, run `COMMENT ON TABLE "
                    f"{name} IS '{VERSION_MARK}{REVISION}'`; otherwise, use another schema or rename that table and "
                    "its constraint job_pkey, then run `alembic upgrade head`, or `brooq-worker migrate`"
                )
            case SchemaStatus.OLDER:
                return f"{job} is of revision {self.revision}; this version needs {REVISION}: {self._adoption}"
            case SchemaStatus.NEWER:
                return (
                    f"{job} is of revision {self.revision}; this version needs {REVISION} and doesn't know that one: "
                    f"install the newer sqlalchemy-brooq that made it, and with that {self._commands}; to go back "
                    f"instead, run there `alembic downgrade {REVISION}`, or `{self._migrate} --to {REVISION}`"
                )
            case SchemaStatus.CURRENT:
                return None

    @property
    def _table(self) -> str:
        return "table job" if self.schema is None else f"table job in the schema {self.schema!r}"

    @property
    def _migrate(self) -> str:
        return "brooq-worker migrate" + ("" if self.schema is None else f" --schema {shlex.quote(self.schema)}")

    @property
    def _commands(self) -> str:
        return f"run `alembic upgrade head`, or `{self._migrate}`"

    @property
    def _adoption(self) -> str:
        """How to get from an older revision to the newest."""
        newer = REVISIONS[REVISIONS.index(str(self.revision)) + 1 :]
        return (
            f"list {' and '.join(map(version_location, newer))} in version_locations and run `alembic merge heads` "
            f"and `alembic upgrade head`, or run `{self._migrate}`"
        )


def version_location(revision: str) -> str:
    """Return the entry of ``version_locations`` with which alembic finds *revision*.

    Each later revision has a folder of its own, and no entry for another revision includes it. So a new version of this
    library never adds a second head to an application's revisions.
    """
    if revision == REVISIONS[0]:
        return VERSIONS
    return f"{VERSIONS}/{revision.removeprefix('brooq')}"


def schema_state(connection: Connection, schema: str | None = None) -> SchemaState:
    """Read the version mark, and compare it with what this version needs.

    The query is part of the connection's transaction, and begins one if none is open.

    Args:
        connection: A connection to the database.
        schema: The schema to search. By default the one to which the connection's ``schema_translate_map`` or
            ``search_path`` leads.
    """
    schema = schema or translated_schema(connection)
    marks = connection.scalars(version_mark(schema)).all()
    return state_from_comment(marks[0], schema) if marks else SchemaState(SchemaStatus.MISSING, schema=schema)


def state_from_comment(comment: str | None, schema: str | None = None) -> SchemaState:
    """Return the state of a table ``job`` in *schema* that has this *comment*."""
    revision = _revision(comment)
    return SchemaState(_verdict(revision), revision, schema)


def check_schema(connection: Connection, schema: str | None = None) -> None:
    """Raise `SchemaMismatch` unless the table has the revision that this version needs.

    Raises:
        SchemaMismatch: The table is missing, is not this library's, or has an older or newer revision. The message
            names the revision that was found, the one that is needed, and the commands that help.
    """
    problem = schema_state(connection, schema).problem
    if problem is not None:
        raise SchemaMismatch(problem)


def table_differences(connection: Connection, schema: str | None) -> list[Difference]:
    """Return the differences between the table, which has this version's revision, and the one that this version
    creates.

    This compares every column, index, constraint and setting, so it is too slow for the start of a worker.
    """
    return differences({(kind, name): printed for kind, name, printed in connection.execute(parts(schema))})


def translated_schema(connection: Connection) -> str | None:
    """Return the schema to which the connection's ``schema_translate_map`` maps the default one, or ``None``."""
    translation = connection.get_execution_options().get("schema_translate_map") or {}
    schema: str | None = translation.get(None)
    return schema


def creation_schema(connection: Connection) -> str:
    """Return the schema in which ``CREATE TABLE job`` would create the table on *connection*.

    This may differ from where ``job`` is found: PostgreSQL looks in all schemas of the ``search_path``, and creates in
    the first.

    Raises:
        SchemaMismatch: No schema of the ``search_path`` exists.
    """
    schema: str | None = translated_schema(connection) or connection.scalar(select(func.current_schema()))
    if schema is None:
        raise SchemaMismatch("no schema of the connection's search_path exists: create one, or name another")
    return schema


def _revision(mark: str | None) -> str | None:
    if mark is None or not mark.startswith(VERSION_MARK):
        return None
    return mark.removeprefix(VERSION_MARK).strip()


def _verdict(revision: str | None) -> SchemaStatus:
    if revision is None:
        return SchemaStatus.FOREIGN
    if revision == REVISION:
        return SchemaStatus.CURRENT
    return SchemaStatus.OLDER if revision in REVISIONS else SchemaStatus.NEWER
