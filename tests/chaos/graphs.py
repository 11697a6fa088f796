"""Random graphs of jobs, with rollbacks, failing parents and plain-SQL cancels."""

from __future__ import annotations

import random
from typing import Final

from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.chaos.celery_tasks import CELERY_TOPICS
from tests.chaos.replays import ORDER_TOPIC

GRAPH_TOPIC: Final = "graph"
HOOK_TOPIC: Final = "cleanup"
GRAPH_SIZE: Final = 5
FAILURE_RATE: Final = 0.1
ROLLBACK_RATE: Final = 0.2
CANCEL_RATE: Final = 0.3

_PARENTS: Final = "SELECT FROM brooq_dependency JOIN job AS parent ON parent.id = parent_id WHERE job_id = NEW.id"
_IS_RETRY: Final = "OLD.waits_for IS NULL AND NEW.available_at < OLD.available_at"
"""If an operator's retry began just before a job was released, it moves ``available_at`` back to that time."""
VERDICT_DDL: Final = f"""
CREATE TABLE verdict (job_id uuid NOT NULL, released boolean, early boolean, parent_failed boolean);
CREATE FUNCTION log_verdict() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN
        INSERT INTO verdict VALUES (
            NEW.id, NEW.state = 'pending', EXISTS ({_PARENTS} AND state NOT IN ('done', 'dead', 'canceled')),
            EXISTS ({_PARENTS} AND required AND state <> 'done')
        );
        RETURN NEW;
    END $$;
CREATE TRIGGER log_verdict BEFORE UPDATE OF available_at, last_error ON job FOR EACH ROW
    WHEN (NEW.topic = '{GRAPH_TOPIC}' AND OLD.claimed_at IS NULL AND NOT ({_IS_RETRY}))
    EXECUTE FUNCTION log_verdict();
"""
"""Logs each release or cancellation by a resolver, with the state of the parents at that time."""
GRAPH_VIOLATIONS: Final = {
    "jobs resolved before their parents ended": "verdict WHERE early",
    "jobs wrongly released or canceled": "verdict WHERE released = parent_failed",
    "jobs resolved twice": "(SELECT FROM verdict GROUP BY job_id HAVING count(*) > 1) AS twice",
    "jobs started without a release": (
        f"job WHERE topic = '{GRAPH_TOPIC}' AND claimed_at IS NOT NULL AND (payload -> 'parents')::int > 0"
        " AND id NOT IN (SELECT job_id FROM verdict WHERE released)"
    ),
    "jobs with missing or extra parents": (
        f"job WHERE topic = '{GRAPH_TOPIC}'"
        " AND (payload -> 'parents')::int <> (SELECT count(*) FROM brooq_dependency WHERE job_id = id)"
    ),
}
"""Rows that must not exist. A stranded job is not among them, because it keeps the run from finishing."""
_REPLAYED_TOPICS: Final = (ORDER_TOPIC, *CELERY_TOPICS)
"""The checks above assume that a job's parents never change, but a replay takes over the children."""
_RECENT_JOBS: Final = text(f"SELECT id FROM job WHERE topic NOT IN {_REPLAYED_TOPICS} ORDER BY id DESC LIMIT 10")
_CANCEL_ONE: Final = text(f"""
UPDATE job SET state = 'canceled' WHERE state IN ('pending', 'processing') AND id = (
    SELECT id FROM job WHERE topic = '{GRAPH_TOPIC}' AND state IN ('pending', 'processing') ORDER BY random() LIMIT 1
)
""")


def add_graph(engine: Engine) -> None:
    """Enqueue jobs that depend on each other and on recent jobs of other topics. Perhaps cancel a job."""
    with Session(engine) as session:
        candidates = list(session.scalars(_RECENT_JOBS))
        for _ in range(GRAPH_SIZE):
            parents = list(set(random.choices(candidates, range(1, len(candidates) + 1), k=random.randint(0, 4))))
            payload = {"parents": len(parents), "fails": random.random() < FAILURE_RATE}
            split = random.randint(0, len(parents))
            required, others = parents[:split], parents[split:]
            candidates.append(brooq.Job(GRAPH_TOPIC, payload, depends_on=required, after=others, on_failure=HOOK_TOPIC))
        session.add_all(random.sample(candidates[-GRAPH_SIZE:], GRAPH_SIZE - 1))
        session.flush()
        if random.random() < ROLLBACK_RATE:
            session.rollback()
        if random.random() < CANCEL_RATE:
            session.execute(_CANCEL_ONE)
        session.commit()


def run_node(claim: brooq.Claim) -> None:
    claim.wait(random.uniform(0, 0.05))
    if claim.payload["fails"]:
        raise brooq.FailJob
