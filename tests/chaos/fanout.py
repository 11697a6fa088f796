"""An application that combines the features, for ``brooq-worker run``.

Each ``tick`` fans out ``part`` jobs and a ``total`` that waits for them. Each part chains a ``receipt``.
"""

from __future__ import annotations

import os
from typing import Final

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq

KEYS: Final = "aaab"
"""The concurrency keys of a tick's parts."""
KEY_CONCURRENCY: Final = 2
RATE, BURST = 20, 2
CONFIG: Final = brooq.Config(
    workers=4,
    lease="3s",
    poll_interval="200ms",
    reaper_period="250ms",
    backoff_base="50ms",
    retention_ttl="200ms",
    retention_period="200ms",
)

_LOG_CALL: Final = text("INSERT INTO step_call VALUES (DEFAULT, :id, :name, :claimed_at) RETURNING id")
_LOG_RESULT: Final = text("INSERT INTO collected VALUES (:id, :name, :call)")


def create_queue() -> brooq.Queue:
    engine = create_engine(os.environ["DATABASE_URL"])
    queue = brooq.Queue(engine, CONFIG)

    @queue.task(every="1s", missed="all")
    def tick() -> None:
        claim = brooq.current_claim()
        parts = [part.job(str(claim.id), key) for key in KEYS]
        claim.chain(total.using(depends_on=parts).job(str(claim.id)))

    @queue.task(concurrency_key="{key}", key_concurrency=KEY_CONCURRENCY, rate_limit=f"{RATE}/s", rate_burst=BURST)
    def part(source: str, key: str) -> dict[str, int]:
        claim = brooq.current_claim()
        claim.chain(receipt.job(str(claim.id)))  # also in the attempts that do not succeed
        first = claim.step("first", log_call, engine, "first")
        if key == "b":
            claim.sleep("delay", "100ms")
            if claim.attempt == 1:
                raise brooq.RetryLater("50ms")
        claim.wait(0.15)
        return {"first": first, "second": claim.step("second", log_call, engine, "second")}

    @queue.task(transactional=True)
    def total(session: Session, source: str) -> None:
        for parent in brooq.current_claim().parents():
            for name, call in (parent.result or {}).items():
                session.execute(_LOG_RESULT, {"id": parent.id, "name": name, "call": call})

    @queue.task
    async def receipt(source: str) -> None:
        pass

    return queue


def log_call(engine: Engine, name: str) -> int:
    """Record that the function of a step was called, and return a number that identifies the call."""
    claim = brooq.current_claim()
    with engine.begin() as connection:
        return int(connection.scalar(_LOG_CALL, {"id": claim.id, "name": name, "claimed_at": claim.claimed_at}))
