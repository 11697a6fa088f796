"""Setting and showing the override of a topic's limits, with `set_limits`, the commands and the HTTP API."""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import Engine, func, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.catalogs import run_sql
from tests.support.commands import invoke, invoke_json
from tests.support.incident import insert_worker
from tests.support.operations import set_limits
from tests.support.queues import MakeQueue
from tests.support.waiting import eventually
from tests.support.web import OFFLINE_ENGINE, READ_TOKEN, ApiClient


def stored(engine: Engine) -> list[Any]:
    with engine.connect() as connection:
        query = text("SELECT topic, rate_limit, global_concurrency, changed_by, reason FROM brooq_override")
        return list(map(tuple, connection.execute(query)))


def limit(engine: Engine, *options: str) -> str:
    result = invoke("limit", "t", *options, url=engine.url, LOGNAME="ada")
    assert result.code == 0, result.err
    return result.out


def test_each_call_replaces_the_override(engine: Engine, make_queue: MakeQueue) -> None:
    task = make_queue(engine).task("t")(lambda: None)

    assert set_limits(engine, task, rate_limit="5/s", by="ada", reason="429")
    assert stored(engine) == [("t", "5/s", None, "ada", "429")]
    assert [set_limits(engine, global_concurrency=2) for _ in range(2)] == [True, False]
    assert stored(engine) == [("t", None, 2, None, None)]
    assert [set_limits(engine, by="ada") for _ in range(2)] == [True, False]
    assert stored(engine) == []


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"rate_limit": "fast"}, brooq.ConfigError, "rate_limit: .*'fast'"),
        ({"global_concurrency": 0}, brooq.ConfigError, "global_concurrency: must be at least 1, got 0"),
        ({"global_concurrency": 2**31}, brooq.ConfigError, "at most"),
        ({"topic": "Not valid"}, brooq.InvalidJob, "topic"),
        ({"reason": "\0"}, brooq.InvalidJob, "reason"),
    ],
)
def test_invalid_arguments_send_no_sql(arguments: dict[str, Any], error: type[Exception], message: str) -> None:
    with Session(OFFLINE_ENGINE) as session, pytest.raises(error, match=message):
        brooq.set_limits(session, **{"topic": "t", **arguments})


def test_command_changes_only_what_it_names(engine: Engine) -> None:
    insert_worker(engine, limits={"t": {"fifo": True, "rate_limit": "9/s", "rate_burst": 4}})

    limit(engine, "--rate", "5/s")
    *table, origin = limit(engine, "--concurrency", "2", "--reason", "429\x1b").splitlines()

    assert [line.split() for line in table[1:]] == [
        ["global_concurrency", "-", "2", "2"],
        ["fifo", "True", "-", "True"],
        ["rate_limit", "9/s", "5/s", "5/s"],
        ["rate_burst", "4", "-", "-"],
    ]
    assert origin.endswith(r"by ada (429\u001b)")
    assert limit(engine).splitlines() == [*table, origin]
    assert invoke_json(engine.url, "limit", "t")["effective"] == {
        "fifo": True,
        "rate_limit": "5/s",
        "global_concurrency": 2,
    }
    limit(engine, "--rate", "none")
    assert stored(engine) == [("t", None, 2, "ada", None)]
    assert "override" not in limit(engine, "--clear")
    assert stored(engine) == []


def test_command_keeps_a_concurrent_change(engine: Engine) -> None:
    with ThreadPoolExecutor() as pool, engine.connect() as connection:
        brooq.set_limits(connection, "t", rate_limit="5/s")
        command = pool.submit(limit, engine, "--concurrency", "2")
        waiting = text("SELECT count(*) FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))")
        eventually(lambda: connection.scalar(waiting))
        connection.commit()
        command.result()

    assert stored(engine) == [("t", "5/s", 2, "ada", None)]


@pytest.mark.parametrize(
    "options", ["--rate 5", "--concurrency 0", "--concurrency x", "--clear --rate 5/s", "--reason why"]
)
def test_command_rejects_invalid_options(options: str) -> None:
    result = invoke("limit", "t", *options.split(), url=OFFLINE_ENGINE.url)

    assert result.code == 2
    assert options.split(maxsplit=1)[0] in result.err


@pytest.mark.extended
def test_command_says_what_it_cannot_know(engine: Engine) -> None:
    assert "the limits in its code are unknown" in limit(engine)
    insert_worker(engine, "old", limits={"t": {"rate_limit": "1/s"}})
    assert "did you mean" in invoke("limit", "tt", "--rate", "1/s", url=engine.url).err.lower()
    insert_worker(engine, "new", started_at=func.now())
    assert limit(engine).startswith("t has no limits\nthe workers have different limits")
    run_sql(engine, "INSERT INTO brooq_override (topic, rate_limit, changed_at) VALUES ('t', 'fast', 'infinity')")
    assert "workers ignore its rate_limit: " in limit(engine)


def test_api(engine: Engine, api: ApiClient, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq.web.audit")
    insert_worker(engine, topics=["t", "other"], limits={"t": {"global_concurrency": 3}})

    change = api.post("topics/t/limits", {"rate_limit": "5/s", "reason": "429"})

    assert change == {"changed": True, "limits": api.get("topics/t/limits")}
    assert api.get("limits") == {"topics": [change["limits"]]}
    assert change["limits"]["effective"] == {"global_concurrency": 3, "rate_limit": "5/s"}
    assert stored(engine) == [("t", "5/s", None, "token", "429")]
    for body in ({"rate_limit": "fast"}, {"global_concurrency": 0}, {"rate": "5/s"}, {"by": "eve"}):
        api.post("topics/t/limits", body, code=422)
    api.get("topics/Not%20Valid/limits", code=422)
    ApiClient(api.app, READ_TOKEN).post("topics/t/limits", {}, code=403)
    assert api.post("topics/t/limits", {})["limits"]["override"] is None
    assert [record.getMessage() for record in caplog.records if getattr(record, "brooq_event", "") == "limited"] == [
        "token at 127.0.0.1 limited 1: topics=t rate_limit=5/s",
        "token at 127.0.0.1 limited 1: topics=t (override removed)",
    ]
