"""Write many jobs with psycopg's COPY, for which SQLAlchemy has no API."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, TypeAlias
from uuid import UUID

from sqlalchemy import Connection

from sqlalchemy_brooq.db.schema import translated_schema
from sqlalchemy_brooq.db.sql import enqueue as sql
from sqlalchemy_brooq.util.compat import await_

_CHUNK_ROWS: Final = 1_000

CopyRow: TypeAlias = tuple[UUID, str, int, str, str | None]
"""The ``id``, ``topic``, ``priority``, ``payload`` and ``meta`` of a job. The last two are serialized JSON."""


class IncompleteCopyError(Exception):
    """A trigger skipped some of the copied rows."""


def copy_jobs(connection: Connection, rows: Sequence[CopyRow]) -> None:
    """Write all *rows*, or raise `IncompleteCopyError` or an unwrapped error of psycopg."""
    statement = sql.copy_jobs(translated_schema(connection))
    arguments = connection.connection.driver_connection, statement, _format_chunks(rows)
    try:
        count = await_(_copy_async(*arguments)) if connection.dialect.is_async else _copy_sync(*arguments)
    except BaseException as error:
        if not isinstance(error, Exception):
            # A canceled task or Ctrl-C. The server may still be busy with the COPY, so the connection is unusable.
            connection.invalidate(error)
        raise
    if count != len(rows):
        raise IncompleteCopyError


def _copy_sync(driver_connection: Any, statement: str, chunks: Iterable[str]) -> int:
    with driver_connection.cursor() as cursor:
        with cursor.copy(statement) as copy:
            for chunk in chunks:
                copy.write(chunk)
        return int(cursor.rowcount)


async def _copy_async(driver_connection: Any, statement: str, chunks: Iterable[str]) -> int:
    async with driver_connection.cursor() as cursor:
        async with cursor.copy(statement) as copy:
            for chunk in chunks:
                await copy.write(chunk)
        return int(cursor.rowcount)


def _format_chunks(rows: Sequence[CopyRow]) -> Iterator[str]:
    """Yield *rows* in COPY's text format. The server reads one chunk while the next is being built."""
    for start in range(0, len(rows), _CHUNK_ROWS):
        yield "".join(map(_format_row, rows[start : start + _CHUNK_ROWS]))


def _format_row(row: CopyRow) -> str:
    job_id, topic, priority, payload, meta = row
    meta = r"\N" if meta is None else _escape(meta)
    return f"{job_id.hex}\t{topic}\t{priority}\t{_escape(payload)}\t{meta}\n"


def _escape(document: str) -> str:
    # A custom serializer may indent the document with tabs and line breaks.
    return document.replace("\\", r"\\").replace("\t", r"\t").replace("\n", r"\n").replace("\r", r"\r")
