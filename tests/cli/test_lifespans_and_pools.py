"""``brooq-worker run`` with lifespans and pools, and what it logs about topics and queues."""

from __future__ import annotations

import json
import signal
import time
from pathlib import Path

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW
from tests.cli.test_dev import DEV, printed_engine
from tests.cli.test_group import create_tenant
from tests.support.cli_app import write_app
from tests.support.commands import RunningWorker, brooq_worker, free_port, http_get, invoke, render_url
from tests.support.queues import add_jobs, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually

SHOP = """
import asyncio, contextvars, logging, os, time
import sqlalchemy as sa
import sqlalchemy_brooq as brooq

engine = sa.create_engine(os.environ["DATABASE_URL"])
queue = brooq.Queue(engine, brooq.Config(poll_interval="50ms"))
client, region = contextvars.ContextVar("client"), contextvars.ContextVar("region", default="none")

def note(text):
    with open("notes", "a") as file:
        print(os.getpid(), text, file=file)

@queue.lifespan
async def connect():
    client.set("client")
    note("open")
    yield
    note("close")

@queue.lifespan
def trouble():
    if os.environ.get("TROUBLE") == "raise":
        raise ConnectionError("no route")
    if os.environ.get("TROUBLE") == "entry":
        time.sleep(600)
    yield
    if os.environ.get("TROUBLE") == "exit":
        note("hanging")
        time.sleep(600)

def work(claim):
    logging.getLogger("shop").info("working")
    note(f"{claim.topic} {client.get()} {region.get()}")

queue.register("mail.send", work, pool="mail")
queue.register("mail.bulk", work, pool="mail")
queue.register("stuck", lambda claim: (note("stuck"), time.sleep(600)), pool="slow")
for number in range(300):
    queue.register(f"report.{number}", work)

eu, us = (queue.copy(engine.execution_options(schema_translate_map={None: s})) for s in ("public", "b"))
eu.register("export", work)
us.register("export", work, pool="us-only")
shards = {"eu": eu, "us": us}

@us.lifespan
def set_region():
    region.set("us")
    time.sleep(0.2)  # the other queue must not run its job meanwhile
    note("region")
    yield
"""


@pytest.fixture
def url(engine: Engine, tmp_path: Path) -> str:
    write_app(tmp_path, SHOP)
    (tmp_path / "notes").touch()
    return render_url(engine.url)


def notes(directory: Path) -> list[list[str]]:
    """Return the notes of each process."""
    by_process: dict[str, list[str]] = {}
    for line in (directory / "notes").read_text().splitlines():
        pid, _, text = line.partition(" ")
        by_process.setdefault(pid, []).append(text)
    return list(by_process.values())


@pytest.mark.slow
def test_invalid_selection(url: str, tmp_path: Path) -> None:
    for arguments, message in {
        "--pool=mail --pool=mial": "--pool 'mial' is none of the pools: default, mail, slow",
        "--pool=mail --topic=report.*": "leave no topic to serve: --pool selects mail.bulk, mail.send",
        "--pool=slow --exclude-topic=stuck": "--pool and --exclude-topic leave no topic",
        "--topic=mail.sned": "none of the topics (303 topics), did you mean mail.send?",
    }.items():
        result = invoke("run", "shop:queue", *arguments.split(), cwd=tmp_path, DATABASE_URL=url)
        assert (result.code, message in result.error) == (2, True), result


@pytest.mark.parametrize("pool", ["", "a b", "a,b", None, ["a"]])
def test_invalid_pool_name(pool: str) -> None:
    with pytest.raises(brooq.ConfigError, match="pool: must be"):
        brooq.HandlerOptions(pool=pool)


@pytest.mark.slow
def test_pools_are_intersected_with_topics(engine: Engine, url: str, tmp_path: Path) -> None:
    add_jobs(engine, Job("mail.send"), Job("mail.bulk"), Job("stuck"))
    selection = "--pool=mail", "--pool=default", "--topic=*.send", "--topic=report.*", "--topic=stuck"

    result = brooq_worker("run", "shop:queue", "--burst", *selection, cwd=tmp_path, DATABASE_URL=url)

    assert (result.code, notes(tmp_path)) == (0, [["open", "mail.send client none", "close"]])
    assert " serves 301 topics in 2 slots" in result.out
    assert " serves 301 topics\n" in result.err
    assert ": JobDone: mail.send" in result.err


@pytest.mark.slow
@pytest.mark.parametrize("log_format", ["text", pytest.param("json", marks=pytest.mark.slow)])
def test_several_queues(engine: Engine, url: str, tmp_path: Path, log_format: str) -> None:
    add_jobs(engine, Job("export"), Job("mail.send"))
    add_jobs(create_tenant(engine), Job("export"))
    arguments = "--burst", "--pool=us-only", "--pool=mail", f"--log-format={log_format}"

    result = brooq_worker("run", "shop:shards", *arguments, cwd=tmp_path, DATABASE_URL=url)

    ((first, second, *jobs, last),) = notes(tmp_path)
    assert (first, second, last) == ("open", "region", "close")
    assert sorted(jobs) == ["export client us", "mail.send client none"]
    assert (result.code, count_by_state(engine)) == (0, {"done": 1, "pending": 1})
    if log_format == "text":
        for line in ("[eu] JobDone: mail.send", "[us] JobDone: export", "[eu] [mail.send", "[us] [export"):
            assert f": {line} " in result.err
    else:
        records = [record for record in map(json.loads, result.err.splitlines()) if "job_id" in record]
        assert sorted((each["queue"], each["topic"]) for each in records) == [
            *[("eu", "mail.send")] * 2,
            *[("us", "export")] * 2,
        ]


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [(), pytest.param(("--processes=2",), marks=pytest.mark.slow)])
def test_failure_on_entry(url: str, tmp_path: Path, arguments: tuple[str, ...]) -> None:
    result = brooq_worker(
        "run", "shop:queue", *arguments, cwd=tmp_path, traceback=True, DATABASE_URL=url, TROUBLE="raise"
    )

    assert (result.code, result.out, notes(tmp_path)) == (1, "", [["open", "close"]])
    assert result.err.endswith("Error: lifespan shop.trouble failed to start: ConnectionError: no route\n")


@pytest.mark.slow
def test_each_process_has_its_lifespans_and_the_pool(url: str, tmp_path: Path) -> None:
    with RunningWorker("shop:queue", "--processes=2", "--pool=default", cwd=tmp_path, DATABASE_URL=url) as worker:
        assert worker.announcement().startswith("2 processes serve 300 topics in 4 slots")
        assert worker.end(timeout=WAIT_TIMEOUT) == 0

    assert notes(tmp_path) == [["open", "close"]] * 2


@pytest.mark.slow
def test_signal_during_a_slow_entry(url: str, tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with RunningWorker("shop:queue", "--listen", address, cwd=tmp_path, DATABASE_URL=url, TROUBLE="entry") as worker:
        eventually(lambda: notes(tmp_path))
        eventually(lambda: "waiting for lifespan shop.trouble" in http_get(f"http://{address}/healthz")[1])

        assert worker.end(timeout=25) == 0  # less than the grace period
        assert (worker.out, notes(tmp_path)) == ("", [["open", "close"]])


@pytest.mark.slow
def test_second_signal_ends_a_stuck_handler_and_a_hanging_exit(engine: Engine, url: str, tmp_path: Path) -> None:
    create_tenant(engine)
    add_jobs(engine, Job("stuck"))
    with RunningWorker("shop:shards", "--shutdown-grace=10m", cwd=tmp_path, DATABASE_URL=url, TROUBLE="exit") as worker:
        eventually(lambda: notes(tmp_path) == [["open", "region", "stuck"]])
        worker.announcement()
        worker.process.terminate()
        eventually(lambda: "is stopping" in worker.err)
        time.sleep(SIGNAL_REPEAT_WINDOW)  # an earlier signal would count as a repeat

        assert worker.end(signal.SIGINT, timeout=WAIT_TIMEOUT) == 1
        assert notes(tmp_path) == [["open", "region", "stuck", "hanging", "close"]]
        assert ": [eu] stuck " in worker.err
        assert "lifespan shop.trouble has not finished" in worker.err


@pytest.mark.slow
def test_dev_passes_the_pool_on_and_reloads_lifespans(public_directory: Path) -> None:
    write_app(public_directory, SHOP)
    with RunningWorker("shop:queue", "--pool=slow", "--listen=127.0.0.1:0", command=DEV, cwd=public_directory) as dev:
        printed_engine(dev)
        write_app(public_directory, SHOP + "\n")
        eventually(lambda: dev.out.count("1 process serves stuck in") == 2)
        assert dev.end(timeout=WAIT_TIMEOUT) == 0

    assert notes(public_directory) == [["open", "close"]] * 2
