"""Validates jobs and inserts them. All functions that enqueue jobs end here.

It works on a connection, with values that were read from `Job` objects; it uses no session and changes no object. For
COPY it uses the driver's own connection.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from types import MappingProxyType
from typing import Any, Final, NamedTuple
from uuid import UUID

from sqlalchemy import Connection
from sqlalchemy.dialects import postgresql
from sqlalchemy.util import await_only

from sqlalchemy_brooq.db.sql.enqueue import GIVEN, CopyJobs, delete_unclaimed, find_jobs, insert_job, insert_jobs
from sqlalchemy_brooq.errors import BrooqError, InvalidJob
from sqlalchemy_brooq.models import JOB, Job, Later, validate_topic
from sqlalchemy_brooq.payload import Serializer, encode_payload
from sqlalchemy_brooq.util.uuid7 import new_id

BATCH: Final = 1_000
"""The most jobs in one statement."""
BATCH_SIZE: Final = 2**20
"""The most characters of payloads in one statement, unless a single payload is longer."""
COPY_THRESHOLD: Final = 100
"""The number of jobs from which on COPY is faster than INSERT, including the savepoint that it needs."""
_COPYING: Final = frozenset({"psycopg", "psycopg_async"})
"""The drivers whose COPY is supported."""
_UNESCAPED: Final = postgresql.dialect(paramstyle="named")  # type: ignore[no-untyped-call] # in SQLAlchemy itself
"""Compiles COPY without doubled percent signs, since it has no parameters."""
ROUNDS: Final = 50
"""How often an insert or a change is tried again while other transactions or triggers prevent it."""
_FOUND_BY: Final = ("id", "topic", "idempotency_key")
_ENGINE_COLUMNS: Final = frozenset(JOB.c.keys()) - GIVEN.keys()
_NO_EXTRA: Final[Mapping[str, Any]] = MappingProxyType({})


class Draft(NamedTuple):
    """The values to insert for a job: those of `GIVEN`, and in ``extra`` those of other columns that its object has."""

    id: UUID
    topic: str
    priority: int
    payload: str
    available_at: datetime | None
    delay: timedelta | None
    idempotency_key: str | None
    meta: str | None
    extra: Mapping[str, Any]


class Answer(NamedTuple):
    """The row for a draft, and whether it was inserted or existed already."""

    id: UUID
    created: bool
    available_at: datetime | None = None
    created_at: datetime | None = None
    row: Mapping[str, Any] | None = None
    """All columns of an existing row, if `write` was called with *whole*."""


def draft(job: Job, serializer: Serializer | None) -> Draft:
    """Return the values to insert for *job*, and validate those that may have changed since it was created.

    Args:
        job: The job.
        serializer: The engine's ``json_serializer``; ``None`` means the standard library's.

    Raises:
        InvalidJob: It has no topic, or its id is not a UUID.
        PayloadError: ``jsonb`` can't store the payload or the meta, or the serializer refuses the payload.
    """
    values = job.__dict__
    job_id = values.get("id")
    if job_id is None:  # it was deleted or set to None, which is how one makes a copy of an object
        job_id = values["id"] = new_id()
    elif not isinstance(job_id, UUID):
        raise InvalidJob(f"id {job_id!r} is refused: a UUID")
    moment, meta = values.get("available_at"), values.get("meta")
    delay = moment.delay if isinstance(moment, Later) else None
    extra = _NO_EXTRA
    if given := values.keys() & _ENGINE_COLUMNS:
        extra = {name: values[name] for name in given if values[name] is not None}
    return Draft(
        job_id,
        values.get("topic") or validate_topic(""),
        values.get("priority", 0),
        encode_payload(values.get("payload", {}), serializer),
        None if delay is not None else moment,
        delay,
        values.get("idempotency_key"),
        None if meta is None else encode_payload(meta, what="the meta"),
        extra,
    )


def write(
    connection: Connection,
    drafts: Sequence[Draft],
    *,
    moments: bool = False,
    whole: bool = False,
    copying: bool = True,
) -> dict[UUID, Answer]:
    """Insert the jobs of *drafts* that don't exist, and return an answer for each, by the draft's id.

    Jobs with keys are inserted in the order of their keys, so that two transactions that write the same keys can't
    deadlock. If two drafts have the same key, the first one is inserted.

    Args:
        connection: The connection, in the consumer's transaction.
        drafts: Validated jobs. Their ids must differ.
        moments: Whether to return ``available_at`` and ``created_at`` of new rows.
        whole: Whether to return all columns of existing rows.
        copying: Whether COPY may be used. It returns no times.
    """
    if len(drafts) == 1:
        return _write(connection, drafts, moments=moments, whole=whole)
    keyed = sorted((one for one in drafts if one.idempotency_key), key=_key)
    ordered = [*(one for one in drafts if not one.idempotency_key), *keyed]
    answers: dict[UUID, Answer] = {}
    if copying and connection.dialect.driver in _COPYING:
        answers = _copied(connection, [one for one in ordered if _is_plain(one)])
        ordered = [one for one in ordered if one.id not in answers] if answers else ordered
    for batch in _batches(ordered):
        answers.update(_write(connection, batch, moments=moments, whole=whole))
    return answers


def take_back(connection: Connection, ids: Sequence[UUID]) -> None:
    """Delete jobs that were just inserted.

    In autocommit mode a worker may have claimed some of them already; these stay. If a foreign key references one of
    them, all stay.
    """
    with _undone_by_errors(connection):
        for start in range(0, len(ids), BATCH):
            connection.execute(delete_unclaimed(), {"id": ids[start : start + BATCH]})


def _batches(drafts: Sequence[Draft]) -> Iterator[Sequence[Draft]]:
    """Yield the drafts for each statement. A draft with ``extra`` columns has a statement of its own."""
    batch: list[Draft] = []
    size = 0
    for one in drafts:
        if one.extra:
            continue
        size += len(one.payload)
        if batch and (len(batch) == BATCH or size > BATCH_SIZE):
            yield batch
            batch, size = [], len(one.payload)
        batch.append(one)
    if batch:
        yield batch
    yield from ([one] for one in drafts if one.extra)


def _key(one: Draft) -> tuple[str, str]:
    return one.topic, one.idempotency_key or ""


def _write(connection: Connection, drafts: Sequence[Draft], *, moments: bool, whole: bool) -> dict[UUID, Answer]:
    """Insert *drafts*, and look up the rows that were in the way. Repeat it for those that were deleted in between."""
    answers: dict[UUID, Answer] = {}
    missing = drafts
    for _ in range(ROUNDS):
        for row in _inserted(connection, missing, moments=moments):
            answers[row[0]] = Answer(row[0], True, *row[1:])
        missing = [one for one in missing if one.id not in answers]
        if not missing:
            return answers
        for row in connection.execute(find_jobs(whole=whole), _arrays(missing, _FOUND_BY)):
            answers[row[0]] = Answer(row[1], False, row=row._asdict() if whole else None)
        missing = [one for one in missing if one.id not in answers]
        if not missing:
            return answers
    raise BrooqError(
        f"job {missing[0].id} of topic {missing[0].topic} can be neither inserted nor found, {ROUNDS} times over:"
        " either a unique index that isn't this library's refuses it, or a row with its key comes and goes"
    )


def _inserted(connection: Connection, drafts: Sequence[Draft], *, moments: bool) -> Sequence[Sequence[Any]]:
    """Insert *drafts* whose id and key are free, and return a row for each: its id, and with *moments* its times."""
    if len(drafts) > 1:
        payloads = f"[{','.join(one.payload for one in drafts)}]"
        arrays = _arrays(drafts, GIVEN.keys() - {"payload"})
        return connection.execute(insert_jobs(moments=moments), {**arrays, "payloads": payloads}).all()
    values = drafts[0]._asdict()
    extra = values.pop("extra")
    result = connection.execute(insert_job(*sorted(extra), moments=moments), {**values, **extra})
    return result.all() if moments else [(drafts[0].id,)] * result.rowcount


def _arrays(drafts: Sequence[Draft], names: Iterable[str]) -> dict[str, list[Any]]:
    columns = dict(zip(Draft._fields, zip(*drafts, strict=True), strict=True))
    return {name: list(columns[name]) for name in names}


# -- COPY


def _is_plain(one: Draft) -> bool:
    """Return whether COPY can write the job: it has no key that may exist, and no time that has to be computed."""
    return not (one.idempotency_key or one.available_at or one.delay or one.extra)


def _copied(connection: Connection, drafts: Sequence[Draft]) -> dict[UUID, Answer]:
    """Write *drafts* by COPY. Returns an empty dictionary if there are too few, or if COPY fails: then use INSERT.

    COPY fails if an id exists already, since it can't skip conflicts, and if the table has row-level security. The
    INSERT that follows handles the former, and raises SQLAlchemy's error for the latter.
    """
    from psycopg import Error

    if len(drafts) < COPY_THRESHOLD:
        return {}
    try:
        with _undone_by_errors(connection):
            _copy(connection, drafts)
    except (Error, UnicodeError, _Swallowed):
        return {}
    return {one.id: Answer(one.id, True) for one in drafts}


class _Swallowed(Exception):  # noqa: N818 - names what happened
    """A trigger of the consumer's has prevented that a row is inserted."""


def _undone_by_errors(connection: Connection) -> contextlib.AbstractContextManager[Any]:
    """Return a savepoint; in autocommit mode a context manager that does nothing."""
    if getattr(connection.connection.dbapi_connection, "autocommit", False):
        return contextlib.nullcontext()
    return connection.begin_nested()


def _copy(connection: Connection, drafts: Sequence[Draft]) -> None:
    """Write *drafts* by COPY on the driver's own connection, in its current transaction."""
    statement = _copy_statement(connection.get_execution_options().get("schema_translate_map"))
    driver: Any = connection.connection.driver_connection
    try:
        if connection.dialect.is_async:
            written = await_only(_asend(driver, statement, _lines(drafts)))
        else:
            written = _send(driver, statement, _lines(drafts))
    except Exception:
        raise
    except BaseException as broken_off:
        # Such as a canceled task. The server may still be busy with the COPY, so the connection can't be used again.
        connection.invalidate(broken_off)
        raise
    if written != len(drafts):
        raise _Swallowed


def _send(driver: Any, statement: str, parts: Iterable[str]) -> int:
    with driver.cursor() as cursor:
        with cursor.copy(statement) as copy:
            for part in parts:
                copy.write(part)
        return int(cursor.rowcount)


async def _asend(driver: Any, statement: str, parts: Iterable[str]) -> int:
    async with driver.cursor() as cursor:
        async with cursor.copy(statement) as copy:
            for part in parts:
                await copy.write(part)
        return int(cursor.rowcount)


def _copy_statement(schemas: Any) -> str:
    translated = {"schema_translate_map": schemas, "render_schema_translate": True} if schemas else {}
    return str(CopyJobs().compile(dialect=_UNESCAPED, **translated))


def _lines(drafts: Sequence[Draft]) -> Iterator[str]:
    """Yield *drafts* in COPY's text format, in parts: the server reads one while the next one is built."""
    for start in range(0, len(drafts), BATCH):
        yield "".join(map(_line, drafts[start : start + BATCH]))


def _line(one: Draft) -> str:
    meta = r"\N" if one.meta is None else _escaped(one.meta)
    return f"{one.id.hex}\t{one.topic}\t{one.priority}\t{_escaped(one.payload)}\t{meta}\n"


def _escaped(document: str) -> str:
    """Escape a JSON document for COPY. The consumer's serializer may have put tabs and line breaks into it."""
    return document.replace("\\", r"\\").replace("\t", r"\t").replace("\n", r"\n").replace("\r", r"\r")
