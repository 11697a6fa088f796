"""The links, confirmations, workflow graph and steps on a job's page."""

from __future__ import annotations

import html
import re
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.web import Role, auth, create_app
from tests.support.catalogs import run_sql
from tests.support.commands import invoke
from tests.support.dashboard import graph_nodes, plain_text
from tests.support.incident import insert_child, insert_steps, update_job
from tests.support.queues import count_by_state, count_rows
from tests.support.rows import insert_jobs
from tests.support.sample_workflow import STEPS_JOB_ID, add_edges, insert_sample_steps
from tests.support.web import CSRF_TOKEN, READ_TOKEN, ApiClient, bearer, make_client


@pytest.mark.parametrize(
    ("links", "message"),
    [
        ({"Logs": "javascript:alert(1)"}, "must begin with http"),
        ({"Logs": "https://{topic}/"}, "a fixed host"),
        ({"Logs": None}, "must begin with http"),
        ({"Logs": "https://logs.example/{job_id}"}, "unknown placeholder {job_id}"),
        ({"": "https://logs.example/"}, "the label"),
        (["https://logs.example/"], "must be a mapping"),
    ],
)
def test_invalid_job_links_are_rejected(links: Any, message: str) -> None:
    with pytest.raises(brooq.ConfigError, match=message):
        make_client(job_links=links)


def test_confirmation_pages_need_write_access_and_change_nothing(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "pending", topic="<b>")
    client = ApiClient(engine)

    for path in (f"/jobs/{job_id}/cancel", "/schedules/run?name=<b>"):
        page = client.get_page(path)
        assert 'name="csrf_token"' in page
        assert "<b>" not in page
        assert client.app.test_client().get(path, headers=bearer(READ_TOKEN)).status_code == 403
    assert count_by_state(engine) == {"pending": 1}


def step_rows(page: str) -> list[str]:
    rows = re.findall(r'class="step-row">(.*?)</(?:summary|div)>', page, re.DOTALL)
    return [" ".join(html.unescape(re.sub("<.+?>", " ", row)).split()) for row in rows]


@pytest.mark.extended
def test_fan_out_links_to_the_dead_job_that_canceled_its_child(engine: Engine) -> None:
    done, (dead,) = insert_jobs(engine, "done", count=5), insert_jobs(engine, "dead")
    (ignored,) = insert_jobs(engine, "dead", topic="optional")
    child = insert_child(engine, dead, done, topic="merge")
    add_edges(engine, [child], ignored, required=False)
    update_job(engine, child, state="canceled", last_error=f"DependencyFailed: parent {dead} is dead")

    assert graph_nodes(ApiClient(engine), child) == {
        str(dead): "t: 1 dead, 5 done, blocking",
        str(ignored): "optional: dead",
        str(child): "merge: canceled",
    }


@pytest.mark.extended
def test_rows_from_plain_sql_do_not_break_the_graph(engine: Engine) -> None:
    (first,) = insert_jobs(engine, "pending", topic="<b>", meta="jsonb_build_object('replays', 'nonsense')")
    second = insert_child(engine, first, [UUID(int=1)])
    add_edges(engine, [first], second)

    assert graph_nodes(ApiClient(engine), second) == {
        str(first): "&lt;b&gt;: pending, blocking",
        str(second): "t: blocked",
    }


@pytest.mark.extended
def test_steps_end_where_the_job_stands(engine: Engine) -> None:
    insert_sample_steps(engine)
    path = f"/jobs/{STEPS_JOB_ID}"

    *finished, current = step_rows(ApiClient(engine).get_page(path))

    assert [row.split()[-1] for row in finished] == ["\N{EN DASH}", "39s", "54s", "5m", "24s"]
    assert "failed CardError" in finished[2]
    assert current.startswith("approval now waiting for this message")
    assert "CardError" not in ApiClient(engine, masks=["errors"]).get_page(path)

    update_job(engine, STEPS_JOB_ID, state="dead", receiving=None)
    assert step_rows(ApiClient(engine).get_page(path))[-1].startswith("Next step stopped here failed; a replay keeps")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("state", "meta", "repeated"),
    [
        ("dead", {"ended_by_step": True}, ["last"]),
        ("canceled", {}, []),
    ],
)
def test_page_says_which_failed_steps_a_replay_repeats(
    engine: Engine, api: ApiClient, state: str, meta: dict[str, Any], repeated: list[str]
) -> None:
    (job_id,) = insert_jobs(engine, state)
    update_job(engine, job_id, meta=meta)
    handled = {"early": True, "last": False}
    insert_steps(engine, job_id, {name: {"error": '"E: x"', "handled": handled[name]} for name in handled}, "failure")
    run_sql(engine, "UPDATE brooq_step SET created_at = now() - interval '1 h' WHERE name = 'early'")
    insert_steps(engine, job_id, dict.fromkeys(map(str, range(19)), 1))  # "early" is not among the latest steps
    page, steps = api.get_page(f"/jobs/{job_id}"), api.get(f"jobs/{job_id}")["failed_steps"]

    copy = api.post(f"jobs/{job_id}/replay")["replays"][str(job_id)]["id"]

    copied = count_rows(engine, f"brooq_step WHERE job_id = '{copy}' AND kind = 'failure'")
    assert [step["name"] for step in steps if step["is_repeated"]] == repeated
    assert sum(not step["is_repeated"] for step in steps) == copied
    assert re.search("Replay does not repeat . failed steps?: early", plain_text(page))
    (last,) = (row for row in step_rows(page) if row.startswith("last"))
    assert ("Replay repeats it" if repeated else "Replay does not repeat it") in last
    assert "early keeps its error" in invoke("show", str(job_id), url=engine.url).out


@pytest.mark.extended
def test_job_links_are_filled_in_and_escaped(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "done", topic='a&b/"{id}')
    links = {"<Logs>": 'https://logs.example/?q={id}&f={"topic":"{topic}"}'}

    page = ApiClient(engine, READ_TOKEN, job_links=links).get_page(f"/jobs/{job_id}")

    assert f'href="https://logs.example/?q={job_id}&amp;f={{&#34;topic&#34;:&#34;a%26b%2F%22%7Bid%7D&#34;}}"' in page
    assert ">&lt;Logs&gt;</a>" in page


@pytest.mark.extended
def test_replaying_a_done_job_asks_first(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "done", payload="jsonb_build_object('to', '<b>', 'pin', 'hunter2')")
    client = create_app(engine, anonymous=Role.WRITE, masks=["pin"]).test_client()
    client.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)
    path = f"/jobs/{job_id}/replay"

    page = client.post(path, data={"csrf_token": CSRF_TOKEN}).text
    assert "Replay a job that has succeeded?" in page
    assert "&lt;b&gt;" in page
    assert "hunter2" not in page
    assert client.post(path, data={"confirmed": "1"}).status_code == 403
    assert count_by_state(engine) == {"done": 1}

    client.post(path, data=dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)">', page)))
    assert count_by_state(engine) == {"done": 1, "pending": 1}


@pytest.mark.extended
def test_time_left_beyond_a_float_is_unknown(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "processing", progress="jsonb_build_object('done', 1, 'total', 1e308)")

    assert ApiClient(engine).get(f"jobs/{job_id}")["progress"]["seconds_left"] is None


@pytest.mark.extended
def test_blocked_job_links_to_the_ancestor_that_holds_it_up(engine: Engine) -> None:
    (first,) = insert_jobs(engine, "failed", topic="<extract>")
    second = insert_child(engine, first, insert_jobs(engine, "done"))
    fourth = insert_child(engine, insert_child(engine, second))
    client = ApiClient(engine)

    page = client.get_page(f"/jobs/{fourth}")

    assert f'waiting for &lt;extract&gt; (failed), <a class="id" id="blocker" href="/jobs/{first}"' in page
    assert 'id="blocker"' not in client.get_page(f"/jobs/{second}")
