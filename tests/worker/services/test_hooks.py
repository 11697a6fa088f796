"""A job with ``on_failure`` gets exactly one hook when it becomes dead or canceled."""

from __future__ import annotations

from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.catalogs import run_sql
from tests.support.failed_jobs import add_failed, hook_of
from tests.support.graphs import edges, end, open_resolver, resolve, statuses
from tests.support.queues import count_rows
from tests.support.recording import capture_notifications, capture_statements
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row


def test_hook_has_the_payload_headers_and_priority_and_nothing_else(engine: Engine) -> None:
    payload = '{"a": null, "n": 0.10000000000000000000010}'
    inherited = '"headers": {"tenant": "7"}, "scheduled_at": "2026-01-01T00:00:00+00:00"'
    meta = f"""'{{{inherited}, "replays": "x", "chained_by": "y", "schedule": "z", "result_dropped": true}}'"""
    keys = dict.fromkeys(("idempotency_key", "concurrency_key", "debounce_key"), "'k'")
    (job_id,) = add_failed(engine, payload=f"'{payload}'", priority="2", meta=meta, expires_at="now()", **keys)
    before = job_row(engine, job_id)

    with capture_notifications(engine.url) as notifications:
        resolve(engine, 2)
        assert notifications() == ["hook"]

    hook = job_row(engine, hook_of(engine, job_id))
    assert job_row(engine, job_id) == {**before, "hook_id": hook["id"]}
    assert (hook["topic"], hook["priority"], statuses(engine, hook["id"])) == ("hook", 2, ["ready"])
    assert [hook[name] for name in (*keys, "expires_at", "on_failure")] == [None] * 5
    expected = f"""'{{{inherited}, "hook_for": "{job_id}"}}'"""
    assert count_rows(engine, f"job WHERE topic = 'hook' AND payload::text = '{payload}' AND meta = {expected}") == 1
    assert edges(engine) == {(hook["id"], job_id, False)}


def test_other_jobs_cost_no_statement(engine: Engine) -> None:
    for state in ("pending", "processing", "failed", "done"):
        insert_jobs(engine, state, on_failure="'hook'")
    insert_jobs(engine, "dead")
    add_failed(engine, hook_id="gen_random_uuid()")

    with capture_statements(engine) as statements, open_resolver(engine) as service:
        service.run_once()
        statements.clear()
        service.run_once()

    assert len(statements) == 1
    assert count_rows(engine, "job") == 6


def test_replay_gets_its_own_hook(engine: Engine) -> None:
    (job_id,) = add_failed(engine)
    with engine.begin() as connection:
        copy_id, _ = brooq.replay(connection, job_id)
        resolve(engine)
    end(engine, "dead", copy_id)
    resolve(engine)

    assert edges(engine) == {(hook_of(engine, each), each, False) for each in (job_id, copy_id)}


def test_batch_shrinks_after_a_timeout(engine: Engine) -> None:
    add_failed(engine, 3)
    run_sql(
        engine,
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN IF (SELECT count(*) FROM new) > 1 THEN RAISE query_canceled; END IF; RETURN NULL; END $$;"
        "CREATE TRIGGER slow AFTER INSERT ON job REFERENCING NEW TABLE AS new EXECUTE FUNCTION slow()",
    )

    resolve(engine, 10)

    assert count_rows(engine, "job WHERE topic = 'hook'") == 3
