"""An application that uses every feature once, to test them all with an unusual database setup.

Run it as a script. ``DATABASE_URL`` names a migrated database, and ``SCHEMA``, if set, is passed to `set_schema`.
"""

from __future__ import annotations

import os
import secrets
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from sqlalchemy_brooq.web import create_app
from tests.support.commands import brooq_worker, invoke, invoke_json
from tests.support.queues import add_jobs
from tests.support.waiting import eventually

URL = os.environ["DATABASE_URL"]
if schema := os.environ.get("SCHEMA"):
    brooq.set_schema(schema)

engine = sa.create_engine(URL, connect_args={"prepare_threshold": None})
config = brooq.Config(workers=6, wakeup="poll", poll_interval="50ms")
queue = brooq.Queue(engine, config)
shared = brooq.Limit("shared", fifo=True, global_concurrency=2, rate_limit="100/s", key_rate_limit="100/s")


@queue.task
def echo(value: int = 0) -> int:
    return value


@queue.task(backoff=[0])
def stepped() -> Any:
    claim = brooq.current_claim()
    first_attempt = claim.step("first", lambda: claim.attempt)
    claim.sleep("nap", "1ms")
    with suppress(TimeoutError):
        claim.receive("never", timeout=0)
    if claim.attempt == 1:
        raise OSError("try again")
    return first_attempt


@queue.task(local_concurrency=1)
async def total() -> Any:
    claim = brooq.current_claim()
    return await claim.astep("sum", sum, [parent.result for parent in await claim.aparents()])


@queue.task
def report() -> None:
    claim = brooq.current_claim()
    claim.progress(1, 2)
    eventually(lambda: any(job.progress for job in jobs_of("report")))
    claim.progress(2, 2)


@queue.task(fifo=True, transactional=True, keep_payload=False)
def ordered(session: Session, position: int) -> int:
    brooq.current_claim().progress(position)
    return position


@queue.task(global_concurrency=2, key_concurrency=1, rate_limit="100/s")
def limited() -> None:
    brooq.current_claim().chain(total.using(depends_on=[echo.job(5)]).job())


@queue.task(limit=shared)
def opened() -> None:
    pass


@queue.task(limit=shared)
def closed() -> list[str]:
    return [job.state for job in jobs_of("opened")]


@queue.task
def hook() -> str:
    return brooq.current_claim().parents()[0].state


@queue.task(on_failure=hook)
def fail_until_replayed() -> int:
    if len(jobs_of("fail_until_replayed")) == 1:
        raise brooq.FailJob("not yet")
    return 7


@queue.task
def receiver() -> Any:
    return brooq.current_claim().receive("value", timeout="1h")


@queue.task(every="1s", overlap="skip")
def tick() -> None:
    raise brooq.Snooze("1h")


def jobs_of(topic: str) -> list[brooq.Job]:
    with Session(engine) as session:
        return list(session.scalars(sa.select(brooq.Job).filter_by(topic=topic).order_by(brooq.Job.claimed_at)))


def command(*arguments: str) -> str:
    result = invoke(*arguments, url=engine.url)
    assert result.code == 0, result
    return result.out


def workload() -> list[brooq.Job]:
    debounced = echo.using(debounce_key="key", delay=0)
    return [
        debounced.job(2),
        debounced.job(3),
        echo.using(expires="1ms", delay="1h").job(),
        total.using(depends_on=[stepped.job(), echo.job(10)]).job(),
        total.using(depends_on=[fail_until_replayed.job()]).job(),
        *(report.using(unique_key="key").job() for _ in range(2)),
        *(ordered.using(concurrency_key="key", priority=position).job(position) for position in range(3)),
        *(limited.using(concurrency_key=key).job() for key in ("key", None)),
    ]


def check_test_helpers() -> None:
    with testing.rolled_back(queue) as session:
        job = total.using(depends_on=[stepped.job(), ordered.job(2)]).job()
        session.add(job)
        testing.drain(session, queue)
        testing.advance(session, "1s")
        testing.drain(session, queue)
        assert job.result == 3


def check_burst() -> None:
    add_jobs(engine, *workload())
    add_jobs(engine, *(task.using(concurrency_key="key").job() for task in (opened, closed)))
    command("pause", "limited")
    assert "1000/s" in command("limit", "echo", "--rate", "1000/s", "--concurrency", "3")

    arguments = "run", "tests.support.every_feature:queue", "--burst", "--processes", "1"
    result = brooq_worker(*arguments, cwd=Path.cwd(), traceback=True, DATABASE_URL=URL)

    assert result.code == 0, result.err
    assert {job.result or job.state for job in jobs_of("echo")} == {3, 10, "canceled"}
    assert {job.result or job.state for job in jobs_of("total")} == {11, "canceled"}
    assert [(job.result, job.payload) for job in jobs_of("ordered")] == [(0, {}), (1, {}), (2, {})]
    assert [job.result for job in jobs_of("closed")] == [["done"]]
    assert [job.result for job in jobs_of("hook")] == ["dead"]
    assert [job.attempts for job in jobs_of("limited")] == [0, 0]
    assert "paused" in command("show", str(jobs_of("limited")[0].id))
    assert "2 of 2" in command("show", str(jobs_of("report")[0].id))
    assert "in stepped" in command("show", str(jobs_of("stepped")[0].id))


def check_running_worker() -> None:
    with Session(engine) as session, session.begin():
        brooq.resume(session, "limited")
        session.add(brooq.Schedule("stored", "unserved", every="1s", overlap="skip"))
    (waiting,) = add_jobs(engine, receiver.job())
    eventually(lambda: "waiting for the message" in command("show", str(waiting)))
    with engine.begin() as connection:
        assert brooq.send(connection, waiting, "value", 6)
    assert queue.result(waiting) == 6
    command("replay", "--state", "dead", "--yes")
    eventually(lambda: Counter(job.result for job in jobs_of("total")) == {11: 1, 7: 1, 5: 2, None: 1})
    eventually(lambda: jobs_of("tick") and jobs_of("unserved"))
    eventually(lambda: invoke_json(engine.url, "workers"))
    assert "no worker" in command("stats")
    assert "unserved" in invoke("check", url=engine.url).out
    for action in ("pause", "run", "resume"):
        command("schedules", action, "stored")


def check_dashboard() -> None:
    token = secrets.token_hex()
    client = create_app(queue, token=token, statement_timeout=config.lease).test_client()
    client.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {token}"
    first, second = add_jobs(engine, ordered.using(delay="1h").job(3), ordered.job(4))
    for path in ("/", "/api/topics", "/api/workers", "/api/failures", "/api/schedules", "/api/retention"):
        assert client.get(path).status_code == 200, path
    assert "held by fifo" in client.get(f"/jobs/{second}").text
    assert client.post(f"/api/jobs/{first}/run").status_code == 200
    assert queue.result(second) == 4


def check_retention() -> None:
    cleaner = brooq.Queue(engine, brooq.Config(wakeup="poll", retention_ttl="1ms", retention_period="50ms"))
    cleaner.handler("unused")(lambda _: None)
    with cleaner:
        eventually(lambda: not any(map(jobs_of, ("stepped", "total", "receiver"))))
    with engine.connect() as connection:
        for table in brooq.metadata.sorted_tables:
            if table.name in ("brooq_step", "brooq_dependency", "brooq_message", "brooq_wait"):
                assert connection.execute(table.select()).all() == []


if __name__ == "__main__":
    check_test_helpers()
    check_burst()
    with queue:
        check_running_worker()
        check_dashboard()
    check_retention()
