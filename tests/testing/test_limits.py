"""The order in which `drain` runs limited and held jobs. It selects them with a worker's statements."""

from __future__ import annotations

import asyncio
import pickle
from datetime import UTC, datetime
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.queues import MakeQueue, add_jobs


class Recorder:
    """A queue whose handler records the payloads, and raises the exception in `errors` once."""

    def __init__(self, queue: brooq.Queue, **options: Any) -> None:
        self.queue = queue
        self.errors: dict[str, Exception] = {}
        self.ran: list[str] = []
        queue.register("t", self._handle, backoff=["1h"], **options)

    def drain(self, session: Session) -> list[str]:
        self.ran = []
        testing.drain(session, self.queue)
        return self.ran

    def _handle(self, claim: brooq.Claim) -> None:
        self.ran.append(claim.payload)
        if error := self.errors.pop(claim.payload, None):
            raise error


def job(name: str, key: str | None, **options: Any) -> brooq.Job:
    return brooq.Job("t", name, concurrency_key=key, **options)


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


@pytest.mark.extended
def test_key_concurrency_only_counts_running_jobs(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    keyed = Recorder(make_queue(engine), key_concurrency=1)
    keyed.errors = {"retry": OSError()}
    session.add_all([job("delayed", "a", delay="1h"), job("retry", "a"), job("last", "a"), job("top", "a", priority=1)])

    assert keyed.drain(session) == ["top", "retry", "last"]


@pytest.mark.extended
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


@pytest.mark.extended
@pytest.mark.parametrize("key", ["a", None])
def test_replayed_parent_precedes_its_blocked_child(
    engine: Engine, session: Session, make_queue: MakeQueue, key: str | None
) -> None:
    fifo = Recorder(make_queue(engine), fifo=True)
    fifo.errors = {"parent": brooq.FailJob("no")}
    parents = [job("parent", key), job("slow", "b", delay="1h")]
    session.add_all([job("child", key, depends_on=parents), job("next", key)])
    assert fifo.drain(session) == ["parent"]

    brooq.replay(session, parents[0].id)

    assert fifo.drain(session) == ["next", "parent"]
    testing.advance(session, "1h")
    assert fifo.drain(session) == ["slow", "child"]


@pytest.mark.extended
def test_child_follows_parent_of_newer_transaction(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    session.execute(text("SELECT 1"))
    child = job("child", None, depends_on=add_jobs(engine, job("parent", None)))
    session.add(job("grandchild", None, depends_on=[child]))
    session.commit()

    assert Recorder(make_queue(engine), fifo=True).drain(session) == ["parent", "child", "grandchild"]


@pytest.mark.extended
@pytest.mark.parametrize("options", [{"key_concurrency": 5}, {"fifo": True}], ids=str)
def test_keys_take_turns(engine: Engine, session: Session, make_queue: MakeQueue, options: dict[str, Any]) -> None:
    keyed = Recorder(make_queue(engine), **options)
    session.add_all(job(key, key or None) for key in ("a", "b", "c", "") for _ in range(3))
    session.add_all([job("low", "d", priority=-1), job("high", "e", priority=1)])

    first, *middle, last = keyed.drain(session)

    assert (first, middle, last) == ("high", middle[:4] * 3, "low")


@pytest.mark.extended
def test_drain_leaves_no_lock_or_timeout(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    limited = Recorder(make_queue(engine), rate_limit="1/h", global_concurrency=1)
    session.add_all(job(name, None) for name in "abc")

    assert limited.drain(session) == ["a", "b", "c"]
    assert session.scalar(text("SHOW idle_in_transaction_session_timeout")) == "0"
    assert session.scalar(text("SELECT count(*) FROM brooq_limit")) == 0


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"fifo": True}, {"rate_limit": "1/h"}], ids=str)
def test_pause_is_transactional(database_url: URL, make_queue: MakeQueue, options: dict[str, Any]) -> None:
    engine = create_engine(database_url.set(drivername="postgresql+psycopg2"))
    recorder = Recorder(make_queue(engine), **options)
    with Session(engine) as session:
        session.add_all([job("a", "a"), forced := job("b", "a"), job("c", None)])
        assert (brooq.pause(session, "t"), brooq.pause(session, "t")) == (True, False)
        brooq.pause(session, "other")
        session.commit()
        brooq.resume(session, "t")
        session.rollback()
        with pytest.raises(brooq.InvalidJob, match="topic"):
            brooq.pause(session, "Not a topic")

        assert recorder.drain(session) == []
        assert testing.run_job(session, recorder.queue, forced).outcome == "done"
        assert (brooq.resume(session, "t"), brooq.resume(session, "t")) == (True, False)
        assert sorted(recorder.drain(session)) == ["a", "c"]
    engine.dispose()


@pytest.mark.extended
def test_async_forms(database_url: URL, make_queue: MakeQueue) -> None:
    engine = create_async_engine(database_url.set(drivername="postgresql+asyncpg"))
    queue = Recorder(make_queue(engine), fifo=True).queue

    async def main() -> None:
        async with AsyncSession(engine) as session:
            session.add_all([job("a", "a"), job("b", None)])

            assert await brooq.apause(session, "t")
            assert await testing.adrain(session, queue) == []
            assert await brooq.aresume(session, "t")
            assert await brooq.aset_limits(session, "t", global_concurrency=1, by="ada")
            assert len(await testing.adrain(session, queue)) == 2
            assert await brooq.aset_limits(session, "t")
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "key"),
    [({"key_rate_limit": "1/h"}, "a"), ({"key_concurrency": 2}, None), ({"fifo": True}, "a")],
    ids=str,
)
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_members_of_a_limit_share_their_order(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    for topic in "abc":
        queue.register(topic, lambda _: None, limit=brooq.Limit("crm", fifo=True, rate_limit="1/h"))
    session.add_all(brooq.Job(topic, concurrency_key="k") for topic in "bbabca")

    assert [record.topic for record in testing.drain(session, queue, topics=["a", "b"])] == list("bbab")
    assert [record.topic for record in testing.drain(session, queue)] == list("ca")
