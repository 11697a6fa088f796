"""Statements that replay jobs, and find their copies. A *copy* is the new job that replays an original.

A copy is found by its idempotency key, which contains the original's ID. The copy of a dead or canceled job *continues*
it, unless it is restarted: the copy gets the original's steps and messages, and lists its *predecessors* in ``meta``.
For example, if C continues B, which continues A, then the predecessors of C are [A, B].
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final
from uuid import UUID

from sqlalchemy import (
    Table,
    all_,
    and_,
    any_,
    bindparam,
    case,
    cast,
    exists,
    func,
    literal_column,
    or_,
    select,
    true,
)
from sqlalchemy.dialects.postgresql import JSONB, insert
from sqlalchemy.sql.expression import CTE, ColumnElement, Executable
from sqlalchemy.types import Text

from sqlalchemy_brooq.db.sql.common import (
    JOB_ID,
    UUID_ARRAY,
    AnySelect,
    among,
    attribution,
    distinct_topics,
    in_array,
    in_states,
    is_json,
    job_column,
    json_object,
    materialized,
)
from sqlalchemy_brooq.db.sql.dependencies import COPIES, blocking_values, failure, has_children, with_copied_edges
from sqlalchemy_brooq.db.sql.steps import HANDLED, kind_literal, of_kind
from sqlalchemy_brooq.models import JOB, MESSAGE, OPTION_COLUMNS, STEP, StepKind
from sqlalchemy_brooq.states import (
    ENDED_BY_STEP,
    HOOK_FOR,
    INHERITED_META,
    PAYLOAD_CLEARED,
    PREDECESSORS,
    REPLAY_ATTRIBUTION,
    REPLAY_KEY_PREFIX,
    TERMINAL,
    UNSUCCESSFUL,
    JobState,
)
from sqlalchemy_brooq.util.uuid7 import MIN_ID

IS_CLEARED: Final = func.jsonb_extract_path(JOB.c.meta, PAYLOAD_CLEARED).is_not(None)
"""Matches jobs that cannot be replayed, because their payload was removed."""
REPLAY: Final = JOB.alias("replay")
_REPLAY_KEY: Final = func.concat(REPLAY_KEY_PREFIX, JOB.c.id)
IS_REPLAY: Final = and_(REPLAY.c.topic == JOB.c.topic, REPLAY.c.idempotency_key == _REPLAY_KEY)
"""Joins a job to its `REPLAY`."""

_IS_NOT_RESTARTED: Final = JOB.c.id != all_(bindparam("restart_id", type_=UUID_ARRAY))
_RETRY_STEPS_IDS: Final = bindparam("retry_steps_id", type_=UUID_ARRAY)
_MAX_ID: Final = UUID(int=2**128 - 1)
_DROPPED_COLUMNS: Final = ("idempotency_key", "debounce_key")
_COPIED_COLUMNS: Final = ("topic", "priority", "payload", *(n for n in OPTION_COLUMNS if n not in _DROPPED_COLUMNS))
_COPIED_META: Final = (*INHERITED_META, HOOK_FOR)


def has_replay() -> ColumnElement[bool]:
    """Match jobs that have been replayed."""
    return exists().where(IS_REPLAY).correlate_except(REPLAY)


@cache
def replay_chunk() -> Executable:
    """Insert the `COPIES` of finished jobs, with their parents, steps and messages; returns (id, topic, waits_for).

    Jobs are skipped if they have a replay, a cleared payload or a failed parent, or if an unfinished job has their
    unique key. The payload is copied on the server, because decoding it in Python could change a number. The other
    parameters are ``by``, ``reason``, the array ``restart_id`` of the jobs whose copies start over, and the array
    ``retry_steps_id`` of the jobs whose copies continue and repeat all failed steps.
    """
    copied = {key: JOB.c.meta[key] for key in _COPIED_META}
    copied |= {REPLAY_ATTRIBUTION: attribution(), PREDECESSORS: _predecessors_of_copy()}
    meta = json_object(replays=JOB.c.id, **copied)
    values: dict[str, Any] = {"id": COPIES.c.id, "idempotency_key": _REPLAY_KEY, "meta": func.jsonb_strip_nulls(meta)}
    values |= {name: JOB.c[name] for name in _COPIED_COLUMNS}
    # With fifo, the copy must follow the jobs that this transaction has already enqueued.
    is_plain = and_(JOB.c.concurrency_key.is_(None), ~has_children())
    created_at = case((is_plain, func.now()), else_=func.statement_timestamp())
    values |= {name: created_at.label(name) for name in ("created_at", "updated_at")} | blocking_values(
        _start_of_copy()
    )
    is_replayable = in_states(TERMINAL).is_(true()), ~IS_CLEARED, failure().is_(None)  # IS TRUE: not via job_terminal
    rows = select(*values.values()).where(JOB.c.id == COPIES.c.job_id, *is_replayable).order_by(COPIES.c.id)
    replays = insert(JOB).from_select(list(values), materialized(rows), include_defaults=False).on_conflict_do_nothing()
    continues = predecessors().is_not(None).label("continues")
    return _with_copied_progress(with_copied_edges(replays.returning(*JOB.c["id", "topic", "waits_for"], continues)))


def predecessors() -> ColumnElement[Any]:
    """Return the JSON array of the jobs that a job continues, oldest first; NULL if there are none."""
    return func.jsonb_extract_path(JOB.c.meta, literal_column(f"'{PREDECESSORS}'"), type_=JSONB)


@cache
def find_copy() -> AnySelect:
    """Select (has_ended, copy_id, meta) of the job ``job_id``. ``copy_id`` is its replay, and ``meta`` is JSON text."""
    copy_id = select(REPLAY.c.id).where(IS_REPLAY).correlate(JOB).scalar_subquery()
    has_ended = in_states(TERMINAL)
    columns = has_ended.label("has_ended"), case((has_ended, copy_id)).label("copy_id")
    return select(*columns, cast(JOB.c.meta, Text).label("meta")).where(JOB.c.id == JOB_ID)


@cache
def find_copy_of_deleted() -> AnySelect:
    """Select the ID of any job that replays or continues the job ``job_id``, which may no longer exist.

    The topic of a deleted job is unknown, and ``meta`` has no index. So this reads all replays, whose idempotency keys
    form one range of ``job_idempotency`` in each topic.
    """
    job_id = cast(JOB_ID, Text)
    topics = select(distinct_topics(JOB.c.idempotency_key.is_not(None)))
    in_range = JOB.c.idempotency_key.between(f"{REPLAY_KEY_PREFIX}{MIN_ID}", f"{REPLAY_KEY_PREFIX}{_MAX_ID}")
    is_copy = or_(JOB.c.idempotency_key == REPLAY_KEY_PREFIX + job_id, func.jsonb_exists(predecessors(), job_id))
    return select(JOB.c.id).where(in_array(JOB.c.topic, topics), in_range, is_copy)


def is_repeated_by_replay() -> ColumnElement[bool]:
    """Match the failed steps that a plain replay repeats: the task did not handle them, and a failure ended the job."""
    return _is_unhandled(STEP.c.data) & _was_ended_by_step(STEP)


def _start_of_copy() -> ColumnElement[Any]:
    """Return the ``available_at`` of a copy: now, or the original's time if it was canceled while scheduled for later.

    The original's time is not kept if it was waiting for parents or a message. Nor is it kept if the original had
    already run and the copy starts over, because the delay then came from that run, as with a retry or a sleep.
    """
    was_delayed = in_states({JobState.CANCELED}), JOB.c.waits_for.is_(None), JOB.c.receiving.is_(None)
    keeps_time = and_(*was_delayed, JOB.c.claimed_at.is_(None) | _IS_NOT_RESTARTED)
    return func.greatest(case((keeps_time, JOB.c.available_at)), func.now())


def _predecessors_of_copy() -> ColumnElement[Any]:
    continues = and_(in_states(UNSUCCESSFUL).is_(true()), _IS_NOT_RESTARTED) | (JOB.c.id == any_(_RETRY_STEPS_IDS))
    earlier = case((is_json(predecessors(), "array"), predecessors()), else_=func.jsonb_build_array())
    return case((continues, earlier.concat(func.jsonb_build_array(JOB.c.id))))


def _with_copied_progress(new_jobs: AnySelect) -> Executable:
    """Make *new_jobs*, which inserts `COPIES`, also copy the steps and messages for each copy that ``continues``.

    With two statements in autocommit mode, a worker could claim a copy before it has its steps, and start over. Rows of
    ``brooq_wait`` are not copied, so a wait that has neither a message nor a timeout starts again with a new deadline.
    """
    new = new_jobs.selected_columns
    is_continuing = among(COPIES.c.id, select(new.id).where(new.continues))

    def copy_rows(table: Table, is_dropped: ColumnElement[bool], **changed: ColumnElement[Any]) -> CTE:
        values = {**dict(table.c.items()), "job_id": COPIES.c.id, **changed}
        of_originals = (
            table.c.job_id == COPIES.c.job_id,
            in_array(table.c.job_id, select(COPIES.c.job_id).correlate(None)),
        )
        rows = select(*values.values()).where(*of_originals, is_continuing, is_dropped.is_not(true()))
        # A step that is retried for the second time has a row of the kind RETRIED already.
        copied = insert(table).from_select(list(values), materialized(rows)).on_conflict_do_nothing()
        return copied.cte(f"copied_{table.name}")

    # A failure is repeated by leaving out its row.
    is_failure, retries_all = of_kind(StepKind.FAILURE), STEP.c.job_id == any_(_RETRY_STEPS_IDS)
    is_repeated = is_failure & (is_repeated_by_replay() | (retries_all & _is_unhandled(STEP.c.data)))
    kind = case((is_failure & retries_all, kind_literal(StepKind.RETRIED)), else_=STEP.c.kind)
    waits_again = MESSAGE.c.timed_out & _is_unhandled(MESSAGE.c.value) & _was_ended_by_step(MESSAGE)
    return new_jobs.add_cte(copy_rows(STEP, is_repeated, kind=kind), copy_rows(MESSAGE, waits_again))


def _is_unhandled(failure: ColumnElement[Any]) -> ColumnElement[bool]:
    return func.jsonb_extract_path_text(failure, HANDLED) == "false"


def _was_ended_by_step(table: Table) -> ColumnElement[bool]:
    return func.jsonb_extract_path(job_column("meta", table.c.job_id), ENDED_BY_STEP).is_not(None)
