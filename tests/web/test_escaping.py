"""Job data cannot inject markup into a page. `browser.test_escaping` tries more attacks in a real browser."""

from __future__ import annotations

from urllib.parse import quote

from sqlalchemy import Engine

from tests.support.incident import failed_attempt, insert_steps, insert_worker, update_job
from tests.support.rows import insert_jobs
from tests.support.web import ApiClient

ATTACK = "<attack>"


def test_job_data_is_escaped(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "dead", topic=ATTACK)
    update_job(
        engine,
        job_id,
        payload={ATTACK: ATTACK},
        result=[ATTACK],
        **dict.fromkeys(("last_error", "locked_by", "idempotency_key", "concurrency_key"), ATTACK),
        meta={"headers": {ATTACK: ATTACK}, "schedule": ATTACK},
        errors=[failed_attempt(1, worker=ATTACK, error=ATTACK, traceback=ATTACK)],
        progress={"done": 1, "total": 2, "message": ATTACK},
    )
    insert_steps(engine, job_id, {ATTACK: ATTACK})
    insert_worker(engine, ATTACK, topics=[ATTACK])

    for path in ("/", "/jobs", f"/jobs/{job_id}", f"/topic?name={quote(ATTACK)}", "/workers"):
        page = api.get_page(path)
        assert "&lt;attack&gt;" in page, path
        assert ATTACK not in page, path
