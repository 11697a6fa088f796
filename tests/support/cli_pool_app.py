"""An application with lifespans, pools and two shards, which notes what it runs."""

from __future__ import annotations

from pathlib import Path

from tests.support.cli_app import write_app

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


def notes(directory: Path) -> list[list[str]]:
    """Return the notes of each process."""
    by_process: dict[str, list[str]] = {}
    for line in (directory / "notes").read_text().splitlines():
        pid, _, text = line.partition(" ")
        by_process.setdefault(pid, []).append(text)
    return list(by_process.values())


def write_pool_app(directory: Path) -> None:
    """Write the application, and an empty file for its notes."""
    write_app(directory, SHOP)
    (directory / "notes").touch()
