"""A button is offered only where it can work."""

from __future__ import annotations

import re

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.db.sql.dependencies import FAILURE_PREFIX
from tests.support.incident import insert_child, insert_steps, update_job
from tests.support.rows import insert_jobs
from tests.support.web import ApiClient


def buttons(api: ApiClient, path: str) -> set[str]:
    return set(re.findall(r'id="(replay|restart|confirm|(?:replay|retry|cancel)-matching)"', api.get_page(path)))


@pytest.mark.extended
def test_canceled_descendant_links_to_the_failed_ancestor(engine: Engine, api: ApiClient) -> None:
    (root,) = insert_jobs(engine, "dead")
    job_id = root
    for _ in range(2):
        job_id = insert_child(engine, job_id, last_error=f"'{FAILURE_PREFIX}'")
        update_job(engine, job_id, state="canceled")

    assert f'id="failed-ancestor" href="/jobs/{root}"' in api.get_page(f"/jobs/{job_id}")
    assert buttons(api, f"/jobs/{job_id}") == set()
    assert buttons(api, "/jobs/bulk?action=replay&everything=1&state=canceled") == set()


@pytest.mark.extended
def test_no_replay_while_the_unique_key_is_taken(engine: Engine, api: ApiClient) -> None:
    dead, holder = (insert_jobs(engine, state, unique_key="'k'")[0] for state in ("dead", "pending"))

    assert buttons(api, f"/jobs/{dead}") == set()
    assert f'href="/jobs/{holder}"' in api.get_page(f"/jobs/{dead}")


@pytest.mark.extended
def test_only_a_job_with_steps_can_start_over(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "dead")
    paths = f"/jobs/{job_id}", f"/jobs/bulk?action=replay&id={job_id}"
    assert [buttons(api, path) for path in paths] == [{"replay"}, {"confirm"}]

    insert_steps(engine, job_id, {"charge": 1})

    assert [buttons(api, path) for path in paths] == [{"replay", "restart"}, {"confirm", "restart"}]


def test_actions_for_all_matches_depend_on_the_jobs(engine: Engine, api: ApiClient) -> None:
    insert_jobs(engine, "failed")
    assert buttons(api, "/jobs") == {"cancel-matching"}

    insert_jobs(engine, "failed", available_at="now() + interval '1 h'")
    insert_jobs(engine, "dead")

    assert buttons(api, "/jobs") == {"cancel-matching", "retry-matching", "replay-matching"}


@pytest.mark.extended
def test_sleeping_jobs_cannot_be_run_now(engine: Engine, api: ApiClient) -> None:
    insert_jobs(engine, "pending", available_at="now() + interval '2 h'")
    with engine.begin() as connection:
        sleeps = "SELECT id, 'nap', 'sleep', jsonb_build_object('sleep', 3600) FROM job"
        connection.exec_driver_sql(f"INSERT INTO brooq_step (job_id, name, kind, data) {sleeps}")

    assert buttons(api, "/jobs?state=pending") == {"cancel-matching"}
