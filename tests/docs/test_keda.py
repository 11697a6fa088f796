"""The query in ``docs/deploy/keda.yaml`` counts the jobs that need a slot, and reads little else."""

from __future__ import annotations

import re
from secrets import token_hex
from typing import Any, Final

import pytest
import yaml
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.states import PRIORITIES, JobState
from tests.docs.test_deploy import DEPLOY, GUIDE, MANIFEST, objects, variables
from tests.support.doc_pages import blocks
from tests.support.plans import job_scans, pages
from tests.support.rows import insert_jobs

AUTHENTICATION, SCALED_OBJECT = filter(None, yaml.safe_load_all((DEPLOY / "keda.yaml").read_text()))
SPEC: Final[dict[str, Any]] = SCALED_OBJECT["spec"]
TRIGGER: Final[dict[str, Any]] = SPEC["triggers"][0]
QUERY: Final[str] = TRIGGER["metadata"]["query"]
(LIMIT,) = {int(limit) for limit in re.findall(r"LIMIT (\d+)", QUERY)}
HPA_TOLERANCE: Final = 1.1
"""Kubernetes ignores a metric that is within a tenth of its target."""
TOMORROW: Final = "now() + interval '1 day'"


def for_topics(condition: str) -> str:
    return QUERY.replace("topic LIKE '%'", condition)


def count(engine: Engine, query: str = QUERY) -> Any:
    with engine.connect() as connection:
        return connection.scalar(text(query))


def test_scaled_object_fits_the_deployment() -> None:
    slots = TRIGGER["metadata"]["targetQueryValue"]

    assert SPEC["scaleTargetRef"]["name"] == objects()["Deployment"]["metadata"]["name"]
    assert TRIGGER["authenticationRef"]["name"] == AUTHENTICATION["metadata"]["name"]
    assert slots == variables()[MANIFEST.name]["QUEUE_WORKERS"]
    assert SPEC["maxReplicaCount"] * int(slots) * HPA_TOLERANCE < LIMIT


def test_query_counts_ready_and_running_jobs(engine: Engine) -> None:
    assert count(engine) == 0
    for state in JobState:
        insert_jobs(engine, state, topic="mail.send")
        insert_jobs(engine, state, topic="paused")
    insert_jobs(engine, "failed", topic="mail.send", available_at=TOMORROW)
    insert_jobs(engine, "pending", topic="held")
    with Session(engine) as session, session.begin():
        session.execute(text(f"INSERT INTO brooq_hold VALUES ('held', {TOMORROW}), ('report', now())"))
        brooq.pause(session, "paused")
        session.add_all(brooq.Job("report", priority=priority) for priority in PRIORITIES)
        session.add(brooq.Job("blocked", depends_on=[brooq.Job("delayed", delay="1h")]))

    mail = len(["pending", "failed", "processing"])
    others = len(PRIORITIES) + 1  # a pause does not stop the job that is running
    assert count(engine) == mail + others
    assert count(engine, for_topics("topic LIKE 'mail.%'")) == mail
    assert count(engine, for_topics("topic NOT LIKE 'mail.%'")) == others


def test_role_can_run_the_query(engine: Engine) -> None:
    role = f"keda_{token_hex(6)}"
    (grants,) = (block.text for block in blocks(GUIDE) if block.text.startswith("CREATE ROLE keda"))
    insert_jobs(engine, "pending")

    with engine.connect() as connection:  # rolls back
        connection.execute(text(grants.replace("keda", role)))
        connection.execute(text(f"SET LOCAL ROLE {role}"))
        assert connection.scalar(text(QUERY)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("statistics", ["none", "outdated", "current"])
def test_query_reads_few_pages_of_a_large_table(engine: Engine, statistics: str) -> None:
    def execute(statement: str) -> Any:
        with engine.begin() as connection:
            result = connection.execute(text(statement))
            return result.scalar() if result.returns_rows else None

    execute("ALTER TABLE job SET (autovacuum_enabled = false)")
    insert_jobs(engine, "done", count=20_000, topic="mail.send")
    if statistics == "outdated":
        execute("ANALYZE job")
    insert_jobs(engine, "pending", count=20_000, topic="mail.send", available_at=TOMORROW)
    insert_jobs(engine, "pending", count=20_000, topic="mail.paused")
    insert_jobs(engine, "pending", count=20_000, topic="report")
    insert_jobs(engine, "processing", count=8, topic="mail.send")
    execute("INSERT INTO brooq_pause (topic) VALUES ('mail.paused')")
    if statistics == "current":
        execute("ANALYZE job")

    for query, expected in ((QUERY, LIMIT), (for_topics("topic LIKE 'mail.%'"), 8)):
        [output] = execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {query}")
        assert execute(query) == expected
        assert job_scans(output["Plan"]) == {"job_leased", "job_ready_topic"}
        assert pages(output["Plan"]) < 150
        assert output["Plan"]["Total Cost"] < float(execute("SHOW jit_above_cost"))
