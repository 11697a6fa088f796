"""Statements that cancel and replay many jobs, one slice of ids at a time.

None of them waits for a lock: rows that another transaction has locked are skipped, and the caller tries them again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from types import MappingProxyType
from typing import Any, Final, TypeAlias

from sqlalchemy import (
    ColumnElement,
    Executable,
    Integer,
    Interval,
    Text,
    Uuid,
    and_,
    any_,
    cast,
    exists,
    false,
    func,
    literal_column,
    or_,
    select,
    tuple_,
    update,
)
from sqlalchemy import bindparam as bind
from sqlalchemy.dialects.postgresql import ARRAY, insert

from sqlalchemy_brooq.db.sql.common import (
    TIMESTAMP,
    AnySelect,
    among,
    entering,
    in_states,
    known,
    leased,
    literal,
    rows_of,
)
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import CLAIMABLE, HELD, REPLAY_KEY_PREFIX, TERMINAL, TRANSITIONS, Event, JobState

# Statements that read jobs for people: one job with all its details, and counts by topic.
#
# Filters and pages of jobs are in `searching`. States are SQL literals, so that PostgreSQL can use the partial indexes
# with a generic plan too. No statement here locks a row.


#: Columns that an answer has only if the caller asks for them, by name. JSON is returned as text, as it is stored.
PRIVATE_FIELDS: Final[Mapping[str, ColumnElement[Any]]] = MappingProxyType(
    {
        "key": JOB.c.idempotency_key.label("key"),
        "error": JOB.c.last_error.label("error"),
        "payload": cast(JOB.c.payload, Text).label("payload"),
        "result": cast(JOB.c.result, Text).label("result"),
    }
)
DOCUMENTS: Final = ("payload", "result")
"""The names in `PRIVATE_FIELDS` whose columns are JSON."""
_MOMENTS: Final = ("available_at", "claimed_at", "locked_until", "created_at", "updated_at")


@cache
def one(*, payload: bool, pretty: bool) -> AnySelect:
    """Select all details of a job, and the id and state of the job that replays it. Parameter: ``job_id``.

    Args:
        payload: Whether to include payload and result.
        pretty: Whether the server indents their JSON. Decoding and encoding it here could change a number.
    """
    replay, is_replay = replay_of_job()
    documents = {
        name: func.jsonb_pretty(JOB.c[name]).label(name) if pretty else PRIVATE_FIELDS[name] for name in DOCUMENTS
    }
    shown = [PRIVATE_FIELDS["key"], PRIVATE_FIELDS["error"], *(documents.values() if payload else ())]
    noted = (JOB.c.meta[name].astext.label(name) for name in ("chained_by", "replays"))
    return (
        select(*described(), *shown, *noted, replay.c.id.label("replay_id"), replay.c.state.label("replay_state"))
        .select_from(JOB.outerjoin(replay, is_replay))
        .where(JOB.c.id == bind("job_id", type_=Uuid))
    )


def replay_of_job() -> tuple[Any, ColumnElement[bool]]:
    """Return an alias of the table for the job that replays another one, and the condition to join it."""
    replay = JOB.alias("replay")
    key = func.concat(REPLAY_KEY_PREFIX, JOB.c.id)
    return replay, and_(replay.c.topic == JOB.c.topic, replay.c.idempotency_key == key)


def waiting(topics: Collection[str] = ()) -> AnySelect:
    """Count the claimable jobs: (topic, ready, scheduled, failed). The failed jobs are also counted in the other
    columns.

    Args:
        topics: Count only these; all topics if empty. The same for the other counts.
    """
    is_ready = JOB.c.available_at <= func.now()
    return _by_topic(
        func.count().filter(is_ready).label("ready"),
        func.count().filter(~is_ready).label("scheduled"),
        func.count().filter(JOB.c.state == literal(JobState.FAILED)).label("failed"),
        where=in_states(CLAIMABLE),
        topics=topics,
    )


def in_flight(topics: Collection[str] = ()) -> AnySelect:
    """Count the jobs that workers hold: (topic, in_flight)."""
    return _by_topic(func.count().label("in_flight"), where=leased(), topics=topics)


def dead(topics: Collection[str] = ()) -> AnySelect:
    """Count the dead jobs: (topic, dead). Slow if the table has many terminal jobs."""
    return _by_topic(func.count().label("dead"), where=in_states({JobState.DEAD}), topics=topics)


def latest_dead() -> AnySelect:
    """Count the dead among the jobs that ended last: (topic, dead_at_least). Fast on any table.

    Parameter: ``limit``, how many of these jobs are read.
    """
    ended_last = select(JOB.c.topic, JOB.c.state).where(in_states(TERMINAL)).order_by(JOB.c.updated_at.desc())
    latest = ended_last.limit(bind("limit", type_=Integer)).subquery()
    count = func.count().label("dead_at_least")
    return select(latest.c.topic, count).where(latest.c.state == literal(JobState.DEAD)).group_by(latest.c.topic)


def ended(topics: Collection[str] = ()) -> AnySelect:
    """Count the jobs that ended within the last ``period``: (topic, done, dead, canceled).

    Parameter: ``period``, a ``timedelta``.
    """
    lately = JOB.c.updated_at > func.now() - bind("period", type_=Interval)
    counts = (
        func.count().filter(JOB.c.state == literal(state)).label(state) for state in JobState if state in TERMINAL
    )
    return _by_topic(*counts, where=and_(in_states(TERMINAL), lately), topics=topics)


def _by_topic(*counts: ColumnElement[int], where: ColumnElement[bool], topics: Collection[str]) -> AnySelect:
    chosen = [of_topics(topics)] if topics else []
    return select(JOB.c.topic, *counts).where(where, *chosen).group_by(JOB.c.topic)


def of_topics(topics: Collection[str]) -> ColumnElement[bool]:
    """Match jobs of one of *topics*."""
    return JOB.c.topic == any_(bind(None, [*topics], ARRAY(Text)))


def described() -> tuple[ColumnElement[Any], ...]:
    """Return the columns that every answer about a job has; ``asked_at`` is the time of the query."""
    plain = (JOB.c[name] for name in ("id", "topic", "priority", "state", "attempts", "requeues", "locked_by"))
    return *plain, *(known(JOB.c[name]).label(name) for name in _MOMENTS), func.now().label("asked_at")


# Statements that search for jobs: the filter, pages of jobs in the order of an index, and counts.
#
# The table may have millions of terminal jobs, so callers limit them to a period or look for a key. States are SQL
# literals, as in `browsing`.


TimeBound: TypeAlias = datetime | timedelta
"""A point in time, or how long ago it was."""
EVERY: Final = frozenset(JobState)


@dataclass(frozen=True, slots=True)
class Filter:
    """Conditions that jobs must meet. A field that is not given sets no condition."""

    topics: tuple[str, ...] = ()
    states: frozenset[JobState] = frozenset()
    key: str | None = None
    """The exact idempotency key."""
    created_since: TimeBound | None = None
    created_until: TimeBound | None = None
    ended_since: TimeBound | None = None
    """A condition for terminal jobs only. To exclude the other jobs, give only terminal `states`."""
    ended_until: TimeBound | None = None
    """The same."""
    payload: tuple[tuple[tuple[str, ...], str], ...] = ()
    """Paths into the payload, each with the value that must be there, as text."""
    asked_at: datetime | None = None
    """The time that durations count back from; ``None`` is now."""

    def conditions(self) -> Iterator[ColumnElement[bool]]:
        """Yield the conditions for a ``where()``."""
        if self.topics:
            yield of_topics(self.topics)
        elif self.key is not None:
            yield JOB.c.topic == func.any(_keyed_topics())
        if self.key is not None:
            yield JOB.c.idempotency_key == self.key
        yield from self._state_conditions()
        yield from self._between(JOB.c.created_at, self.created_since, self.created_until)
        for path, value in self.payload:
            yield func.jsonb_extract_path_text(JOB.c.payload, *(bind(None, name, Text) for name in path)) == value

    def _state_conditions(self) -> Iterator[ColumnElement[bool]]:
        """Match rows in the wanted states: one part for each partial index that has some of them."""
        ended = [*self._between(JOB.c.updated_at, self.ended_since, self.ended_until)]
        states = self.states or EVERY
        if states == EVERY and not ended:
            return
        further: dict[frozenset[JobState], list[ColumnElement[bool]]] = {
            CLAIMABLE: [],
            HELD: [JOB.c.locked_until.is_not(None)],
            TERMINAL: ended,
        }
        parts = ((states & group, conditions) for group, conditions in further.items())
        yield or_(*(and_(in_states(part), *conditions) for part, conditions in parts if part))

    def _between(
        self, column: ColumnElement[datetime], since: TimeBound | None, until: TimeBound | None
    ) -> Iterator[ColumnElement[bool]]:
        if since is not None:
            yield column >= self._moment(since)
        if until is not None:
            yield column < self._moment(until)

    def _moment(self, when: TimeBound) -> ColumnElement[datetime]:
        if isinstance(when, datetime):
            return bind(None, when, TIMESTAMP)
        now = func.now() if self.asked_at is None else bind(None, self.asked_at, TIMESTAMP)
        return now - cast(when, Interval)


def page_by_id(wanted: Filter, private: Collection[str], *, goes_on: bool) -> AnySelect:
    """Select a page of jobs, newest first. Ids don't change, so no job is missed or repeated between two pages.

    Parameters: ``limit``, and ``after_id`` if *goes_on*.

    Args:
        wanted: Which jobs.
        private: The names of `PRIVATE_FIELDS` that the answer includes.
        goes_on: Whether the page follows another one, whose last id is ``after_id``.
    """
    rest = [JOB.c.id < bind("after_id", type_=Uuid)] if goes_on else []
    return _page(private).where(*rest, *wanted.conditions()).order_by(JOB.c.id.desc())


def page_by_end(wanted: Filter, private: Collection[str], *, goes_on: bool) -> AnySelect:
    """Select a page of terminal jobs, those that ended last first. Arguments as for `page_by_id`.

    Parameters: ``limit``, and if *goes_on* ``after_id`` and ``after_end``: the columns ``id`` and ``ended`` of the last
    row of the page before.
    """
    after = tuple_(cast(bind("after_end", type_=Text), TIMESTAMP), bind("after_id", type_=Uuid))
    rest = [tuple_(JOB.c.updated_at, JOB.c.id) < after] if goes_on else []
    order = JOB.c.updated_at.desc(), JOB.c.id.desc()
    page = _page(private).add_columns(_exact(JOB.c.updated_at).label("ended"))
    return page.where(*rest, *wanted.conditions()).order_by(*order)


def counts(wanted: Filter, *, for_replay: bool) -> AnySelect:
    """Count jobs by state: (state, jobs, replayed). Counting stops after ``limit`` jobs.

    Args:
        wanted: Which jobs.
        for_replay: Whether to look for the replay of each job. If not, ``replayed`` is 0.
    """
    _, is_replay = replay_of_job()
    is_replayed = (exists().where(is_replay).correlate(JOB) if for_replay else false()).label("is_replayed")
    some = select(JOB.c.state, is_replayed).where(*wanted.conditions()).limit(bind("limit", type_=Integer)).subquery()
    replayed = func.count().filter(some.c.is_replayed)
    return select(some.c.state, func.count().label("jobs"), replayed.label("replayed")).group_by(some.c.state)


def ids(wanted: Filter) -> AnySelect:
    """Select the ids of up to ``limit`` jobs, in no particular order."""
    return select(JOB.c.id).where(*wanted.conditions()).limit(bind("limit", type_=Integer))


def longest_running(private: Collection[str]) -> AnySelect:
    """Select up to ``limit`` running jobs, those that have run for longest first."""
    return _page(private).where(leased()).order_by(JOB.c.claimed_at, JOB.c.id)


def died(private: Collection[str]) -> AnySelect:
    """Select up to ``limit`` jobs that died within the last ``period``, the latest first."""
    lately = JOB.c.updated_at > func.now() - bind("period", type_=Interval)
    is_dead = and_(in_states(TERMINAL), JOB.c.state == literal(JobState.DEAD), lately)
    return _page(private).where(is_dead).order_by(JOB.c.updated_at.desc(), JOB.c.id.desc())


def _keyed_topics() -> ColumnElement[Any]:
    """Return an array of all topics that have idempotency keys, and a NULL at the end.

    Before PostgreSQL 18 a search for a key without a topic reads the whole index, which begins with the topic, or the
    whole table. Each topic is found by one lookup in the index, from the topic before it.
    """
    job = JOB.alias()
    after = select(job.c.topic).where(job.c.idempotency_key.is_not(None)).order_by(job.c.topic).limit(1)
    topics = select(after.scalar_subquery().label("topic")).cte("keyed_topics", recursive=True)
    is_one = topics.c.topic.is_not(None)
    step = after.where(job.c.topic > topics.c.topic).scalar_subquery()
    topics = topics.union_all(select(step).where(is_one))
    return func.array(select(topics.c.topic).scalar_subquery())


def _page(private: Collection[str]) -> AnySelect:
    shown = (column for name, column in PRIVATE_FIELDS.items() if name in private)
    return select(*described(), *shown).limit(bind("limit", type_=Integer))


def _exact(moment: ColumnElement[datetime]) -> ColumnElement[str]:
    """Return *moment* as text that can be cast back without loss, whatever the session's settings are."""
    return func.to_jsonb(moment).op("#>>")(literal_column("'{}'"))


def chosen(wanted: Filter) -> AnySelect:
    """Select id and state of all jobs that match *wanted*, sorted by id: in this order no two slices can deadlock."""
    return select(JOB.c.id, JOB.c.state).where(*wanted.conditions()).order_by(JOB.c.id)


def chosen_for_replay(wanted: Filter) -> AnySelect:
    """Select (id, state, is_replayed) of all jobs that match *wanted*, sorted by id."""
    replay, is_replay = replay_of_job()
    is_replayed = replay.c.id.is_not(None).label("is_replayed")
    return chosen(wanted).add_columns(is_replayed).select_from(JOB.outerjoin(replay, is_replay))


def cancel_slice(states: Iterable[JobState]) -> Executable:
    """Cancel the jobs ``job_id`` that are in one of *states*; returns (id, locked_by) of each canceled job.

    Parameter: the array ``job_id``.
    """
    leaves, _ = TRANSITIONS[Event.CANCELED]
    locked = (
        select(JOB.c.id)
        .where(_given(), in_states(leaves & frozenset(states)))
        .order_by(JOB.c.id)
        .with_for_update(skip_locked=True, key_share=True)
        .cte("locked")
        .prefix_with("MATERIALIZED")
    )
    return (
        update(JOB)
        .where(among(JOB.c.id, select(locked.c.id)))
        .values(state=entering(Event.CANCELED), updated_at=func.now())
        .returning(JOB.c.id, JOB.c.locked_by)
    )


@cache
def replay_slice() -> Executable:
    """Replay jobs as `producing.replay_job` does; returns (id, topic) of each new job.

    Jobs that are not terminal, or were replayed before, are left out. Parameters: the arrays ``copy_job_id``, the jobs
    to replay, and ``copy_id``, the ids of the new jobs.
    """
    copy = rows_of("copy", {"job_id": Uuid(), "id": Uuid()}, numbered=True)
    copied = {
        "id": copy.c.id,
        "topic": JOB.c.topic,
        "priority": JOB.c.priority,
        "payload": JOB.c.payload,
        "idempotency_key": func.concat(REPLAY_KEY_PREFIX, JOB.c.id),
        "meta": func.jsonb_build_object("replays", JOB.c.id),
    }
    originals = (
        select(*copied.values())
        .select_from(copy.join(JOB, JOB.c.id == copy.c.job_id))
        .where(in_states(TERMINAL))
        .order_by(copy.c.n)
    )
    return (
        insert(JOB)
        .from_select(list(copied), originals, include_defaults=False)
        .on_conflict_do_nothing()
        .returning(JOB.c.id, JOB.c.topic)
    )


@cache
def fates() -> AnySelect:
    """Select (id, state, replay_id) of the jobs ``job_id`` that exist. ``replay_id`` is the job that replays it, or
    NULL.

    Parameter: the array ``job_id``.
    """
    replay, is_replay = replay_of_job()
    return (
        select(JOB.c.id, JOB.c.state, replay.c.id.label("replay_id"))
        .select_from(JOB.outerjoin(replay, is_replay))
        .where(_given())
    )


def _given() -> Any:
    return among(JOB.c.id, select(rows_of("job", {"id": Uuid()}).c.id))
