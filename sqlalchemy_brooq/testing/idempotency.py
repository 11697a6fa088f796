"""The idempotency check: crash a handler before each of its statements, retry it, and compare the results."""

from __future__ import annotations

import copy
import json
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from inspect import unwrap
from typing import Any, Final, NamedTuple, Protocol
from uuid import UUID

from sqlalchemy import Connection, DateTime, Inspector, Uuid, inspect

from sqlalchemy_brooq.db.sql import testing as statements
from sqlalchemy_brooq.db.sql.catalog import has_written
from sqlalchemy_brooq.db.sql.common import set_lock_timeout
from sqlalchemy_brooq.db.sql.enqueue import DURATION_PARAMETERS, job_table_oid, notify
from sqlalchemy_brooq.db.transactions import short_transaction
from sqlalchemy_brooq.errors import RegistrationError
from sqlalchemy_brooq.models import DEPENDENCY, HOLD, JOB, KEY, MESSAGE, STEP, WAIT, Job
from sqlalchemy_brooq.producer import api
from sqlalchemy_brooq.producer.api import AsyncSessionLike, SessionLike
from sqlalchemy_brooq.queue import Queue, queue_state
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.testing.connection import AnyEngine, before_execute
from sqlalchemy_brooq.testing.runner import WorkerFactory, ensure_enqueued, worker_factory
from sqlalchemy_brooq.testing.worker import BATCHES_PER_ATTEMPT, CRASHED, AttemptHook, AttemptRecord
from sqlalchemy_brooq.util import pluralize
from sqlalchemy_brooq.worker.execution import steprecords
from sqlalchemy_brooq.worker.execution.backfills import LOAD_CURSOR, SAVE_CURSOR, SET_MERGE_JOINS
from sqlalchemy_brooq.worker.store import SETTLE_STATEMENTS

# A crash before one of these statements would be no different from a crash before the next one.
_SKIPPED_STATEMENTS: Final = (
    notify(limit_wait=True),
    job_table_oid(),
    set_lock_timeout(),
    has_written(),
    SET_MERGE_JOINS,
)
_SKIPPED_PREFIXES: Final = ("SAVEPOINT ", "RELEASE SAVEPOINT ", "ROLLBACK TO SAVEPOINT ")
_LABELS: Final = {
    **dict.fromkeys(SETTLE_STATEMENTS, "(writing the outcome)"),
    steprecords.LOAD_STEPS: "(reading the steps)",
    steprecords.SAVE_STEP: "(storing a step)",
    steprecords.SAVE_SLEEP: "(storing a sleep)",
    steprecords.SAVE_STEP_AFTER_FAILURES: "(storing a step)",
    steprecords.LOAD_MESSAGE: "(reading the messages)",
    steprecords.LOAD_MESSAGES: "(reading the messages)",
    steprecords.ADOPT_MESSAGES: "(copying the messages of a replayed job)",
    steprecords.SAVE_WAIT: "(storing a wait)",
    steprecords.SAVE_TIMEOUT: "(storing a timeout)",
    LOAD_CURSOR: "(reading the cursor)",
    SAVE_CURSOR: "(storing the cursor)",
}
_MAX_ATTEMPTS: Final = 100
"""The limit on attempts per run, so that a handler that sleeps or snoozes forever does not hang the test."""

_ATTEMPT_COLUMNS: Final = frozenset(
    {"attempts", "requeues", "errors", "available_at", "claimed_at", "locked_by", "locked_until", "updated_at"}
)
"""The columns of the tested job's row that any retry changes, and that are therefore not compared."""
_GENERATED_PLACEHOLDER: Final = "(new)"
_TIMESTAMP_PLACEHOLDER: Final = "(now)"
_LATER_PLACEHOLDER: Final = "(another time)"
_MAX_CLOCK_SKEW: Final = timedelta(seconds=1)
_MAX_STATEMENT_LENGTH: Final = 100
_MAX_VALUE_LENGTH: Final = 200

_TableName = tuple[str, str]
"""Schema and table."""
_Row = dict[str, Any]
_Snapshot = Mapping[_TableName, list[_Row]]


def crash_everywhere(
    handler: Callable[..., Any],
    session: SessionLike,
    queue: Queue,
    job: Job | UUID | str,
    *,
    side_effects: SideEffects | None = None,
    ignore: Collection[str] = (),
    check: bool = True,
    engines: Sequence[AnyEngine] = (),
) -> CrashReport:
    """Crash *handler* before each of its statements, run it again each time, and compare the results.

    The result of a run is the contents of all tables to which it has written. Each run starts with the same data, and
    is rolled back afterwards. Generated IDs and timestamps of the test may differ. A job with steps is followed
    through its retries and sleeps, with crashes before each step is stored and after each sleep has begun. A wait for a
    message times out, unless you `send` the message first. A job that works in batches is crashed in each of them.

    Args:
        handler: The function that the queue has registered for the job's topic.
        session: As for `drain`.
        queue: The queue with the handler.
        job: The job: a new `Job`, which is enqueued first, a stored one, or its ID.
        side_effects: A record of what the handler does outside of the database, such as the ``list`` of a fake mailer.
            It is cleared before each run, and compared as well.
        ignore: What else may differ: ``"table"`` or ``"table.column"``.
        check: Whether to raise an exception if the handler is not idempotent. With ``False``, look at the returned
            report.
        engines: As for `drain`.

    Returns:
        The statements before which the handler was crashed, and the differences.

    Raises:
        NotIdempotent: A result differed. This is an ``AssertionError`` with a readable report.
        AssertionError: The job does not succeed even without a crash.
        RegistrationError: *handler* is not the one that the queue has for the job's topic. Other errors are those of
            `run_job`.
    """
    __tracebackhide__ = True
    target = api.resolve_session("crash_everywhere", session)
    with worker_factory(target, queue, engines) as make_worker:
        report = _CrashTest(make_worker, ensure_enqueued(target, job), side_effects).run(queue, handler, ignore)
    if check and not report.is_idempotent:
        raise NotIdempotent(report)
    return report


async def acrash_everywhere(
    handler: Callable[..., Any],
    session: AsyncSessionLike,
    queue: Queue,
    job: Job | UUID | str,
    *,
    side_effects: SideEffects | None = None,
    ignore: Collection[str] = (),
    check: bool = True,
    engines: Sequence[AnyEngine] = (),
) -> CrashReport:
    """Like `crash_everywhere`, for an async session."""
    __tracebackhide__ = True
    run = partial(
        crash_everywhere, handler, queue=queue, job=job, side_effects=side_effects, ignore=ignore, engines=engines
    )
    report = await api.run_sync("acrash_everywhere", session, partial(run, check=False))  # for a short traceback
    if check and not report.is_idempotent:
        raise NotIdempotent(report)
    return report


class SideEffects(Protocol):
    """A record of what a handler does outside of the database: a list, dict or set."""

    def clear(self) -> None:
        """Remove all items."""


class CrashPoint(NamedTuple):
    """A statement before which the handler was crashed."""

    statement: str
    """The statement that was about to be sent."""
    differences: tuple[str, ...]
    """The differences from a run without a crash, one line each."""


@dataclass(frozen=True, slots=True)
class CrashReport:
    """The result of `crash_everywhere`. Convert it to a string for a readable report."""

    topic: str
    """The topic of the handler."""
    places: tuple[CrashPoint, ...]
    """All statements before which it was crashed, in order."""

    @property
    def is_idempotent(self) -> bool:
        """Whether the results were the same each time."""
        return not any(point.differences for point in self.places)

    def __str__(self) -> str:
        different = sum(bool(point.differences) for point in self.places)
        lines = [f"{self.topic}: {different} of {pluralize(len(self.places), 'crash point')} changed the result"]
        for number, point in enumerate(self.places, 1):
            lines.append(f"{number:4}. {'DIFFERENT' if point.differences else 'same':9}  before {point.statement}")
            lines += (f"{'':17}{line}" for line in point.differences)
        return "\n".join(lines)


class NotIdempotent(AssertionError):  # noqa: N818
    """A handler produces a different result when it crashes and is retried.

    Args:
        report: The result of `crash_everywhere`.
    """

    report: CrashReport
    """The statements before which it was crashed, and the differences."""

    def __init__(self, report: CrashReport) -> None:
        super().__init__(str(report))
        self.report = report


class _RunResult(NamedTuple):
    statements: list[str]
    """The statements of all attempts, including the statement that the crash prevented."""
    tables: _Snapshot
    side_effects: SideEffects | None


class _CrashTest:
    """Runs one job repeatedly, each time from the same initial data."""

    def __init__(self, make_worker: WorkerFactory, job_id: UUID, side_effects: SideEffects | None) -> None:
        self._make_worker = make_worker
        self._worker = make_worker(lambda _worker, _attempt: nullcontext())
        """Gives access to the test's connection. Each attempt runs in a new worker."""
        self._job_id = job_id
        self._side_effects = side_effects

    def run(self, queue: Queue, handler: Callable[..., Any], ignore: Collection[str]) -> CrashReport:
        _, topic = self._worker.find(self._job_id)
        registered = queue_state(queue).registry.handlers.get(topic)
        if registered is None or unwrap(registered.function) != unwrap(handler):
            raise RegistrationError(f"{handler!r} is not the handler of topic {topic!r} in {queue!r}")

        expected = self._run_once(crash_at=None)
        results = [self._run_once(crash_at=index) for index in range(len(expected.statements))]
        with short_transaction(self._worker.engine) as connection:
            comparator = _SnapshotComparator(connection, str(self._job_id), ignore)
        places = []
        for index, result in enumerate(results):
            differences = comparator.compare(expected.tables, result.tables)
            if result.side_effects != expected.side_effects:
                differences.append(f"side effects differ: {result.side_effects!r} instead of {expected.side_effects!r}")
            if index < len(result.statements):
                places.append(CrashPoint(result.statements[index], tuple(differences)))
            elif differences:
                places.append(CrashPoint("(a statement that this run did not reach)", tuple(differences)))
        return CrashReport(topic, tuple(places))

    def _run_once(self, crash_at: int | None) -> _RunResult:
        """Run the job, crash before the statement with index *crash_at*, retry, and roll everything back."""
        executed: list[str] = []

        def on_statement(_connection: Connection, sql: str, statement: Any) -> None:
            if statement in _SKIPPED_STATEMENTS or sql.startswith(_SKIPPED_PREFIXES):
                return
            line = _LABELS.get(statement) or " ".join(sql.split())
            executed.append(_truncate(line, _MAX_STATEMENT_LENGTH))
            if len(executed) - 1 == crash_at:
                self._worker.shared.crash()

        if self._side_effects is not None:
            self._side_effects.clear()
        with self._worker.shared.discard_writes():
            record = self._run_to_end(lambda worker, _attempt: before_execute(worker.engine, on_statement))
            if crash_at is None and record.state is not JobState.DONE:
                raise AssertionError(f"the job does not succeed even without a crash: {record!r}\n{record.trace or ''}")
            with short_transaction(self._worker.engine) as connection:
                return _RunResult(executed, _take_snapshot(connection), copy.deepcopy(self._side_effects))

    def _run_to_end(self, hook: AttemptHook) -> AttemptRecord:
        """Run the job, again after each crash, sleep, batch and failed step, and return the last attempt."""
        attempts = batches = 0
        while attempts < _MAX_ATTEMPTS and batches < _MAX_ATTEMPTS * BATCHES_PER_ATTEMPT:
            worker = self._make_worker(hook)
            record = worker.run_job(self._job_id)
            if worker.batches:
                batches += 1
                continue
            attempts += 1
            if record.outcome == CRASHED:
                worker.expire_lease(self._job_id)
            elif record.state is JobState.PENDING and record.delay is not None:
                with short_transaction(worker.engine) as connection:
                    connection.execute(statements.advance_steps(), {"by": record.delay})
                    connection.execute(statements.advance_waits(), {"by": record.delay})
            elif not (record.state is JobState.FAILED and worker.has_used_steps):
                break
        return record


def _take_snapshot(connection: Connection) -> _Snapshot:
    """Read every table that the transaction has written to, even if the write was rolled back."""
    names = connection.execute(statements.written_tables()).all()
    if JOB.name not in {table for _, table in names}:
        raise RuntimeError("cannot detect which tables were written: set track_counts = on in PostgreSQL")
    return {
        (schema, table): [json.loads(row) for row in connection.scalars(statements.table_contents(schema, table))]
        for schema, table in names
    }


class _TableInfo:
    """The reflected columns of a table, grouped by how they may differ between runs."""

    def __init__(self, inspector: Inspector, schema: str, table: str) -> None:
        columns = inspector.get_columns(table, schema)
        self.primary_key = inspector.get_pk_constraint(table, schema)["constrained_columns"]
        self.references = {
            column: ((key["referred_schema"] or schema, key["referred_table"]), referred)
            for key in inspector.get_foreign_keys(table, schema)
            for column, referred in zip(key["constrained_columns"], key["referred_columns"], strict=True)
        }
        if table == DEPENDENCY.name:  # it has no foreign keys
            self.references = dict.fromkeys(self.primary_key, ((schema, JOB.name), "id"))
        elif table == JOB.name:
            self.references["hook_id"] = (schema, JOB.name), "id"
        self.generated = {column["name"] for column in columns if self._is_generated(column)} - self.references.keys()
        self.timestamps = {column["name"] for column in columns if isinstance(column["type"], DateTime)}

    def identity(self, row: _Row) -> str:
        return json.dumps([row[column] for column in self.primary_key])

    def _is_generated(self, column: Mapping[str, Any]) -> bool:
        default = column.get("default") or ""
        if column.get("identity") or "nextval(" in default:
            return True
        return column["name"] in self.primary_key and (bool(default) or isinstance(column["type"], Uuid))


class _SnapshotComparator:
    """Compares snapshots, ignoring generated IDs, timestamps from during the test and the job's attempt columns.

    Create it after all runs were rolled back, so that it reads the initial contents of every table that they wrote to.
    """

    def __init__(self, connection: Connection, job_id: str, ignore: Collection[str]) -> None:
        self._job_id = job_id
        self._ignore = {*ignore, STEP.name}  # a repeated step may return another value
        self._ignore |= {WAIT.name, HOLD.name, KEY.name, f"{MESSAGE.name}.resolved"}
        self._initial = _take_snapshot(connection)
        self._tables = {name: _TableInfo(inspect(connection), *name) for name in self._initial}
        self._started, self._now = connection.execute(statements.clock()).one()

    def compare(self, expected: _Snapshot, actual: _Snapshot) -> list[str]:
        """Return a line for each difference."""
        expected_rows, actual_rows = self._normalize(expected), self._normalize(actual)
        differences: list[str] = []
        for schema, table in sorted(self._tables):
            if table not in self._ignore:
                differences += _diff_rows(table, expected_rows[schema, table], actual_rows[schema, table])
        return differences

    def _normalize(self, snapshot: _Snapshot) -> dict[_TableName, Counter[str]]:
        """Return the rows of each table as JSON, with placeholders for the values that may differ."""
        snapshot = {**self._initial, **snapshot}
        generated = {}
        for name, table in self._tables.items():
            existing = set(map(table.identity, self._initial[name])) if table.primary_key else set()
            for column in table.generated:
                generated[name, column] = {row[column] for row in snapshot[name] if table.identity(row) not in existing}
        return {
            name: Counter(self._normalize_row(name, row, generated) for row in snapshot[name]) for name in self._tables
        }

    def _normalize_row(self, name: _TableName, row: _Row, generated: Mapping[tuple[_TableName, str], set[Any]]) -> str:
        table = self._tables[name]
        is_tested_job = name[1] == JOB.name and row.get("id") == self._job_id
        # A job's delay and expiry count from the statement that wrote it, which differs in each run.
        is_written_job = name[1] == JOB.name and self._is_during_test(row.get("updated_at"))
        values = {}
        for column, value in row.items():
            if f"{name[1]}.{column}" in self._ignore or (is_tested_job and column in _ATTEMPT_COLUMNS):
                continue
            source = table.references.get(column, (name, column))
            if value != self._job_id and not isinstance(value, dict | list) and value in generated.get(source, ()):
                values[column] = _GENERATED_PLACEHOLDER
            elif column in table.timestamps and self._is_during_test(value):
                values[column] = _TIMESTAMP_PLACEHOLDER
            elif is_written_job and column in DURATION_PARAMETERS and value is not None:
                values[column] = _LATER_PLACEHOLDER
            else:
                values[column] = value
        return json.dumps(values, sort_keys=True)

    def _is_during_test(self, value: object) -> bool:
        try:
            timestamp = datetime.fromisoformat(str(value))
        except ValueError:
            return False
        # A naive timestamp may be in UTC or in local time.
        candidates = [timestamp] if timestamp.tzinfo else [timestamp.replace(tzinfo=UTC), timestamp.astimezone()]
        return any(self._started - _MAX_CLOCK_SKEW <= each <= self._now + _MAX_CLOCK_SKEW for each in candidates)


def _diff_rows(table: str, expected: Counter[str], actual: Counter[str]) -> Iterator[str]:
    extra = [json.loads(row) for row in (actual - expected).elements()]
    missing = [json.loads(row) for row in (expected - actual).elements()]
    if len(extra) == len(missing) == 1:
        for column, value in extra[0].items():
            if value != missing[0][column]:
                yield f"{table}.{column} is {_format_value(value)}, not {_format_value(missing[0][column])}"
    else:
        yield from (f"{table} has an extra row: {_format_row(row)}" for row in extra)
        yield from (f"{table} is missing a row: {_format_row(row)}" for row in missing)


def _format_row(row: _Row) -> str:
    return ", ".join(f"{column} {_format_value(value)}" for column, value in row.items() if value is not None)


def _format_value(value: object) -> str:
    is_placeholder = value in (_GENERATED_PLACEHOLDER, _TIMESTAMP_PLACEHOLDER, _LATER_PLACEHOLDER)
    return str(value) if is_placeholder else _truncate(repr(value), _MAX_VALUE_LENGTH)


def _truncate(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[: length - 1]}…"
