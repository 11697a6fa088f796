"""Tests whether a handler is idempotent: it is crashed at each of its statements and run again, and the results
compared.
"""

from __future__ import annotations

import copy
import json
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cached_property
from inspect import unwrap
from typing import Any, Final, NamedTuple, Protocol
from uuid import UUID

from sqlalchemy import Connection, DateTime, Inspector, Uuid, inspect

from sqlalchemy_brooq.db.sql import testing as statements
from sqlalchemy_brooq.db.sql.common import set_lock_timeout
from sqlalchemy_brooq.db.sql.enqueue import notify
from sqlalchemy_brooq.errors import RegistrationError
from sqlalchemy_brooq.models import JOB, Job
from sqlalchemy_brooq.producer.api import AsyncSessionLike, SessionLike
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.testing.faults import crash, watched
from sqlalchemy_brooq.testing.place import Place, arun, place_of
from sqlalchemy_brooq.testing.records import CRASHED, AttemptRecord
from sqlalchemy_brooq.testing.routing import AnyEngine, taken_back
from sqlalchemy_brooq.testing.runner import in_this_loop, plain_tasks, routed, run_one
from sqlalchemy_brooq.testing.worker import RunTask, StandIn, Surroundings
from sqlalchemy_brooq.worker.attempt import Attempt
from sqlalchemy_brooq.worker.store import SETTLE

# Compares the contents of the tables after two runs of a handler.
#
# Two runs that do the same may still differ in generated IDs and in timestamps of the test, so these are ignored. The
# same applies to the columns of the job itself that a second attempt changes.


WRITTEN: Final = statements.written_tables()
CLOCK: Final = statements.clock()

OF_ATTEMPTS: Final = frozenset(
    {"attempts", "requeues", "available_at", "claimed_at", "locked_by", "locked_until", "updated_at"}
)
"""The columns of a job that depend on the number of attempts."""
NEW: Final = "(new)"
NOW: Final = "(now)"
WIDTH_CONTENTS: Final = 200
"""The maximum number of characters shown of a value."""
SLACK: Final = timedelta(seconds=1)
"""The possible difference between the clocks of the server and the client."""

Row = dict[str, Any]


class Name(NamedTuple):
    """The name of a table."""

    schema: str
    table: str


Contents = Mapping[Name, list[Row]]


@dataclass(frozen=True)
class Shape:
    """What is known about the columns of a table."""

    key: tuple[str, ...]
    generated: frozenset[str]
    """The columns whose values are generated for a new row."""
    references: Mapping[str, tuple[Name, str]]
    moments: frozenset[str]


@dataclass
class Catalog:
    """Reads tables and their columns."""

    connection: Connection
    _shapes: dict[Name, Shape] = field(default_factory=dict)

    @cached_property
    def _inspector(self) -> Inspector:
        return inspect(self.connection)

    def written(self) -> set[Name]:
        """Return the tables to which the transaction has written, including writes that were rolled back."""
        return {Name(*row) for row in self.connection.execute(WRITTEN)}

    def read(self, names: Iterable[Name]) -> Contents:
        """Return the contents of the tables."""
        return {
            name: [json.loads(text) for text in self.connection.scalars(statements.table_contents(*name))]
            for name in names
        }

    def clock(self) -> tuple[datetime, datetime]:
        """Return the start of the transaction and the present time."""
        began, now = self.connection.execute(CLOCK).one()
        return began, now

    def shape(self, name: Name) -> Shape:
        """Return what is known about the columns of a table."""
        if name not in self._shapes:
            self._shapes[name] = self._inspect(name)
        return self._shapes[name]

    def _inspect(self, name: Name) -> Shape:
        schema, table = name
        key = tuple(self._inspector.get_pk_constraint(table, schema)["constrained_columns"])
        columns = self._inspector.get_columns(table, schema)
        references = {
            ours: (Name(foreign["referred_schema"] or schema, foreign["referred_table"]), theirs)
            for foreign in self._inspector.get_foreign_keys(table, schema)
            for ours, theirs in zip(foreign["constrained_columns"], foreign["referred_columns"], strict=True)
        }
        return Shape(
            key,
            frozenset(
                column["name"] for column in columns if _is_generated(column, key) if column["name"] not in references
            ),
            references,
            frozenset(column["name"] for column in columns if isinstance(column["type"], DateTime)),
        )


def _is_generated(column: Mapping[str, Any], key: Collection[str]) -> bool:
    default = column.get("default") or ""
    if column.get("identity") or "nextval(" in default:
        return True
    return column["name"] in key and (bool(default) or isinstance(column["type"], Uuid))


class Comparison:
    """Compares the contents of tables after two runs.

    Args:
        catalog: Describes the tables.
        base: The contents before both runs.
        job_id: The ID of the job as a string.
        ignore: What may differ: ``table`` or ``table.column``.
    """

    def __init__(self, catalog: Catalog, base: Contents, job_id: str, ignore: Collection[str]) -> None:
        self._catalog = catalog
        self._base = base
        self._job_id = job_id
        self._ignore = frozenset(ignore)
        self._began, self._now = catalog.clock()

    def differences(self, expected: Contents, found: Contents) -> list[str]:
        """Return a line for each difference between *found* and *expected*."""
        names = sorted(name for name in self._base if name.table not in self._ignore)
        wanted, there = self._canonical(expected), self._canonical(found)
        return [line for name in names for line in _differences(name.table, wanted[name], there[name])]

    def _canonical(self, contents: Contents) -> dict[Name, Counter[str]]:
        """Return the rows of each table as text, without what may differ."""
        complete = {name: contents.get(name, rows) for name, rows in self._base.items()}
        new = {name: self._new(name, rows) for name, rows in complete.items()}
        made_up = {
            (name, column): {row[column] for row in new[name]}
            for name in complete
            for column in self._catalog.shape(name).generated
        }
        return {
            name: Counter(
                json.dumps(dict(self._cells(name, row, made_up)), sort_keys=True, ensure_ascii=False) for row in rows
            )
            for name, rows in complete.items()
        }

    def _new(self, name: Name, rows: list[Row]) -> list[Row]:
        key = self._catalog.shape(name).key
        before = {_values(row, key) for row in self._base[name]}
        return [row for row in rows if not key or _values(row, key) not in before]

    def _cells(self, name: Name, row: Row, made_up: Mapping[tuple[Name, str], set[Any]]) -> Iterator[tuple[str, Any]]:
        shape = self._catalog.shape(name)
        is_the_job = name.table == JOB.name and row.get("id") == self._job_id
        for column, value in row.items():
            if f"{name.table}.{column}" in self._ignore or (is_the_job and column in OF_ATTEMPTS):
                continue
            target = shape.references.get(column, (name, column))
            if value != self._job_id and not isinstance(value, dict | list) and value in made_up.get(target, ()):
                yield column, NEW
            elif column in shape.moments and self._is_now(value):
                yield column, NOW
            else:
                yield column, value

    def _is_now(self, value: object) -> bool:
        """Return whether *value* is a time during this test. Without a time zone, it may be in UTC or in local time."""
        try:
            moment = datetime.fromisoformat(str(value))
        except ValueError:
            return False
        moments = [moment] if moment.tzinfo is not None else [moment.replace(tzinfo=UTC), moment.astimezone()]
        return any(self._began - SLACK <= one <= self._now + SLACK for one in moments)


def _values(row: Row, key: Iterable[str]) -> tuple[str, ...]:
    return tuple(json.dumps(row[column]) for column in key)


def _differences(table: str, wanted: Counter[str], there: Counter[str]) -> Iterator[str]:
    more, less = list((there - wanted).elements()), list((wanted - there).elements())
    if len(more) == len(less) == 1:
        ours, theirs = json.loads(more[0]), json.loads(less[0])
        for column in ours:
            if ours[column] != theirs[column]:
                yield f"{table}.{column} is {_shown(ours[column])}, not {_shown(theirs[column])}"
        return
    for row in more:
        yield f"{table} has a row more: {_shown_row(row)}"
    for row in less:
        yield f"{table} has a row less: {_shown_row(row)}"


def _shown_row(text: str) -> str:
    row: Row = json.loads(text)
    return ", ".join(f"{column} {_shown(value)}" for column, value in row.items() if value is not None)


def _shown(value: object) -> str:
    text = str(value) if value in (NEW, NOW) else repr(value)
    return text if len(text) <= WIDTH_CONTENTS else f"{text[:WIDTH_CONTENTS]}…"


UNCOUNTED: Final = (notify(), set_lock_timeout())
"""Statements of the library that change nothing. The first of them isn't even sent each time."""
SAVEPOINTS: Final = ("SAVEPOINT ", "RELEASE SAVEPOINT ", "ROLLBACK TO SAVEPOINT ")
"""The beginnings of further statements that change nothing by themselves."""
OUTCOME: Final = "(the write of the outcome)"
NOT_REACHED: Final = "(a statement that was not sent this time)"
WIDTH: Final = 100
"""The maximum number of characters shown of a statement."""


class Outside(Protocol):
    """A record of what a handler does outside of the database: a list, dict or set."""

    def clear(self) -> None:
        """Remove all items."""


class CrashPlace(NamedTuple):
    """A statement before which the handler was crashed."""

    statement: str
    """The statement that was about to be sent."""
    differences: tuple[str, ...]
    """The differences to an undisturbed run, one line each."""


@dataclass(frozen=True, slots=True)
class CrashReport:
    """The result of `crash_everywhere`. Convert it to a string for a readable report."""

    topic: str
    """The topic of the handler."""
    places: tuple[CrashPlace, ...]
    """All statements before which it was crashed, in their order."""

    @property
    def is_idempotent(self) -> bool:
        """Whether the results were the same each time."""
        return not any(place.differences for place in self.places)

    def __str__(self) -> str:
        return "\n".join(self._lines())

    def _lines(self) -> Iterator[str]:
        different = sum(bool(place.differences) for place in self.places)
        what = f"{different} left something else behind" if different else "all left the same behind"
        places = "1 place" if len(self.places) == 1 else f"{len(self.places)} places"
        yield f"{self.topic}: crashed at {places}, and run again after each: {what}"
        for number, place in enumerate(self.places, 1):
            yield f"{number:4}. {'OTHERWISE' if place.differences else 'the same '}  before {place.statement}"
            yield from (f"{'':17}{line}" for line in place.differences)


class NotIdempotent(AssertionError):  # noqa: N818 - says what was found
    """A handler that crashes and runs again doesn't have the same result as an undisturbed one.

    Args:
        report: The result of `crash_everywhere`.
    """

    report: CrashReport
    """The statements before which it was crashed, and the differences."""

    def __init__(self, report: CrashReport) -> None:
        super().__init__(str(report))
        self.report = report


def crash_everywhere(
    handler: Callable[..., Any],
    session: SessionLike,
    queue: Queue,
    job: Job | UUID | str,
    *,
    outside: Outside | None = None,
    ignore: Collection[str] = (),
    check: bool = True,
    engines: Sequence[AnyEngine] = (),
) -> CrashReport:
    """Crash *handler* before each of its statements, run it again each time, and compare the results.

    The result of a run is the contents of all tables to which it has written. Each run starts with the same data, and
    is rolled back afterwards. Generated IDs and timestamps of the test may differ.

    Args:
        handler: The function that the queue has registered for the job's topic.
        session: As for `drain`.
        queue: The queue with the handler.
        job: The job: a new `Job`, which is enqueued first, a stored one, or its ID.
        outside: A record of what the handler does outside of the database, for example the ``list`` of a fake mailer.
            It is cleared before each run, and compared as well.
        ignore: What else may differ: ``"table"`` or ``"table.column"``.
        check: Whether to raise an exception if the handler is not idempotent. With ``False``, look at the returned
            report.
        engines: As for `drain`.

    Returns:
        The statements before which the handler was crashed, and the differences.

    Raises:
        NotIdempotent: A result differed. This is an ``AssertionError`` with a readable report.
        AssertionError: The undisturbed run didn't end with the state ``done``.
        RegistrationError: *handler* is not the one that the queue has for the job's topic. Other errors are those of
            `run_job`.
    """
    __tracebackhide__ = True
    with plain_tasks(queue) as run_task:
        report = _crash_everywhere(
            handler, place_of("crash_everywhere", session), queue, job, outside, ignore, engines, run_task
        )
    return _checked(report) if check else report


async def acrash_everywhere(
    handler: Callable[..., Any],
    session: AsyncSessionLike,
    queue: Queue,
    job: Job | UUID | str,
    *,
    outside: Outside | None = None,
    ignore: Collection[str] = (),
    check: bool = True,
    engines: Sequence[AnyEngine] = (),
) -> CrashReport:
    """Like `crash_everywhere`, for an async session."""
    __tracebackhide__ = True
    report = await arun(
        "acrash_everywhere",
        session,
        lambda place: _crash_everywhere(handler, place, queue, job, outside, ignore, engines, in_this_loop),
    )
    return _checked(report) if check else report


def _checked(report: CrashReport) -> CrashReport:
    __tracebackhide__ = True
    if not report.is_idempotent:
        raise NotIdempotent(report)
    return report


def _crash_everywhere(
    handler: Callable[..., Any],
    place: Place,
    queue: Queue,
    job: Job | UUID | str,
    outside: Outside | None,
    ignore: Collection[str],
    engines: Sequence[AnyEngine],
    run_task: RunTask,
) -> CrashReport:
    with routed(place, queue, engines, run_task) as make:
        trials = Trials(make, queue, place.stored(job), outside)
        topic = trials.topic_of(handler)
        return CrashReport(topic, tuple(trials.compared(ignore)))


class Left(NamedTuple):
    """The result of a run."""

    contents: Contents
    outside: Any


class Trials:
    """The runs of one job, each of which starts with the same data.

    Args:
        make: Creates the stand-in for a worker. Its argument is the context manager to enter around each attempt.
        queue: The queue with the handler.
        job_id: The ID of the job.
        outside: A record of what the handler does outside of the database.
    """

    def __init__(
        self, make: Callable[[Surroundings], StandIn], queue: Queue, job_id: UUID, outside: Outside | None
    ) -> None:
        self._make = make
        self._queue = queue
        self._job_id = job_id
        self._outside = outside
        self._tables = make(_undisturbed)

    def topic_of(self, handler: Callable[..., Any]) -> str:
        """Return the topic of the job, after checking that *handler* is the queue's handler for it."""
        found = self._tables.find(self._job_id)
        topic = found[1] if found is not None else ""
        registered = self._queue.handler_registry.handlers.get(topic)
        if registered is None or unwrap(registered.function) != unwrap(handler):
            has = f"{registered.function!r}" if registered is not None else "no handler"
            raise RegistrationError(f"for the job's topic, {topic!r}, {self._queue!r} has {has}, not {handler!r}")
        return topic

    def compared(self, ignore: Collection[str]) -> Iterator[CrashPlace]:
        """Crash the handler before one statement after the other, and yield the differences of each."""
        number, undisturbed = self._undisturbed_run()
        disturbed = [self._disturbed_run(place) for place in range(1, number + 1)]
        with self._tables.transactions() as connection:
            catalog = Catalog(connection)
            base = catalog.read(catalog.written())
            comparison = Comparison(catalog, base, str(self._job_id), ignore)
            for statement, left in disturbed:
                differences = comparison.differences(undisturbed.contents, left.contents)
                if left.outside != undisturbed.outside:
                    differences.append(f"outside is {left.outside!r}, not {undisturbed.outside!r}")
                if statement != NOT_REACHED or differences:
                    yield CrashPlace(statement, tuple(differences))

    def _undisturbed_run(self) -> tuple[int, Left]:
        """Return the number of statements and the result of a run without a crash."""
        crasher = Crasher(0)
        with self._taken_back():
            record = self._attempt(crasher.around)
            if record.state is not JobState.DONE:
                raise AssertionError(f"undisturbed, it doesn't end done: {record!r}\n{record.trace or ''}")
            return crasher.count, self._left()

    def _disturbed_run(self, place: int) -> tuple[str, Left]:
        """Crash a run before the statement number *place*. Return that statement and the result of the next run."""
        crasher = Crasher(place)
        with self._taken_back():
            if self._attempt(crasher.around).outcome == CRASHED:
                self._tables.expire(self._job_id)
                self._attempt(_undisturbed)
            return crasher.statement, self._left()

    def _attempt(self, around: Surroundings) -> AttemptRecord:
        return run_one(self._make(around), self._queue, self._job_id)

    @contextmanager
    def _taken_back(self) -> Iterator[None]:
        if self._outside is not None:
            self._outside.clear()
        with taken_back(self._tables.shared):
            yield

    def _left(self) -> Left:
        with self._tables.transactions() as connection:
            catalog = Catalog(connection)
            names = catalog.written()
            if JOB.name not in {name.table for name in names}:
                raise RuntimeError("the server doesn't count what is written: set track_counts = on")
            return Left(catalog.read(names), copy.deepcopy(self._outside))


class Crasher:
    """Counts the statements of an attempt, and crashes before one of them.

    Args:
        place: The number of that statement, from 1; 0 means no crash.
    """

    def __init__(self, place: int) -> None:
        self.count = 0
        self.statement = NOT_REACHED
        self._place = place

    @contextmanager
    def around(self, stand_in: StandIn, _attempt: Attempt) -> Iterator[None]:
        """Count the statements within the ``with`` block."""

        def on_statement(text: str, statement: Any) -> None:
            if statement in UNCOUNTED or text.startswith(SAVEPOINTS):
                return
            self.count += 1
            if self.count == self._place:
                self.statement = OUTCOME if statement is SETTLE else _shortened(text)
                crash(stand_in)

        with watched(stand_in.engine, on_statement):
            yield


@contextmanager
def _undisturbed(_stand_in: StandIn, _attempt: Attempt) -> Iterator[None]:
    yield


def _shortened(text: str) -> str:
    line = " ".join(text.split())
    return line if len(line) <= WIDTH else f"{line[: WIDTH - 1]}…"
