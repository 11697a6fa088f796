"""No job takes another job to a shard or schema that was not chosen for it."""

from __future__ import annotations

import asyncio
import runpy
from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, Schedule
from sqlalchemy_brooq.celery_support import Producer
from tests.support.commands import render_url
from tests.support.entry_points import ENTRY_POINTS, EntryPoint, via_add
from tests.support.processes import ROOT
from tests.support.producer_app import listen_once
from tests.support.queues import all_settled, count_rows
from tests.support.recording import committed_jobs
from tests.support.shard_app import create_tenant
from tests.support.waiting import eventually, job_row


@pytest.fixture
def shards(engine: Engine, empty_engine: Engine) -> dict[str, Engine]:
    brooq.metadata.create_all(empty_engine)
    return {"eu": engine, "us": empty_engine}


@pytest.fixture
def sharded(shards: dict[str, Any]) -> Iterator[Session]:
    """A session that finds the shard at the start of a job's topic or a schedule's name."""

    def choose_shard(mapper: Any, instance: Any, clause: Any = None) -> Any:
        return (instance.topic if isinstance(instance, Job) else instance.name)[:2]

    with ShardedSession(choose_shard, lambda *_, **__: list(shards), lambda _: list(shards), shards) as session:
        yield session


def topics(shards: dict[str, Engine]) -> list[set[str]]:
    return [{job.topic for job in committed_jobs(shard)} for shard in shards.values()]


@pytest.mark.parametrize(
    "entry_point", [via_add, *(pytest.param(each, marks=pytest.mark.extended) for each in ENTRY_POINTS)]
)
def test_workflow_stays_on_one_shard(shards: dict[str, Engine], sharded: Session, entry_point: EntryPoint) -> None:
    entry_point(sharded, Job("us.child", depends_on=[stored := Job("us.parent")], on_failure="us.hook"))
    for job in (
        Job("eu", depends_on=[Job("us")]),
        Job("eu", after=[Job("eu", after=[Job("us")])]),
        Job("eu", depends_on=[stored]),
        Job("eu", on_failure="us"),
        Job("eu", after=[Job("eu", on_failure="us")]),
    ):
        with pytest.raises(InvalidJob, match="another shard"):
            entry_point(sharded, job)
        sharded.expunge_all()
    sharded.commit()

    assert topics(shards) == [set(), {"us.child", "us.parent"}]


@pytest.mark.extended
@pytest.mark.parametrize(
    "how", ["enqueue", *(pytest.param(name, marks=pytest.mark.extended) for name in ("aenqueue", "celery_support"))]
)
def test_queue_refuses_a_job_of_another_shard(shards: dict[str, Engine], sharded: Session, how: str) -> None:
    queue = brooq.Queue(shards["eu"].execution_options(logging_token="eu"), session_factory=lambda: sharded)  # noqa: S106
    ways: dict[str, Any] = {
        "enqueue": queue.enqueue,
        "aenqueue": lambda job: asyncio.run(queue.aenqueue(job)),
        "celery_support": Producer(queue).enqueue,
    }

    for job in (Job("us"), Job("eu", depends_on=[Job("us")]), Job("eu", on_failure="us")):
        with pytest.raises(InvalidJob, match="another shard"):
            ways[how](job)
    ways[how](Job("eu"))
    ways[how](Job("unknown"))
    queue.close()

    assert topics(shards) == [{"eu", "unknown"}, set()]


@pytest.mark.extended
def test_parent_is_loaded_from_its_shard(sharded: Session) -> None:
    sharded.add(Job("us.child", depends_on=[parent := Job("us.parent")]))
    sharded.commit()

    assert sharded.get(Job, parent.id) is parent
    with pytest.raises(brooq.JobNotFound):
        brooq.enqueue(sharded, Job("eu", depends_on=[parent.id]))


@pytest.mark.extended
def test_parent_is_checked_after_commit(
    shards: dict[str, Engine], sharded: Session, caplog: pytest.LogCaptureFixture
) -> None:
    listen_once(sharded, "after_commit", lambda: sharded.add(Job("eu", depends_on=[Job("us")])))
    sharded.commit()

    assert "another shard" in caplog.text
    assert topics(shards) == [set(), set()]


@pytest.mark.parametrize("kind", ["database", "schema"])
def test_parent_of_another_engine_is_not_copied(shards: dict[str, Engine], session: Session, kind: str) -> None:
    added, enqueued, *copied = (Job("parent") for _ in range(200))
    with Session(shards["us"] if kind == "database" else create_tenant(shards["eu"])) as other:
        brooq.enqueue(other.connection(), enqueued)
        brooq.enqueue_many(other, copied)
        other.commit()
        other.add(added)

        for parent in (added, enqueued, copied[0]):
            with pytest.raises(InvalidJob, match="another shard or schema"):
                brooq.enqueue(session, Job("child", depends_on=[parent]))
        other.commit()


@pytest.mark.extended
def test_schedule_is_stored_with_its_jobs(sharded: Session) -> None:
    sharded.add(stored := Schedule("us", "us", every="1h", on_failure="us.hook"))
    sharded.add(Schedule("us.cleanup", "unknown.to.the.chooser", every="1h"))
    sharded.commit()

    stored.topic = "eu"
    for schedule in (stored, Schedule("eu", "us", every="1h"), Schedule("eu", "eu", every="1h", on_failure="us")):
        sharded.add(schedule)
        with pytest.raises(InvalidJob, match="another shard"):
            sharded.flush()
        sharded.rollback()


@pytest.mark.extended
def test_example_routes_schedules_and_refuses_chains(
    shards: dict[str, Engine], monkeypatch: pytest.MonkeyPatch
) -> None:
    for region, shard in shards.items():
        monkeypatch.setenv(f"{region.upper()}_URL", render_url(shard.url))
    shop = runpy.run_path(str(ROOT / "docs/examples/shards.py"))
    shop["engines"].update(shards)
    shop["Base"].metadata.create_all(shards["us"])
    pack, queue = shop["pack"], shop["shards"]()["us"]
    queue.register("chain", lambda claim: claim.chain(*(pack.job(*order) for order in claim.payload)))
    with ShardedSession(shop["choose_shard"], shop["all_shards"], shop["all_shards"], shop["engines"]) as session:
        session.add_all(shop["Order"](region="us", number=number) for number in (1, 7))
        session.add(Schedule("daily", pack, {"region": "us", "number": 1}, every="1d"))
        session.commit()
    queue.enqueue(Job("chain", [["us", 1]]))
    refused = [queue.enqueue(Job("chain", [["eu", 7]] * count)).id for count in (1, 200)]  # INSERT and COPY

    with queue:
        eventually(all_settled(shards["us"]))

    assert all("second bind" in job_row(shards["us"], job_id)["last_error"] for job_id in refused)
    assert count_rows(shards["us"], "orders WHERE is_packed") == count_rows(shards["us"], "brooq_schedule") == 1
    assert not committed_jobs(shards["eu"])
