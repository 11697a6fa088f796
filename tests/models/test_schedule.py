"""Validation of schedules, and the ways of editing them."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest
from sqlalchemy import Engine, select, text, update
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Schedule, testing
from tests.support.catalogs import run_sql
from tests.support.logs import logged_events
from tests.support.schedules import add_schedules, downtime, fired, gaps

INVALID_TIMINGS: list[tuple[dict[str, Any], str]] = [
    ({"cron": "61 * * * *"}, "61 .*minute"),
    ({"cron": "0 0 31 2 *"}, "day-of-month"),
    ({"cron": "0 0 */31 2 mon#5"}, "matches no date"),
    ({"cron": 5}, "cron"),
    ({"cron": "* * * * *", "timezone": "Mars/Base"}, "Mars/Base"),
    ({"cron": "* * * * *", "timezone": "Europe"}, "time zone"),
    ({"cron": "* * * * *", "timezone": "../x"}, "time zone"),
    ({"cron": "* * * * *", "every": "1s"}, "both"),
    ({"timezone": "Europe/Berlin"}, "cron or every"),
    ({"every": "999ms"}, "at least 1s"),
    ({"every": 10}, "no unit"),
    ({"every": "1s", "missed": "some"}, "missed"),
    ({"every": "1s", "overlap": "wait"}, "overlap"),
    ({"every": "1s", "catch_up": "-1h"}, "catch_up"),
]


@pytest.mark.parametrize(("options", "message"), INVALID_TIMINGS)
def test_invalid_timing_fails_where_it_is_written(options: dict[str, Any], message: str) -> None:
    with pytest.raises(brooq.InvalidJob, match=message):
        Schedule("s", "t", **options)
    with pytest.raises(brooq.ConfigError, match=message):
        brooq.Queue().handler("t", **options)


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("name", ""),
        ("topic", "A"),
        ("payload", {1}),
        ("priority", 3),
        ("paused", 1),
        ("headers", {"a": 1}),
        ("cron", ""),
    ],
)
def test_invalid_assignment_fails(column: str, value: object) -> None:
    with pytest.raises(brooq.InvalidJob, match=column):
        setattr(Schedule("s", "t", every="1s"), column, value)


def test_periodic_task_must_be_able_to_run_every_tick() -> None:
    queue = brooq.Queue()

    with pytest.raises(brooq.RegistrationError, match="region"):
        queue.task("t", every="1s")(lambda region: None)
    with pytest.raises(brooq.RegistrationError, match="idempotency_key"):
        queue.task("t", every="1s", idempotency_key="k")(lambda: None)
    with pytest.raises(brooq.RegistrationError, match="debounce_key"):
        queue.task("t", every="1s", debounce_key="k", delay="1s")(lambda: None)
    queue.schedule(Schedule("t", "other", every="1s"))
    with pytest.raises(brooq.RegistrationError, match="already declared"):
        queue.task("t", every="1s")(lambda: None)
    assert not queue.topics


def fire(engine: Engine) -> None:
    with engine.begin() as connection:
        testing.drain(connection, brooq.Queue(engine))


EDITS: dict[str, Callable[[Session, str, str, Any], object]] = {
    "orm": lambda session, name, column, value: setattr(session.get_one(Schedule, name), column, value),
    "merge": lambda session, name, column, value: session.merge(minutely(name, **{column: value})),
    "bulk": lambda session, name, column, value: session.execute(
        update(Schedule).filter_by(name=name).values({column: value})
    ),
    "by-key": lambda session, name, column, value: session.execute(update(Schedule), [{"name": name, column: value}]),
    "sql": lambda session, name, column, value: session.execute(
        text(f"UPDATE brooq_schedule SET {column} = :value WHERE name = :name"), {"name": name, "value": value}
    ),
}


def minutely(name: str = "s", **options: Any) -> Schedule:
    defaults: dict[str, Any] = {"cron": "* * * * *", "missed": "all"}
    return Schedule(name, "t", **defaults | options)


@pytest.mark.parametrize(
    "edit",
    [pytest.param(edit, id=name, marks=() if name == "orm" else pytest.mark.extended) for name, edit in EDITS.items()],
)
def test_edit_of_the_timing_fires_no_past_tick(engine: Engine, session: Session, edit: Any) -> None:
    changes = {"cron": "*/2 * * * *", "timezone": "Asia/Tokyo", "paused": False, "priority": 1}
    add_schedules(engine, *(minutely(name, paused=name == "paused") for name in changes))
    downtime(engine, "10m")
    edited_at, loaded = datetime.now(UTC), session.scalars(select(Schedule)).all()

    for name, value in changes.items():
        edit(session, name, name, value)
    session.commit()
    fire(engine)

    past = {name for name in changes if any(tick < edited_at for tick in fired(engine, name))}
    assert past == {"priority"}  # other edits do not lose the ticks that are owed
    assert all(schedule.next_at > edited_at for schedule in loaded)


@pytest.mark.extended
def test_pause_that_no_worker_noticed_drops_its_ticks(engine: Engine, session: Session) -> None:
    edits = {name: edit for name, edit in EDITS.items() if name != "sql"}
    add_schedules(engine, *map(minutely, edits))
    for paused in (True, False):
        downtime(engine, "10m")
        edited_at = datetime.now(UTC)
        for name, edit in edits.items():
            edit(session, name, "paused", paused)
        session.commit()
    fire(engine)

    assert [name for name in edits if any(tick < edited_at for tick in fired(engine, name))] == []


@pytest.mark.extended
def test_ticks_since_an_orm_edit_are_not_lost(engine: Engine, session: Session) -> None:
    add_schedules(engine, minutely())
    schedule = session.get_one(Schedule, "s")
    schedule.every = timedelta(hours=1)
    with pytest.raises(brooq.InvalidJob, match="both"):
        session.flush()
    session.rollback()
    schedule.cron, schedule.every = None, timedelta(hours=1)
    session.commit()
    downtime(engine, "2h")
    fire(engine)

    assert gaps(fired(engine)) == {3600}


@pytest.mark.extended
def test_stale_copy_repeats_no_tick(engine: Engine, session: Session) -> None:
    add_schedules(engine, minutely())
    downtime(engine, "5m")
    stale = session.get_one(Schedule, "s")
    session.close()
    fire(engine)

    merged = session.merge(stale)
    session.commit()
    fire(engine)

    assert merged.last_job_id is not None
    assert gaps(fired(engine)) == {60}


def test_declared_row_can_only_be_paused(engine: Engine, session: Session) -> None:
    queue = brooq.Queue(engine)
    queue.schedule(minutely())
    testing.drain(session, queue)
    schedule = session.get_one(Schedule, "s")
    schedule.paused = True

    with pytest.raises(brooq.InvalidJob, match="declared in code"), session.begin_nested():
        schedule.priority = 1
    with pytest.raises(brooq.InvalidJob, match="declared in code"), session.begin_nested():
        session.delete(schedule)
    session.execute(update(Schedule).values(priority=1))
    testing.drain(session, queue)
    assert (schedule.paused, schedule.priority) == (True, 0)

    session.commit()
    downtime(engine, "1m")
    session.delete(schedule)  # no worker declares it any more
    session.commit()


def test_ignored_timing_of_schedule_is_rejected(engine: Engine, session: Session) -> None:
    with pytest.raises(brooq.InvalidJob, match="America/New_York"):
        Schedule("s", "t", every="1d", timezone="America/New_York")

    run_sql(engine, "INSERT INTO brooq_schedule (name, topic, every, timezone) VALUES ('old', 't', '1d', 'CET')")
    schedule = session.get_one(Schedule, "old")
    schedule.paused = True
    session.flush()
    schedule.timezone = "America/New_York"
    with pytest.raises(brooq.InvalidJob, match="America/New_York"):
        session.flush()


@pytest.mark.parametrize(
    "how",
    ["add", pytest.param("merge", marks=pytest.mark.extended), pytest.param("declare", marks=pytest.mark.extended)],
)
def test_schedule_uses_the_defaults_of_its_task(engine: Engine, session: Session, how: str) -> None:
    queue = brooq.Queue(engine)

    @queue.task(priority=2, delay="1h", expires="2h", concurrency_key="u{user}", key_concurrency=1, on_failure="hook")
    def digest(user: int) -> None: ...

    schedule = Schedule("s", digest.using(headers={"a": "b"}), {"user": 7}, every="1d")
    if how == "merge":
        add_schedules(engine, Schedule("s", "digest", every="1d"))
        session.merge(schedule)
    elif how == "add":
        session.add(schedule)
    else:
        queue.schedule(schedule)
        testing.drain(session, queue)
    testing.advance(session, "1d")

    job = session.scalars(select(brooq.Job)).one()
    assert (job.priority, job.concurrency_key, job.on_failure, job.headers) == (2, "u7", "hook", {"a": "b"})
    assert job.expires_at is not None
    assert job.available_at > job.created_at
    overridden = Schedule("s", digest, {"user": 7}, every="1d", priority=0, on_failure="other")
    assert (overridden.priority, overridden.on_failure) == (0, "other")
    with pytest.raises(TypeError, match="missing the argument 'user'"):
        Schedule("s", digest, every="1d")
    with pytest.raises(brooq.InvalidJob, match=r"would drop ticks.*using\(unique_key=None\)"):
        Schedule("s", digest.using(unique_key="k"), {"user": 7}, every="1d")


@pytest.mark.parametrize("payload", [{"user": 1}, {}, {"user_id": "seven"}])
def test_payload_is_checked_like_the_arguments_of_a_job(session: Session, payload: dict[str, Any]) -> None:
    queue = brooq.Queue()

    @queue.task
    def digest(user_id: int) -> None: ...

    def assign_topic() -> None:
        session.add(schedule := Schedule("s", "other", payload, every="1d"))
        schedule.topic = cast("str", digest)
        session.flush()

    with pytest.raises((TypeError, brooq.PayloadError)) as expected:
        digest.job(**payload)
    mistakes: list[Callable[[], object]] = [
        lambda: Schedule("s", digest, payload, every="1d"),
        lambda: Schedule("s", digest.using(priority=1), payload, every="1d"),
        lambda: setattr(Schedule("s", digest, {"user_id": 1}, every="1d"), "payload", payload),
        lambda: queue.schedule(Schedule("s", "digest", payload, every="1d")),
        assign_topic,
    ]
    for mistake in mistakes:
        with pytest.raises(expected.type, match=re.escape(str(expected.value))):
            mistake()


def test_payload_and_hook_follow_the_parameters_of_the_task() -> None:
    queue = brooq.Queue()

    @queue.task
    def digest(users: set[int], /) -> None: ...

    assert Schedule("s", digest, {"users": {1}}, every="1d").payload == {"users": [1]}
    with pytest.raises(brooq.PayloadError, match="got list"):
        Schedule("s", digest, [1], every="1d")
    with pytest.raises(brooq.InvalidJob, match="on_failure"):
        Schedule("s", digest, {"users": [1]}, every="1d", on_failure=queue.task("hook")(lambda: None))


def test_merge_keeps_a_pause_unless_it_is_given(engine: Engine, session: Session) -> None:
    stale = session.merge(minutely())
    session.commit()
    assert stale.paused is minutely().paused is False
    session.close()
    run_sql(engine, "UPDATE brooq_schedule SET paused = true")

    for schedule, paused in [
        (minutely(), True),
        (stale, True),
        (minutely(priority=1), True),
        (minutely(paused=False), False),
    ]:
        session.merge(schedule)
        session.commit()
        assert session.scalar(select(Schedule.paused)) is paused


@pytest.mark.extended
def test_dropped_ticks_are_logged(engine: Engine, session: Session, caplog: pytest.LogCaptureFixture) -> None:
    reasons = {"old": "catch_up", "latest": "only the latest", "busy": "overlap", "orm": "changed", "sql": "changed"}
    special = (
        minutely("old", catch_up="2m"),
        minutely("latest", missed="latest"),
        minutely("busy", missed="latest", overlap="skip"),
    )
    add_schedules(engine, *special, *map(minutely, ["orm", "sql", "complete"]))
    downtime(engine, "1m")
    fire(engine)
    downtime(engine, "5m")

    caplog.clear()
    with caplog.at_level("INFO", "sqlalchemy_brooq"):
        for name in ("orm", "sql"):
            EDITS[name](session, name, "cron", "0 0 1 1 *")
        session.commit()
        fire(engine)

    lines = [record.getMessage() for record in logged_events(caplog, "TicksDropped")]
    assert len(lines) == len(reasons)
    for name, reason in reasons.items():
        assert any(repr(name) in line and reason in line for line in lines), name
