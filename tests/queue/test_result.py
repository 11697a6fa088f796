"""Waiting for the result of a job."""

from __future__ import annotations

import asyncio
import copy
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import Engine, NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.queues import MakeQueue, add_jobs
from tests.support.waiting import job_row


@pytest.mark.parametrize(
    ("driver", "is_async"),
    [
        ("psycopg", False),
        pytest.param("psycopg2", True, marks=pytest.mark.extended),
        pytest.param("asyncpg", True, marks=pytest.mark.extended),
    ],
)
def test_result(engine: Engine, make_queue: MakeQueue, driver: str, is_async: bool) -> None:
    create: Any = create_async_engine if "async" in driver else create_engine
    url = engine.url.set(drivername=f"postgresql+{driver}")
    client = make_queue(create(url, poolclass=NullPool, isolation_level="REPEATABLE READ"))

    def result(job_id: Any, **options: Any) -> Any:
        return asyncio.run(client.aresult(job_id, **options)) if is_async else client.result(job_id, **options)

    worker = make_queue(engine, max_attempts=2)
    worker.register("retried", lambda claim: {"n": 1 // (claim.attempt - 1)}, keep_result=True)
    worker.register("unkept", lambda claim: 1)
    worker.register("dead", lambda claim: claim.payload["missing"])
    retried, unkept, dead, unserved = add_jobs(engine, *map(Job, ["retried", "unkept", "dead", "unserved"]))
    worker.start()

    assert result(str(retried)) == {"n": 1}
    assert result(unkept) is result(unkept, timeout="0s") is None
    with pytest.raises(brooq.JobUnsuccessful) as caught:
        result(dead)
    assert (caught.value.state, copy.copy(caught.value).last_error) == ("dead", "KeyError: 'missing'")
    with pytest.raises(brooq.JobNotFound, match="committed"):
        result(uuid4(), timeout="1h")
    with pytest.raises(TimeoutError, match="pending"):
        result(unserved, timeout="20ms")
    assert job_row(engine, unserved)["state"] == "pending"
    worker.cancel(unserved)
    with pytest.raises(brooq.JobUnsuccessful, match="canceled"):
        result(unserved)
