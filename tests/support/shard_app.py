"""An application with one queue for each of several schemas and databases."""

from __future__ import annotations

from sqlalchemy import Engine, text

from sqlalchemy_brooq.migrations import migrate
from tests.support.queues import count_rows

SHOP = """
import asyncio, os, time
import sqlalchemy_brooq as brooq
from sqlalchemy.ext.asyncio import create_async_engine

engine = create_async_engine({url!r})
queue = brooq.Queue(config=brooq.Config(poll_interval="50ms", shutdown_grace="100ms"))

@queue.task(transactional=True)
async def where(session):
    return [os.getpid(), id(asyncio.get_running_loop())]

def nap(claim):
    open(str(claim.id), "w").close()
    while not os.path.exists("woken"):
        time.sleep(0.01)

queue.register("nap", nap)
queue.register("hang", nap, attempt_timeout="100ms", max_execution_timeout="200ms", max_attempts=1)
a, b, missing = (queue.copy(engine.execution_options(schema_translate_map={{None: s}})) for s in ("public", "b", "c"))
b.register("only.b", lambda claim: None)
down = queue.copy(create_async_engine({down!r}))
rejected = queue.copy(create_async_engine(engine.url.set(database="missing")))
both = lambda: [a, b]
empty, mixed, one, other = [], [a, 1], dict(x=a), dict(x=b)
"""


ALL_JOBS = "(SELECT * FROM job UNION ALL SELECT * FROM b.job) AS jobs"


def create_tenant(engine: Engine) -> Engine:
    with engine.begin() as connection:
        connection.execute(text("CREATE SCHEMA b"))
    tenant = engine.execution_options(schema_translate_map={None: "b"})
    migrate(tenant)
    return tenant


def count_done(engine: Engine) -> int:
    return count_rows(engine, f"{ALL_JOBS} WHERE state = 'done'")
