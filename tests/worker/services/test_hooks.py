"""A job with ``on_failure`` gets exactly one hook when it becomes dead or canceled."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine, event, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.db.sql.hooks import assign_hooks
from sqlalchemy_brooq.worker.services import hooks
from sqlalchemy_brooq.worker.services.maintenance import Retention
from tests.support.catalogs import run_sql
from tests.support.commands import invoke
from tests.support.failed_jobs import add_failed, hook_of, replay
from tests.support.graphs import edges, end, open_resolver, resolve, statuses
from tests.support.logs import logged_events
from tests.support.queues import add_jobs, count_by_state, count_rows, fast_config, transactions_on
from tests.support.recording import capture_notifications, capture_statements
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually, job_row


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


def test_job_canceled_with_sql_gets_one_hook_from_two_resolvers(engine: Engine) -> None:
    end(engine, "canceled", *add_jobs(engine, Job("t", on_failure="hook")))
    overtaken: list[bool] = []

    @event.listens_for(engine, "before_execute")
    def overtake(_connection: Any, statement: Any, *_: Any) -> None:
        if statement is assign_hooks() and not overtaken:
            overtaken.append(True)
            resolve(engine)

    resolve(engine)

    assert overtaken
    assert count_rows(engine, "job WHERE topic = 'hook'") == 1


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


def parents(engine: Engine, job_id: UUID) -> list[UUID]:
    return [parent for child, parent, _ in edges(engine) if child == job_id]


@pytest.mark.extended
@pytest.mark.parametrize("timing", ["NOT DEFERRABLE", "INITIALLY DEFERRED"])
def test_locked_and_rejected_jobs_do_not_hold_up_others(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, timing: str
) -> None:
    monkeypatch.setattr(hooks, "CHUNK_SIZE", 2)
    ids = add_jobs(engine, *(Job("t", n, on_failure="hook") for n in range(7)))
    end(engine, "canceled", *ids)
    run_sql(
        engine,
        "CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;"
        f"CREATE CONSTRAINT TRIGGER reject AFTER INSERT ON job {timing} FOR EACH ROW WHEN (NEW.payload = '2')"
        " EXECUTE FUNCTION reject()",
    )

    with engine.begin() as other, open_resolver(engine) as service:
        other.execute(text("SELECT FROM job WHERE payload IN ('0', '1') FOR UPDATE"))
        for _ in range(2):
            while service.run_once() == 0:
                pass

    assert [n for n, job_id in enumerate(ids) if not hook_of(engine, job_id)] == [0, 1, 2]
    assert [record.job_id for record in logged_events(caplog, "JobRejected")] == [str(ids[2])]
    run_sql(engine, "DROP TRIGGER reject ON job")
    resolve(engine, 2)
    assert count_rows(engine, "job WHERE topic = 'hook'") == 7


@pytest.mark.extended
@pytest.mark.parametrize("replayed_after", [0, 2, 4])
def test_parent_is_never_a_replay(engine: Engine, replayed_after: int) -> None:
    (job_id,) = add_failed(engine)
    hook_copies = []
    steps: list[Callable[[], object]] = [
        lambda: resolve(engine),
        lambda: end(engine, "canceled", hook_of(engine, job_id)),
        lambda: hook_copies.append(replay(engine, hook_of(engine, job_id))),
        lambda: resolve(engine, 2),
    ]
    steps.insert(replayed_after, lambda: replay(engine, job_id))

    for step in steps:
        step()
    end(engine, "dead", *hook_copies)
    hook_copies.append(replay(engine, hook_copies[0]))
    resolve(engine, 2)

    assert [parents(engine, hook) for hook in (hook_of(engine, job_id), *hook_copies)] == [[job_id]] * 3
    assert statuses(engine, hook_copies[-1]) == ["ready"]
    assert count_rows(engine, "job WHERE topic = 'hook'") == 3


@pytest.mark.extended
def test_retention_keeps_the_failed_job_until_its_hook_has_succeeded(engine: Engine) -> None:
    def purge(**settings: Any) -> None:
        run_sql(engine, "UPDATE job SET updated_at = now() - interval '1 year'")
        for _ in range(2):
            Retention(transactions_on(engine), fast_config(**settings), lambda *_: None).run_once()

    ids = add_failed(engine, 2)
    purge()
    resolve(engine)
    purge()
    assert statuses(engine, *ids) == ["dead", "dead"]

    end(engine, "done", hook_of(engine, ids[0]))
    end(engine, "canceled", hook_of(engine, ids[1]))
    purge(retention_ttl_canceled="0s", retention_ttl_done="0s")
    assert statuses(engine, *ids) == ["deleted", "dead"]

    purge()
    assert count_rows(engine, "job") == count_rows(engine, "brooq_dependency") == 0


@pytest.mark.extended
def test_burst_runs_hooks(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        "import sqlalchemy_brooq as brooq\n"
        "queue = brooq.Queue()\n"
        "queue.task('hook')(lambda: None)\n"
        "queue.task('fail', max_attempts=1)(lambda: 1 / 0)\n"
    )
    add_jobs(engine, Job("hook", depends_on=[Job("fail", on_failure="hook")], on_failure="hook"))
    (locked,) = add_failed(engine)

    with engine.connect() as other:
        other.execute(text("SELECT FROM job WHERE id = :id FOR UPDATE"), {"id": locked})

        def unlock() -> None:
            eventually(lambda: count_by_state(engine).get("done") == 2)
            threading.Event().wait(1)  # in which a burst that ignored the job would end
            other.rollback()

        thread = threading.Thread(target=unlock)
        thread.start()
        result = invoke("run", "shop:queue", "--burst", "--listen=off", url=engine.url, cwd=tmp_path)
        thread.join()

    assert result.code == 0, result.err
    assert count_by_state(engine) == {"dead": 2, "canceled": 1, "done": 3}


@pytest.mark.extended
def test_burst_does_not_wait_for_a_rejected_hook(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        "import sqlalchemy_brooq as brooq\nqueue = brooq.Queue()\nqueue.register('hook', lambda _: None)\n"
    )
    add_failed(engine)
    add_failed(engine, payload="'2'")
    run_sql(engine, "ALTER TABLE job ADD CHECK (topic <> 'hook' OR payload <> '2')")

    result = invoke("run", "shop:queue", "--burst", "--listen=off", url=engine.url, cwd=tmp_path)

    assert (result.code, count_by_state(engine)) == (0, {"dead": 2, "done": 1})
