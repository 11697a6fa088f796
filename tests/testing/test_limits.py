"""The order in which `drain` runs limited and held jobs. It selects them with a worker's statements."""

from __future__ import annotations

import pickle
from datetime import UTC, datetime
from typing import Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.limit_recorder import Recorder, job
from tests.support.queues import MakeQueue


@pytest.mark.parametrize("key", ["a", pytest.param(None, marks=pytest.mark.extended)])
def test_fifo_job_holds_its_place(engine: Engine, session: Session, make_queue: MakeQueue, key: str | None) -> None:
    fifo = Recorder(make_queue(engine), fifo=True)
    fifo.errors = {"retry": OSError(), "snooze": brooq.Snooze("1h"), "dead": brooq.FailJob("no")}
    session.add_all([job("delayed", key, delay="1h"), dead := job("dead", key), job("retry", key, priority=1)])
    session.add_all([job("expired", key, expires=datetime(2020, 1, 1, tzinfo=UTC)), job("snooze", key)])
    session.add_all([job("last", key, priority=2), job("other", "b")])

    assert fifo.drain(session) == ["other"]
    testing.advance(session, "1h")
    assert fifo.drain(session) == ["delayed", "dead", "retry"]
    brooq.replay(session, dead.id)
    testing.advance(session, "1h")
    assert fifo.drain(session) == ["retry", "snooze"]
    testing.advance(session, "1h")
    assert fifo.drain(session) == ["snooze", "last", "dead"]


def test_key_concurrency_only_counts_running_jobs(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    keyed = Recorder(make_queue(engine), key_concurrency=1)
    keyed.errors = {"retry": OSError()}
    session.add_all([job("delayed", "a", delay="1h"), job("retry", "a"), job("last", "a"), job("top", "a", priority=1)])

    assert keyed.drain(session) == ["top", "retry", "last"]


@pytest.mark.parametrize(
    "options",
    [
        {},
        pytest.param({"global_concurrency": 1}, marks=pytest.mark.extended),
        pytest.param({"key_concurrency": 1}, marks=pytest.mark.extended),
    ],
    ids=str,
)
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
