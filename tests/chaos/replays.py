"""Orders: jobs of several steps that are replayed twice, while their messages are sent to the first job.

The first job catches a final failure, fails once in each of several steps, receives a message and ends up dead. Its
copy is canceled at a random time, and the second copy finishes. Each replay either continues or restarts. A *line* is a
job together with the copies that continue it.
"""

from __future__ import annotations

import itertools
import random
import time
from contextlib import suppress
from functools import partial
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Engine, Row, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.chaos.recorder import Recorder

ORDER_TOPIC: Final = "order"
ORDER_EVERY: Final = 6
"""In how many rounds of the producer there is one order."""
RESTARTS: Final = tuple(itertools.product([False, True], repeat=2))
"""Whether the first and the second replay restart. The orders take turns."""
MAX_ATTEMPTS: Final = 5
DECLINED_STEP, FAILING_STEPS, MIDDLE_STEP, LAST_STEP = 0, range(1, MAX_ATTEMPTS + 2), 7, 8
EARLY_MESSAGE, LATE_MESSAGE = "early", "late"
CANCEL_RATE, SEND_RATE, ROLLBACK_RATE = 0.3, 0.5, 0.2

REPLAY_DDL: Final = f"""
CREATE TABLE replay_log (job_id uuid PRIMARY KEY, first_id uuid NOT NULL, line uuid NOT NULL, generation int NOT NULL);
CREATE TABLE step_call (job_id uuid NOT NULL, original_id uuid NOT NULL, step int NOT NULL, claimed_at timestamptz);
CREATE TABLE accepted (job_id uuid NOT NULL, name text NOT NULL, value int NOT NULL, after_replay boolean NOT NULL);
CREATE VIEW order_job AS
    SELECT id, state, payload, result, last_error,
        coalesce(first_id, id) AS first_id, coalesce(line, id) AS line, coalesce(generation, 0) AS generation
    FROM job LEFT JOIN replay_log ON job_id = id WHERE topic = '{ORDER_TOPIC}';
"""
"""``accepted`` has the messages for which ``send`` has returned True, with the job that it chose."""
_CALLS: Final = "step_call JOIN order_job AS caller ON caller.id = step_call.job_id"
_MESSAGES: Final = """accepted JOIN order_job AS receiver ON receiver.id = accepted.job_id
JOIN order_job AS last ON last.line = receiver.line AND last.state = 'done'"""
_DEAD_ORDERS: Final = """order_job WHERE state = 'dead' AND generation = 0
AND id NOT IN (SELECT first_id FROM replay_log)"""
UNREPLAYED_ORDERS: Final = f"SELECT count(*) FROM {_DEAD_ORDERS}"
REPLAY_VIOLATIONS: Final = {
    "orders that did not finish": (
        "order_job WHERE generation = 0 AND id NOT IN (SELECT first_id FROM order_job WHERE state = 'done')"
    ),
    "orders that died although they made progress": "order_job WHERE state = 'dead' AND last_error !~ '^FailJob'",
    # An attempt that has lost its job may still call a step, so only those count that began later. A final failure
    # must have been stored by the time that a later step is.
    "calls of a step whose result or failure was recorded": f"""{_CALLS} WHERE EXISTS (
        SELECT FROM brooq_step AS recorded JOIN order_job AS owner ON owner.id = recorded.job_id
        WHERE owner.line = caller.line AND recorded.name ~ '^[0-9]$' AND recorded.name >= step::text
        AND recorded.kind = 'result' AND recorded.created_at < step_call.claimed_at
    )""",
    "steps that a finished line has never called": (
        f"order_job, generate_series(0, {LAST_STEP}) AS step"
        f" WHERE state = 'done' AND (line, step) NOT IN (SELECT line, step FROM {_CALLS})"
    ),
    "steps that saw a wrong original_id": f"{_CALLS} WHERE original_id <> line",
    "accepted messages that were lost": f"{_MESSAGES} WHERE last.result -> name IS DISTINCT FROM to_jsonb(value)",
}
REPLAY_EVENTS: Final = {
    "jobs that survived more failures than max_attempts": (
        f"order_job WHERE (SELECT count(*) FROM transition WHERE job_id = id AND new = 'failed') > {MAX_ATTEMPTS}"
    ),
    "dead jobs continued": "replay_log WHERE generation = 1 AND line <> job_id",
    "dead jobs restarted": "replay_log WHERE generation = 1 AND line = job_id",
    "canceled jobs continued": "replay_log WHERE generation = 2 AND line <> job_id",
    "canceled jobs restarted": "replay_log WHERE generation = 2 AND line = job_id",
    "messages that went to a copy": f"{_MESSAGES} WHERE receiver.generation > 0",
    "messages that a copy inherited": f"{_MESSAGES} WHERE receiver.generation = 0",
    "messages that committed after the replay": f"{_MESSAGES} WHERE after_replay",
}

_UNFINISHED_ORDERS: Final = "SELECT * FROM order_job WHERE state IN ('pending', 'processing', 'failed')"
_LOG_REPLAY: Final = text("INSERT INTO replay_log VALUES (:id, :first_id, :line, :generation)")
_LOG_MESSAGE: Final = text("""
INSERT INTO accepted SELECT job_id, name, :value, :after_replay FROM brooq_message
WHERE name = :name AND value = to_jsonb(CAST(:value AS int))
""")
_LOG_CALL: Final = """
INSERT INTO step_call VALUES (:id, :original_id, :step, :claimed_at)
RETURNING (SELECT count(*) FROM transition WHERE job_id = :id AND new = 'failed')
"""


def add_order(engine: Engine, round_number: int) -> None:
    number, remainder = divmod(round_number, ORDER_EVERY)
    if remainder == 0:
        with engine.begin() as connection:
            brooq.enqueue(connection, brooq.Job(ORDER_TOPIC, {"restarts": RESTARTS[number % len(RESTARTS)]}))


def replay_orders(engine: Engine) -> None:
    """Replay the first jobs that are dead, and cancel and replay some of their copies, whatever their state."""
    for job in _select(engine, f"SELECT * FROM {_DEAD_ORDERS}"):
        with Session(engine) as session, session.begin():
            _replay(session, job)
    for job in _select(engine, f"{_UNFINISHED_ORDERS} AND generation = 1 AND random() < {CANCEL_RATE}"):
        with Session(engine) as sender, sender.begin():
            _send(sender, job.first_id, LATE_MESSAGE, after_replay=True)
            with Session(engine) as session, session.begin():
                # A table lock would wait for the sender, and this transaction for the table lock.
                session.execute(text("SET LOCAL lock_timeout = '500ms'"))
                brooq.cancel(session, job.id)
                _replay(session, job)


def send_to_originals(engine: Engine) -> None:
    """Send messages, and perhaps roll back. Only the last copy gets the late one here, so no other can finish."""
    for job in _select(engine, f"{_UNFINISHED_ORDERS} AND random() < {SEND_RATE}"):
        for name in (EARLY_MESSAGE, LATE_MESSAGE) if job.generation == 2 else (EARLY_MESSAGE,):
            with Session(engine) as session:
                if _send(session, job.first_id, name):
                    time.sleep(random.uniform(0, 0.05))  # with the transaction open
                if random.random() >= ROLLBACK_RATE:
                    session.commit()


def register_orders(queue: brooq.Queue, recorder: Recorder) -> None:
    queue.register(ORDER_TOPIC, partial(_run_order, recorder), keep_result=True, max_attempts=MAX_ATTEMPTS)


def _select(engine: Engine, query: str) -> list[Row[Any]]:
    with engine.connect() as connection:
        return list(connection.execute(text(query)))


def _replay(session: Session, job: Row[Any]) -> None:
    restart = job.payload["restarts"][job.generation]
    copy = brooq.replay(session, job.id, restart=restart)
    line = copy.id if restart else job.line
    session.execute(
        _LOG_REPLAY, {"id": copy.id, "first_id": job.first_id, "line": line, "generation": job.generation + 1}
    )


def _send(session: Session, job_id: UUID, name: str, *, after_replay: bool = False) -> bool:
    value = random.randrange(10**9)
    if is_accepted := brooq.send(session, job_id, name, value):
        session.execute(_LOG_MESSAGE, {"name": name, "value": value, "after_replay": after_replay})
    return is_accepted


def _run_order(recorder: Recorder, claim: brooq.Claim) -> dict[str, int]:
    is_first_job = not recorder.execute("SELECT count(*) FROM replay_log WHERE job_id = :id", id=claim.id)

    def call(step: int) -> None:
        attempt = {"id": claim.id, "original_id": claim.original_id, "claimed_at": claim.claimed_at}
        failures = recorder.execute(_LOG_CALL, step=step, **attempt)
        time.sleep(random.uniform(0, 0.05))
        if step == DECLINED_STEP:
            raise brooq.FailJob("declined")
        if is_first_job and step in FAILING_STEPS and failures < step:
            raise RuntimeError("each of these steps fails once")

    with suppress(brooq.StepFailed):
        claim.step(str(DECLINED_STEP), call, DECLINED_STEP)
    for step in FAILING_STEPS:
        claim.step(str(step), call, step)
    early = claim.receive(EARLY_MESSAGE, timeout="1h")
    if is_first_job:
        raise brooq.FailJob
    claim.step(str(MIDDLE_STEP), call, MIDDLE_STEP)
    late = claim.receive(LATE_MESSAGE, timeout="1h")
    claim.step(str(LAST_STEP), call, LAST_STEP)
    return {EARLY_MESSAGE: early, LATE_MESSAGE: late}
