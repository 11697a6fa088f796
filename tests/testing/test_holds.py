"""Holds and rate limits per key under `drain`, which uses a worker's statements."""

from __future__ import annotations

import pickle
from typing import Any, Final

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.queues import MakeQueue
from tests.testing.test_limits import Recorder, job

KEY_LIMITS: Final[list[dict[str, Any]]] = [{"key_rate_limit": "1/h"}, {"key_concurrency": 2}, {"fifo": True}]


@pytest.mark.slow
@pytest.mark.parametrize("key", ["a", None])
@pytest.mark.parametrize("options", KEY_LIMITS, ids=str)
def test_key_hold_lasts_as_long_as_the_snooze(
    engine: Engine, session: Session, make_queue: MakeQueue, options: dict[str, Any], key: str | None
) -> None:
    recorder = Recorder(make_queue(engine), **options)
    session.add_all([job("first", key, priority=1), job("second", key), job("other", "b"), job("other", "b")])
    recorder.errors = {"first": brooq.Snooze("30s", hold="key")}
    assert recorder.drain(session) == ["first", "other", "other"]

    for _ in range(3):  # the ended holds are exactly one snooze apart
        recorder.errors = {"first": brooq.Snooze("30s", hold="key")}
        testing.advance(session, "30s")
        assert recorder.drain(session) == ["first"]
    testing.advance(session, "29s")
    assert recorder.drain(session) == []
    testing.advance(session, "1s")
    assert recorder.drain(session) == ["first", "second"]


@pytest.mark.parametrize("options", [{}, {"global_concurrency": 1}, {"key_concurrency": 1}], ids=str)
def test_topic_hold_works_for_any_topic(
    engine: Engine, session: Session, make_queue: MakeQueue, options: dict[str, Any]
) -> None:
    recorder = Recorder(make_queue(engine), **options)
    recorder.queue.register("other", lambda _: None)
    recorder.errors = {"first": brooq.Snooze("30s", hold="topic")}
    session.add_all([job("first", "a", priority=1), job("second", "b"), other := brooq.Job("other", priority=-1)])

    assert (recorder.drain(session), other.state) == (["first"], "done")
    testing.advance(session, "30s")
    assert recorder.drain(session) == ["first", "second"]


@pytest.mark.parametrize("hold", ["key", "topic"])
def test_later_hold_wins_until_resume(engine: Engine, session: Session, make_queue: MakeQueue, hold: Any) -> None:
    recorder = Recorder(make_queue(engine), key_concurrency=1)
    recorder.errors = {"long": brooq.Snooze("1h", hold=hold), "short": brooq.Snooze("1m", hold=hold)}
    session.add_all([long := job("long", "a"), short := job("short", "a")])
    testing.run_job(session, recorder.queue, long)
    testing.run_job(session, recorder.queue, short)

    testing.advance(session, "59m")
    assert not brooq.resume(session, "other")
    assert recorder.drain(session) == []
    assert (brooq.resume(session, "t"), brooq.resume(session, "t")) == (True, False)
    assert recorder.drain(session) == ["short"]


def test_key_hold_without_a_keyed_limit_is_a_snooze(
    engine: Engine, session: Session, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    recorder = Recorder(make_queue(engine), rate_limit="1/s")
    recorder.errors = {name: brooq.Snooze("1h", hold="key") for name in ("first", "second")}
    session.add_all([job(name, "a") for name in ("first", "second", "third")])

    assert recorder.drain(session) == ["first", "second", "third"]
    assert not brooq.resume(session, "t")
    (warning,) = (record for record in caplog.records if record.levelname == "WARNING")
    assert "key_rate_limit" in warning.getMessage()


def test_key_rate_limit_allows_a_concurrency_key() -> None:
    @brooq.Queue().task(key_rate_limit="10/s", concurrency_key="{shop}")
    def sync(shop: str) -> None: ...

    assert sync.job("a").concurrency_key == "a"
    with pytest.raises(brooq.ConfigError, match="key_rate_limit"):
        brooq.HandlerOptions(key_rate_limit="fast")


def test_snooze_validates_and_keeps_its_hold() -> None:
    assert pickle.loads(pickle.dumps(brooq.Snooze("1s", hold="key"))).hold == "key"  # noqa: S301
    with pytest.raises(ValueError, match="hold must be 'key', 'topic' or None, got True"):
        brooq.Snooze("1s", hold=True)  # type: ignore[arg-type]
