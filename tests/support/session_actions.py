"""Actions on the session of a transactional handler, and a worker that runs them with any driver."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from sqlalchemy import URL, Engine, create_engine, insert, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.transaction_cases import Action, Note, in_savepoint, swallowing
from tests.support.waiting import eventually, job_row


def sql(statement: str, mapper: type | None = None) -> Action:
    return lambda session: session.execute(text(statement), bind_arguments={"mapper": mapper})


def connect(url: URL, driver: str, **options: Any) -> Any:
    create: Any = create_async_engine if "async" in driver else create_engine
    return create(url.set(drivername=f"postgresql+{driver}"), **options)


def run_actions(
    engine: Engine,
    make_queue: MakeQueue,
    driver: str,
    actions: Mapping[str, Action],
    *,
    in_callback: bool = False,
    engine_options: Mapping[str, Any] | None = None,
    **session_options: Any,
) -> dict[str, str]:
    """Run each action in a job. Return the type of each job's error, or else its state."""
    is_async, bind = "async" in driver, connect(engine.url, driver, **(engine_options or {}))
    factory: Any = async_sessionmaker if is_async else sessionmaker
    queue = make_queue(bind, workers=1, max_attempts=1, options={"session_factory": factory(bind, **session_options)})

    def handle(claim: brooq.Claim, session: Session) -> None:
        actions[claim.payload](session)

    async def ahandle(claim: brooq.Claim, session: AsyncSession) -> None:
        await session.run_sync(actions[claim.payload])

    async def main() -> None:
        async with queue:
            await asyncio.to_thread(eventually, all_settled(engine))
        for each in (bind, *session_options.get("binds", {}).values()):
            await (each.dispose() if is_async else asyncio.to_thread(each.dispose))

    if in_callback:
        queue.register("t", lambda claim: claim.on_success(actions[claim.payload]))
    else:
        queue.register("t", ahandle if is_async else handle, brooq.HandlerOptions(transactional=True))
    ids = add_jobs(engine, *(brooq.Job("t", name) for name in actions))
    asyncio.run(main())
    rows = [job_row(engine, job_id) for job_id in ids]
    return {row["payload"]: (row["last_error"] or row["state"]).partition(":")[0] for row in rows}


WRITES: dict[str, Action] = {
    "ORM": lambda session: session.add(Note(n=1)),
    "Core": lambda session: session.execute(insert(Note).values(n=2)),
    "text": sql("/* comment */ INSERT INTO note (n) VALUES (3)", Note),
    "text, swallowed": swallowing(sql("INSERT INTO note (n) VALUES (6)", Note)),
    "savepoint": swallowing(in_savepoint(lambda session: session.add(Note(n=4)))),
}
