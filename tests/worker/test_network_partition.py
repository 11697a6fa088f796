"""A network partition cuts one of two workers off from the server for longer than its leases."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from tests.support.commands import free_port
from tests.support.local_postgres import LocalPostgres
from tests.support.networks import Network
from tests.support.programs import Program, program
from tests.support.queues import create_probe_table
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.slow


#: The handlers and the test signal each other through files in a shared directory.
WORKER_SCRIPT: Final = """
import asyncio, logging, sys, time
from pathlib import Path
import sqlalchemy_brooq as brooq
from sqlalchemy import create_engine, text

url, directory, host = sys.argv[1], Path(sys.argv[2]), sys.argv[3]
logging.basicConfig(filename=directory / f"{host}.log", level="INFO")
config = brooq.Config(
    workers=6, lease="2s", reaper_period="200ms", poll_interval="100ms", backoff_base="10ms", shutdown_grace="5s"
)
queue = brooq.Queue(create_engine(url, pool_pre_ping=True), config)

def report_event(event, claim, note=""):
    (directory / f"{host} {event} {claim.topic}").write_text(f"{claim.id} {claim.attempt} {note}")

def may_finish(claim):
    return (directory / f"{host} may finish {claim.topic}").exists()

@queue.handler("sync")
def sync(claim):
    report_event("runs", claim)
    try:
        while not may_finish(claim):
            claim.wait(0.02)
    except brooq.LeaseLost:
        report_event("lost", claim)
        raise

@queue.handler("coroutine")
async def coroutine(claim):
    report_event("runs", claim)
    try:
        while not may_finish(claim):
            await asyncio.sleep(0.02)
    except asyncio.CancelledError:
        if isinstance(claim.cause, brooq.LeaseLost):
            report_event("lost", claim)
        raise

@queue.handler("late")
def late(claim):
    report_event("runs", claim)
    while not may_finish(claim):
        claim.wait(0.02)
    report_event("returns", claim)

@queue.handler("anywhere", transactional=True)
@queue.handler(f"on-{host}", transactional=True)
def write(claim, session):
    session.execute(text("INSERT INTO probe (job_id, note) VALUES (:id, :host)"), {"id": claim.id, "host": host})

report = queue.run()
sys.exit(0 if report.clean else 1)
"""
AUDIT_TRIGGER: Final = """
CREATE TABLE transition (job_id uuid NOT NULL, old text NOT NULL, new text NOT NULL, holder text);
CREATE FUNCTION log_transition() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN
        INSERT INTO transition VALUES (OLD.id, OLD.state, NEW.state, split_part(OLD.locked_by, ':', 2));
        RETURN NULL;
    END $$;
CREATE TRIGGER log_transition AFTER UPDATE ON job FOR EACH ROW
    WHEN (OLD.state <> NEW.state OR OLD.state IN ('done', 'dead', 'canceled')) EXECUTE FUNCTION log_transition();
"""
HELD_TOPICS: Final = ("sync", "coroutine", "late")
"""Topics whose jobs run on the first host when it is cut off."""


@dataclass(frozen=True)
class Deployment:
    """A server that two hosts reach."""

    engine: Engine
    url: URL
    """The server's URL from inside the hosts."""
    directory: Path

    def add(self, *topics: str) -> list[UUID]:
        """Enqueue a job for each of *topics*."""
        jobs = [brooq.Job(topic) for topic in topics]
        with Session(self.engine, expire_on_commit=False) as session, session.begin():
            session.add_all(jobs)
        return [job.id for job in jobs]

    def wait_until_done(self, jobs: list[UUID]) -> None:
        """Wait until all of *jobs* are done."""
        eventually(
            lambda: all(job_row(self.engine, job)["state"] == "done" for job in jobs), message="the jobs did not finish"
        )

    def rows(self, query: str) -> list[tuple[Any, ...]]:
        with self.engine.connect() as connection:
            return [tuple(row) for row in connection.execute(text(query))]

    def wait_for_event(self, event: str) -> None:
        """Wait for a handler to report an event, such as ``"a runs late"``."""
        eventually((self.directory / event).exists, message=f"{event!r} was not reported")

    def allow_finish(self, host: str, topic: str) -> None:
        (self.directory / f"{host} may finish {topic}").touch()

    def log(self, host: str) -> str:
        return (self.directory / f"{host}.log").read_text()


@pytest.fixture
def deployment(network: Network, tmp_path: Path) -> Iterator[Deployment]:
    port = free_port()
    with LocalPostgres(durable=False, listen_addresses=network.address, port=port) as server:
        migrate(server.url())
        engine = create_engine(server.url())
        create_probe_table(engine)
        with engine.begin() as connection:
            connection.execute(text(AUDIT_TRIGGER))
            hba = Path(connection.execute(text("SHOW hba_file")).scalar_one())
            with hba.open("a") as file:
                file.write(f"host all all {network.subnet} trust\n")
            connection.execute(text("SELECT pg_reload_conf()"))
        address = URL.create("postgresql+psycopg", "postgres", None, network.address, port, "postgres")
        yield Deployment(engine, address.update_query_dict({"connect_timeout": "2"}), tmp_path)
        engine.dispose()


def exits_cleanly(worker: Program) -> bool:
    worker.send_signal(signal.SIGTERM)
    return worker.wait(WAIT_TIMEOUT) == 0


def test_partition_longer_than_lease_loses_and_duplicates_nothing(network: Network, deployment: Deployment) -> None:
    first, second = network.hosts
    with ExitStack() as workers:
        a = workers.enter_context(
            program(WORKER_SCRIPT, deployment.url, str(deployment.directory), "a", prefix=first.prefix)
        )
        held = start_held_jobs(deployment, a)
        lease_lost_message = f"lease lost: late {held['late']} attempt 1"
        b = workers.enter_context(
            program(WORKER_SCRIPT, deployment.url, str(deployment.directory), "b", prefix=second.prefix)
        )
        # Each host has one exclusive topic, which proves that both are working.
        before = deployment.add("on-a", "on-b", *["anywhere"] * 10)
        deployment.wait_until_done(before)

        with first.partitioned():
            deployment.allow_finish("a", "late")  # its outcome cannot reach the server
            deployment.wait_for_event("a returns late")
            during = deployment.add(*["anywhere"] * 10)
            for topic in HELD_TOPICS:
                deployment.allow_finish("b", topic)
            deployment.wait_for_event("a lost sync")
            deployment.wait_for_event("a lost coroutine")
            deployment.wait_until_done([*held.values(), *during])
            assert {job_row(deployment.engine, job)["requeues"] for job in held.values()} == {1}
            assert lease_lost_message not in deployment.log("a")

        after = deployment.add("on-a", "on-b", *["anywhere"] * 10)
        deployment.wait_until_done(after)
        eventually(lambda: lease_lost_message in deployment.log("a"), message="the stale outcome was not rejected")
        assert exits_cleanly(a)
        assert exits_cleanly(b)

    assert_exactly_once(deployment, [*before, *during, *after], held, b)


def start_held_jobs(deployment: Deployment, worker: Program) -> dict[str, UUID]:
    """Start one job of each held topic on *worker*, the only worker so far."""
    held = dict(zip(HELD_TOPICS, deployment.add(*HELD_TOPICS), strict=True))
    for topic in HELD_TOPICS:
        deployment.wait_for_event(f"a runs {topic}")
    holders = {job_row(deployment.engine, job)["locked_by"].split(":")[1] for job in held.values()}
    assert holders == {str(worker.pid)}
    return held


def assert_exactly_once(deployment: Deployment, written: list[UUID], held: dict[str, UUID], survivor: Program) -> None:
    """Assert one outcome and one effect per job, and that *survivor* settled the *held* jobs."""
    assert deployment.rows("SELECT DISTINCT state FROM job") == [("done",)]
    finished = deployment.rows("SELECT job_id, holder FROM transition WHERE new = 'done' OR old = 'done'")
    assert len(finished) == len(written) + len(held)
    assert {job for job, _ in finished} == {*written, *held.values()}
    assert {holder for job, holder in finished if job in held.values()} == {str(survivor.pid)}
    assert {job_row(deployment.engine, job)["attempts"] for job in held.values()} == {2}
    effects = deployment.rows("SELECT job_id FROM probe")
    assert sorted(job for (job,) in effects) == sorted(written)
