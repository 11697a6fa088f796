"""Examines the database of a queue for ``brooq-worker check``: what is wrong, and what to do about it.

All checks only read, so they also work on a standby and for a role with few privileges. Each check has a short
transaction of its own; if it fails or takes too long, the others still run.
"""

from __future__ import annotations

import contextlib
import difflib
import secrets
import shlex
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Final, TypeAlias

from sqlalchemy import Connection, Engine
from sqlalchemy.dialects import postgresql
from sqlalchemy.exc import SQLAlchemyError

from sqlalchemy_brooq.config import server_timeout
from sqlalchemy_brooq.db.connection import PrivateConnection, short_transaction
from sqlalchemy_brooq.db.errors import QUERY_CANCELED, format_error, sqlstate
from sqlalchemy_brooq.db.schema import Difference, schema_state, table_differences, translated_schema
from sqlalchemy_brooq.db.sql import catalog as catalog_sql
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.db.sql.stats import set_statement_timeout
from sqlalchemy_brooq.errors import InvalidJob
from sqlalchemy_brooq.models import Job, validate_topic
from sqlalchemy_brooq.util import pluralize, short_repr
from sqlalchemy_brooq.util.durations import format_duration

# The findings of the checks, and what the checks work with.


class Level(StrEnum):
    """The severity of a finding."""

    OK = "ok"
    NOTE = "note"
    """Information; no action is needed."""
    PROBLEM = "problem"
    """Something has to be done."""
    UNKNOWN = "unknown"
    """The check couldn't find out; somebody should examine it."""

    @property
    def needs_attention(self) -> bool:
        """Whether somebody has to act."""
        return self in (Level.PROBLEM, Level.UNKNOWN)


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of a check."""

    check: str
    """The name of the check."""
    level: Level
    text: str
    advice: tuple[str, ...] = ()
    """What to do, in this order."""


@dataclass(frozen=True, slots=True)
class Context:
    """What a check works with. `run_checks` describes the expectations."""

    engine: Engine
    connection: Connection
    """A connection in a short transaction, which is only for this check."""
    schema: str | None
    """The schema of the table; ``None`` means that ``job`` is found by the ``search_path``."""
    table: int
    """The table's OID; 0 if there is no table."""
    is_standby: bool
    topics: frozenset[str] | None
    reaper_period: timedelta
    wakeup: str
    old: timedelta
    long: timedelta


Check: TypeAlias = Callable[[Context], Iterator[Finding]]


@dataclass(frozen=True, slots=True)
class Reporter:
    """Creates the findings of one check."""

    check: str

    def ok(self, text: str) -> Finding:
        """Return a finding without a problem."""
        return Finding(self.check, Level.OK, text)

    def note(self, text: str, *advice: str) -> Finding:
        """Return a finding that only informs."""
        return Finding(self.check, Level.NOTE, text, advice)

    def problem(self, text: str, *advice: str) -> Finding:
        """Return a problem, which *advice* solves."""
        return Finding(self.check, Level.PROBLEM, text, advice)

    def unknown(self, text: str, *advice: str) -> Finding:
        """Return a finding about something that couldn't be examined."""
        return Finding(self.check, Level.UNKNOWN, text, advice)


def ago(seconds: float) -> str:
    """Return *seconds* as a duration in whole seconds."""
    return format_duration(timedelta(seconds=int(min(max(seconds, 0), _EVER))))  # PostgreSQL knows infinite times


def named(topic: str) -> str:
    """Return *topic* for a text: in quotes if it is not valid, since it may have spaces or control characters."""
    try:
        return validate_topic(topic)
    except InvalidJob:  # plain SQL may write any text
        return short_repr(topic)


def in_sql(text: str) -> str:
    """Return *text* as an SQL literal without control characters."""
    return "'{}'".format(text.replace("'", "''")) if text.isprintable() else f"E{_escaped(text)}"


def in_shell(text: str) -> str:
    """Return *text* as an argument for a shell, without control characters."""
    return shlex.quote(text) if text.isprintable() else f"${_escaped(text)}"


def _escaped(text: str) -> str:
    """Return *text* in quotes with the escape sequences that both PostgreSQL and shells such as bash know."""
    return "'{}'".format("".join(c if c.isprintable() and c not in "\\'" else f"\\U{ord(c):08x}" for c in text))


_EVER: Final = 10_000 * 365 * 86_400


# Checks of the server: whether it accepts writes, its version, its clock, and whether notifications arrive.


OLDEST: Final = 14
"""The oldest supported major version of PostgreSQL."""
NEWEST: Final = 18
"""The newest major version that this version of the library was tested with."""
CLOCK_LIMIT: Final = 2.0
"""Seconds by which the clocks of this host and the server may differ."""
ECHO: Final = 3.0
"""Seconds within which a notification has to arrive, as for a worker."""
CONNECT_LIMIT: Final = 10.0
"""The time limit for connecting and for listening, in seconds."""

_SAMPLES: Final = 5
_DATABASE: Final = Reporter("database")
_VERSION: Final = Reporter("version")
_CLOCK: Final = Reporter("clock")
_WAKEUP: Final = Reporter("wake-up")


def can_be_written(context: Context) -> Iterator[Finding]:
    """Check that the database accepts writes."""
    found = context.connection.execute(catalog_sql.server()).one()
    place = f"the database {found.database}, as {found.role}"
    if found.is_standby:
        yield _DATABASE.problem(
            f"{place}, is on a standby, which takes no writes",
            "name the primary, or all hosts with target_session_attrs=read-write in the database URL",
        )
    elif found.is_read_only:
        yield _DATABASE.problem(
            f"{place}, is read-only: default_transaction_read_only is on for its sessions",
            "find out who set it: SELECT source, sourcefile FROM pg_settings WHERE name ="
            " 'default_transaction_read_only', and ALTER ROLE or ALTER DATABASE … RESET default_transaction_read_only",
        )
    else:
        yield _DATABASE.ok(f"{place}, answers and takes writes")


def is_supported(context: Context) -> Iterator[Finding]:
    """Check the server's version."""
    version = context.connection.execute(catalog_sql.server()).one().version
    major = int(version.partition(".")[0].partition("devel")[0].partition("beta")[0].partition("rc")[0])
    if major < OLDEST:
        yield _VERSION.problem(
            f"PostgreSQL {version} is too old: sqlalchemy-brooq needs {OLDEST} or newer", "upgrade the server"
        )
    elif major > NEWEST:
        yield _VERSION.note(f"PostgreSQL {version} is newer than any that this version was tested with ({NEWEST})")
    else:
        yield _VERSION.ok(f"PostgreSQL {version}")


def tells_the_time(context: Context) -> Iterator[Finding]:
    """Compare the server's clock with this host's.

    The server is asked several times. The fastest answer gives the most exact difference.
    """
    samples = [_difference(context.connection) for _ in range(_SAMPLES)]
    difference, doubt = min(samples, key=lambda sample: sample[1])
    if abs(difference) - doubt <= CLOCK_LIMIT:
        yield _CLOCK.ok(f"this host's clock and the server's differ by no more than {abs(difference) + doubt:.1f} s")
        return
    direction = "behind" if difference > 0 else "ahead of"
    yield _CLOCK.problem(
        f"this host's clock is {abs(difference):.1f} s {direction} the server's: jobs that producers here schedule for"
        " a moment become ready at another one, and logs don't compare (leases and delays go by the server's clock)",
        "look at time synchronisation (NTP) on this host and on the server's",
    )


def _difference(connection: Connection) -> tuple[float, float]:
    """Return how many seconds the server's clock is ahead, and the possible error of that in seconds."""
    before = time.time()
    began = time.monotonic()
    there: float = connection.execute(catalog_sql.clock()).scalar_one()
    took = time.monotonic() - began
    return there - (before + took / 2), took / 2


def hears_notifications(context: Context) -> Iterator[Finding]:
    """Check that a notification from one connection arrives on another.

    With a connection pooler in transaction mode, ``LISTEN`` succeeds, but no notification ever arrives.
    """
    channel = f"brooq_check_{secrets.token_hex(8)}"
    with (
        contextlib.closing(PrivateConnection(context.engine, plain=True)) as ear,
        contextlib.closing(PrivateConnection(context.engine, plain=True)) as mouth,
        ear.driver(limit=CONNECT_LIMIT) as listening,
        mouth.driver(limit=CONNECT_LIMIT) as notifying,
    ):
        listening.autocommit = notifying.autocommit = True
        listening.execute(f"LISTEN {channel}")  # Core has no construct for it
        notifying.execute("SELECT pg_notify(%s, '')", (channel,))
        heard = _arrives(listening, channel)
    if heard:
        yield _WAKEUP.ok("notifications arrive: workers are woken at once")
    elif context.wakeup == "poll":
        yield _WAKEUP.ok("notifications don't arrive here, and QUEUE_WAKEUP=poll does without them")
    else:
        yield _WAKEUP.problem(
            "notifications don't arrive: there is a pooler in transaction or statement mode in between, it seems",
            "set QUEUE_WAKEUP=poll, which uses nothing of a session's state",
            "or give the workers the server's own address, or a pool in session mode",
        )


def _arrives(listening: Any, channel: str) -> bool:
    until = time.monotonic() + ECHO
    while (left := until - time.monotonic()) > 0:
        if any(one.channel == channel for one in listening.notifies(timeout=left, stop_after=1)):
            return True
    return False


# Checks of the table ``job``: its revision, changes to it, its indexes, and this role's privileges.


INVALID: Final = " (not valid)"
"""What `statements.schema` appends to the definition of an index that PostgreSQL doesn't use."""

_SCHEMA: Final = Reporter("schema")
_INDEXES: Final = Reporter("indexes")
_RIGHTS: Final = Reporter("rights")


def is_ours(context: Context) -> Iterator[Finding]:
    """Check that there is a table with the revision that this version needs."""
    state = schema_state(context.connection, context.schema)
    if state.problem is not None:
        what, _, todo = state.problem.partition(": ")
        yield _SCHEMA.problem(what, todo)
    else:
        yield _SCHEMA.ok(state.found)


def is_unchanged(context: Context) -> Iterator[Finding]:
    """Compare the table, except for its indexes, with the one that this version creates."""
    for difference in _differences(context):
        if difference.kind != "index":
            yield _changed(difference, qualified(context))


def has_its_indexes(context: Context) -> Iterator[Finding]:
    """Check that all indexes exist and are valid."""
    found = [_index(difference, context) for difference in _differences(context) if difference.kind == "index"]
    yield from found
    if not any(finding.level.needs_attention for finding in found):
        yield _INDEXES.ok("all are there, and valid")


def is_accessible(context: Context) -> Iterator[Finding]:
    """Check that this role has the privileges that a worker needs."""
    rights = context.connection.execute(catalog_sql.rights(), {"table": context.table}).one()
    missing = ", ".join(right for right, granted in zip(catalog_sql.RIGHTS, rights, strict=True) if not granted)
    if missing:
        yield _RIGHTS.problem(
            f"this role has no {missing} on the table",
            f"as its owner: GRANT {missing} ON {qualified(context)} TO the role",
        )
    else:
        yield _RIGHTS.ok("this role may read and write the table")


def _differences(context: Context) -> list[Difference]:
    return table_differences(context.connection, context.schema)


def _changed(difference: Difference, table: str) -> Finding:
    if difference.ours is None:
        found = str(difference.found)
        if difference.kind == "column" and " NOT NULL" in found and " DEFAULT " not in found:
            return _SCHEMA.problem(
                f"{difference}, which no producer fills: nothing can be enqueued",
                f"ALTER TABLE {table} ALTER COLUMN {_quoted(difference.name)} DROP NOT NULL, or give it a DEFAULT",
            )
        return _SCHEMA.note(str(difference))
    if difference.kind == "setting":
        return _SCHEMA.problem(str(difference), f"ALTER TABLE {table} SET ({difference.name} = {difference.ours})")
    return _SCHEMA.problem(
        str(difference), "find out who changed it, and put it back: no migration does, as none knows of it"
    )


def _index(difference: Difference, context: Context) -> Finding:
    ours, found, name = difference.ours, difference.found, qualified(context, difference.name)
    if ours is None:
        if not str(found).endswith(INVALID):
            return _INDEXES.note(str(difference))
        return _INDEXES.problem(
            f"the index {difference.name} is not valid: what was to build it, or build it anew, was broken off",
            f"DROP INDEX CONCURRENTLY {name}",
        )
    if found == ours + INVALID:
        return _INDEXES.problem(
            f"the index {difference.name} is not valid: it is kept up to date, and serves nobody",
            f"REINDEX INDEX CONCURRENTLY {name}",
        )
    unique = "UNIQUE " if ours.startswith("UNIQUE ") else ""
    definition = ours.removeprefix("UNIQUE ")
    create = f"CREATE {unique}INDEX CONCURRENTLY {_quoted(difference.name)} ON {qualified(context)} {definition}"
    return _INDEXES.problem(str(difference), *([f"DROP INDEX CONCURRENTLY {name}"] if found else []), create)


def qualified(context: Context, name: str = Job.__tablename__) -> str:
    """Return the qualified SQL name of the table, or of another object in its schema."""
    return _quoted(name) if context.schema is None else f"{_quoted(context.schema)}.{_quoted(name)}"


def _quoted(name: str) -> str:
    return postgresql.dialect().identifier_preparer.quote(name)  # type: ignore[no-untyped-call] # SQLAlchemy's


# Checks of vacuum: what prevents it from removing dead rows, and how many there are.
#
# A queue updates each row several times, and every update leaves a dead row. As long as they stay, every claim has to
# read them.


BEHIND: Final = 1_000_000
"""The number of transactions by which a connected standby may lag behind."""
DEAD: Final = 20_000
"""Fewer dead rows than this are no problem, whatever their share."""
SHARE: Final = 0.5
"""The share of dead rows that is a problem. Autovacuum is set to start at 0.02."""

_HOLDERS: Final = Reporter("old transactions")
_ROWS: Final = Reporter("dead rows")
_AUTOVACUUM: Final = Reporter("autovacuum")


def is_held_back(context: Context) -> Iterator[Finding]:
    """Find sessions, prepared transactions and standbys that prevent vacuum from removing rows."""
    old = context.old
    ask = context.connection.execute
    found = [
        *map(_session, ask(catalog_sql.sessions(old))),
        *map(_prepared, ask(catalog_sql.prepared(old))),
        *map(_standby, ask(catalog_sql.standbys(BEHIND))),
    ]
    yield from found or [_HOLDERS.ok(f"nobody holds vacuum back for longer than {ago(old.total_seconds())}")]
    if hidden := ask(catalog_sql.hidden_sessions()).scalar_one():
        yield _HOLDERS.note(
            f"{hidden} sessions of other roles can't be looked at", "GRANT pg_read_all_stats TO the role"
        )


def _session(row: Any) -> Finding:
    who = f"server process {row.pid}, of {row.role}" + (f" ({row.application})" if row.application else "")
    return _HOLDERS.problem(
        f"{who}, has had a transaction open for {ago(row.age)}, and is {row.state}: no row that died since is vacuumed",
        "find out what it waits for, and let it end",
        f"or end it: SELECT pg_terminate_backend({row.pid})",
        "for the future: set idle_in_transaction_session_timeout",
    )


def _prepared(row: Any) -> Finding:
    gid = in_sql(row.gid)
    return _HOLDERS.problem(
        f"the transaction {row.gid!r}, prepared by {row.role}, has been waiting for {ago(row.age)} to be committed:"
        " no row that died since is vacuumed",
        f"ask whose it is, then COMMIT PREPARED {gid} or ROLLBACK PREPARED {gid}",
    )


def _standby(row: Any) -> Finding:
    if row.active:
        return _HOLDERS.problem(
            f"the standby {row.name} reports a query that is {row.transactions:,} transactions old, and keeps what died"
            " since from being vacuumed",
            "end the query there, or set hot_standby_feedback = off, which lets vacuum cancel it",
        )
    return _HOLDERS.problem(
        f"the replication slot {row.name} is kept for a standby that is away, and with it what died in the last"
        f" {row.transactions:,} transactions",
        "bring the standby back",
        f"or give it up: SELECT pg_drop_replication_slot('{row.name}')",
    )


def has_few_dead_rows(context: Context) -> Iterator[Finding]:
    """Check the share of dead rows, and that autovacuum is on."""
    row = context.connection.execute(catalog_sql.vacuum(), {"table": context.table}).one()
    table = qualified(context)
    yield from _autovacuum(row, table)
    share = row.dead / max(row.live + row.dead, 1)
    last = "it was never vacuumed" if row.age is None else f"it was vacuumed {ago(row.age)} ago"
    text = f"{row.dead:,} dead rows beside {row.live:,} live ones ({share:.0%}); {last}"
    if row.dead >= DEAD and share >= SHARE:
        yield _ROWS.problem(
            text,
            "make sure that no old transaction holds vacuum back, and that autovacuum is on",
            f"VACUUM (ANALYZE) {table}",
            "if they come back: a shorter autovacuum_naptime, a higher autovacuum_vacuum_cost_limit",
        )
    else:
        yield _ROWS.ok(text)


def _autovacuum(row: Any, table: str) -> Iterator[Finding]:
    if row.is_on and row.is_counting and not row.is_off_here:
        yield _AUTOVACUUM.ok("it is on")
    if not row.is_on:
        yield _AUTOVACUUM.problem(
            "it is off in the whole server",
            "ALTER SYSTEM SET autovacuum = on, then SELECT pg_reload_conf()",
        )
    if not row.is_counting:
        yield _AUTOVACUUM.problem(
            "track_counts is off, so that it never learns of dead rows",
            "ALTER SYSTEM SET track_counts = on, then SELECT pg_reload_conf()",
        )
    if row.is_off_here:
        yield _AUTOVACUUM.problem("it is off for this table", f"ALTER TABLE {table} RESET (autovacuum_enabled)")


# Checks of the jobs: whether all topics have a handler, and whether workers run them and take back expired leases.


GRACE: Final = timedelta(minutes=1)
"""How long an expired lease may wait for a worker to take it back, unless the workers look less often."""
NAMED: Final = 10
"""The maximum number of topics that are listed separately."""
SIMILAR: Final = 0.7
"""How similar a topic must be to one with a handler to be taken for a misspelling of it; 1 is equal."""

_REGISTER: Final = "register a handler, import the module that does, or check this queue together with the others"
_MISSPELLED: Final = 'if the topic is misspelled: correct it, as "Change waiting jobs" in the SQL reference shows'
_TOPICS: Final = Reporter("topics")
_READY: Final = Reporter("ready jobs")
_LEASES: Final = Reporter("leases")


def is_served(context: Context) -> Iterator[Finding]:
    """Find waiting jobs whose topic has no handler."""
    served = context.topics
    if served is None:
        yield _TOPICS.note("not looked at: give MODULE:QUEUE, of all your workers, to learn of topics nobody serves")
        return
    waiting = [row for row in context.connection.execute(stats_sql.waiting()) if row.topic not in served]
    if not waiting:
        yield _TOPICS.ok(f"this code has a handler for all jobs that wait (it knows {pluralize(len(served), 'topic')})")
        return
    for row in sorted(waiting, key=lambda row: (-row.ready, row.topic))[:NAMED]:
        yield _unserved(row, served, context)
    if len(waiting) > NAMED:
        yield _TOPICS.problem(f"jobs of {len(waiting) - NAMED} more topics wait that nobody serves")


def _unserved(row: Any, served: frozenset[str], context: Context) -> Finding:
    topic = row.topic
    name = named(topic)
    similar = difflib.get_close_matches(topic.strip().lower(), served, n=1, cutoff=SIMILAR)
    question = f"; did you mean {similar[0]}?" if similar else ""
    options = ["--topic", topic, *([] if context.schema is None else ["--schema", context.schema])]
    return _TOPICS.problem(
        f"the topic {name} has no handler: {pluralize(row.ready, 'job')} of it ready, {row.scheduled:,} scheduled"
        + question,
        *([_REGISTER] if name == topic else []),  # no handler can have a topic that is not valid
        _correction(topic, similar[0], context) if similar else _MISSPELLED,
        f"if nobody wants them: brooq-worker cancel {' '.join(map(in_shell, options))}",
    )


def _correction(topic: str, right: str, context: Context) -> str:
    return (
        f"if the topic is misspelled: UPDATE {qualified(context)} SET topic = {in_sql(right)}, updated_at = now()"  # noqa: S608 - shown, not executed
        f" WHERE topic = {in_sql(topic)} AND state IN ('pending', 'failed')"
    )


def is_worked_on(context: Context) -> Iterator[Finding]:
    """Find topics whose jobs have been ready for long, although there is a handler: `is_served` finds the others."""
    served = context.topics
    ages = ((row.topic, row.seconds) for row in context.connection.execute(stats_sql.ready_ages()))
    late = sorted(
        (-seconds, topic)
        for topic, seconds in ages
        if seconds is not None and seconds >= context.long.total_seconds() and (served is None or topic in served)
    )
    if not late:
        whose = "no job" if served is None else "no job with a handler"
        yield _READY.ok(f"{whose} has been ready for {format_duration(context.long)} or longer")
        return
    in_flight = {row.topic: row.in_flight for row in context.connection.execute(stats_sql.in_flight())}
    topics = [
        f"{named(topic)} (the oldest for {ago(-seconds)}, {in_flight.get(topic, 0):,} in flight)"
        for seconds, topic in late[:NAMED]
    ]
    more = [pluralize(len(late) - NAMED, "more topic")] if len(late) > NAMED else []
    options = "" if context.schema is None else f" --schema {in_shell(context.schema)}"
    yield _READY.problem(
        f"jobs have been ready for {format_duration(context.long)} or longer: {', '.join(topics + more)}",
        "if none is in flight: start a worker that serves the topic; when a worker starts, it logs its topics",
        "if some are: look for hung handlers at /healthz of the workers; if there are none, add workers",
        f"to see whether the jobs get fewer: brooq-worker stats{options}",
    )


def is_reaped(context: Context) -> Iterator[Finding]:
    """Find leases that expired some time ago, and that no worker has taken back."""
    grace = max(GRACE, 2 * context.reaper_period)
    rows = context.connection.execute(catalog_sql.expired(), {"grace": grace}).all()
    if not rows:
        yield _LEASES.ok(f"none ran out more than {ago(grace.total_seconds())} ago")
        return
    topics = [row.topic for row in rows[:NAMED]] + ([f"{len(rows) - NAMED} more"] if len(rows) > NAMED else [])
    yield _LEASES.problem(
        f"{sum(row.jobs for row in rows):,} jobs have a lease that ran out, the oldest"
        f" {ago(max(row.seconds for row in rows))} ago, and no worker took them back: {', '.join(topics)}",
        "start a worker, of any topic: it takes back the jobs of all",
        "if workers are running, look for errors of the reaper in their logs and at /healthz",
    )


BUDGET: Final = timedelta(seconds=10)
"""The time limit of each query."""

Checks: TypeAlias = Mapping[str, Check]
"""Name -> check. The name is used for the finding if the check itself fails."""

_OF_SERVER: Final[Checks] = MappingProxyType(
    {"database": can_be_written, "version": is_supported, "clock": tells_the_time}
)
_OF_TABLE: Final[Checks] = MappingProxyType(
    {
        "schema": is_unchanged,
        "indexes": has_its_indexes,
        "rights": is_accessible,
        "topics": is_served,
        "ready jobs": is_worked_on,
        "leases": is_reaped,
    }
)
#: Not of a standby, which vacuums nothing itself.
_OF_VACUUM: Final[Checks] = MappingProxyType({"dead rows": has_few_dead_rows, "old transactions": is_held_back})


def run_checks(
    engine: Engine,
    *,
    topics: frozenset[str] | None = None,
    reaper_period: timedelta = timedelta(seconds=30),
    wakeup: str = "listen",
    old: timedelta = timedelta(minutes=10),
    long: timedelta = timedelta(minutes=10),
) -> Iterator[Finding]:
    """Run all checks, and yield each finding as soon as it is known.

    Args:
        engine: A psycopg engine. Its ``schema_translate_map`` selects the table's schema.
        topics: The topics that have a handler; ``None`` if that is not known.
        reaper_period: The setting of the workers.
        wakeup: The setting of the workers.
        old: The age from which an open transaction is a problem.
        long: The time from which on a job that is ready has waited too long.
    """
    try:
        with short_transaction(engine) as connection:
            # A connection pooler in transaction mode doesn't support prepared statements.
            connection.connection.driver_connection.prepare_threshold = None  # type: ignore[union-attr] # psycopg's
            schema = translated_schema(connection)
            table_oid = connection.execute(catalog_sql.table_oid(schema)).scalar() or 0
            is_standby = connection.execute(catalog_sql.server()).one().is_standby
            context = Context(
                engine, connection, schema, table_oid, is_standby, topics, reaper_period, wakeup, old, long
            )
    except SQLAlchemyError as error:
        yield Reporter("database").problem(
            f"can't be reached: {format_error(error)}",
            "check that the server runs, that it lets this host and role in, and that the address is right",
        )
        return
    yield from _all(_OF_SERVER, context)
    table_is_ours = list(_looked("schema", is_ours, context))
    yield from table_is_ours
    if all(finding.level is Level.OK for finding in table_is_ours):
        yield from _all(_OF_TABLE, context)
        if not context.is_standby:
            yield from _all(_OF_VACUUM, context)
    if not context.is_standby:  # it has no notifications
        yield from _looked("wake-up", hears_notifications, context)


def _all(checks: Checks, context: Context) -> Iterator[Finding]:
    for name, check in checks.items():
        yield from _looked(name, check, context)


def _looked(name: str, check: Check, context: Context) -> Iterator[Finding]:
    """Run one check in a transaction of its own. If it fails, that is a finding too."""
    try:
        with short_transaction(context.engine) as connection:
            connection.execute(set_statement_timeout(), {"milliseconds": server_timeout(BUDGET)})
            yield from list(check(replace(context, connection=connection)))
    except SQLAlchemyError as error:
        if sqlstate(error) == QUERY_CANCELED:
            text = f"it took longer than {format_duration(BUDGET)} to look"
        else:
            text = f"it couldn't be looked at: {format_error(error)}"
        yield Reporter(name).unknown(text, "look at the server, and try again")
