"""Sending a message from a job's page, the HTTP API and the command line."""

from __future__ import annotations

from uuid import UUID, uuid4

import pytest
from markupsafe import escape
from sqlalchemy import Engine
from werkzeug.test import TestResponse

import sqlalchemy_brooq as brooq
from tests.support.catalogs import run_sql
from tests.support.commands import invoke
from tests.support.dashboard import audit_lines, log_in
from tests.support.queues import MakeQueue
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually, job_row
from tests.support.web import READ_TOKEN, ApiClient, bearer

NAME = "<img src=x>"


def insert_receiver(engine: Engine, state: str = "pending") -> UUID:
    return insert_jobs(engine, state, receiving=f"""'["{NAME}"]'""", available_at="now() + interval '1 h'")[0]


def submit(api: ApiClient, job_id: UUID, value: str) -> TestResponse:
    form = {"name": NAME, "value": value}
    return api.app.test_client().post(f"/jobs/{job_id}/send", data=form, headers=bearer(), follow_redirects=True)


def test_job_receives_messages_from_operators(engine: Engine, api: ApiClient, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    received: list[object] = []

    def wait(claim: brooq.Claim) -> None:
        received.extend([claim.receive(name, timeout="1h") for name in (NAME, "api", "command")])

    queue.register("t", wait)
    (job_id,) = insert_jobs(engine, "pending")
    queue.start()
    eventually(lambda: job_row(engine, job_id)["receiving"])  # before the first request, whose result is cached
    assert "Send message" in api.get_page(f"/jobs/{job_id}")

    assert "Message sent" in submit(api, job_id, '{"ok": true}').text
    assert api.post(f"jobs/{job_id}/send", {"name": "api", "value": None}) == {"job_id": str(job_id)}
    assert invoke("send", str(job_id), "command", "[1]", url=engine.url).code == 0

    assert eventually(lambda: received) == [{"ok": True}, None, [1]]


def test_sending_is_authorized_escaped_masked_and_logged(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    job_id, api = insert_receiver(engine), ApiClient(engine, masks=["pin"])
    reader = ApiClient(api.app, READ_TOKEN)
    reader.post(f"jobs/{job_id}/send", {"name": NAME}, 403)
    assert log_in(api.app).post(f"/jobs/{job_id}/send", data={"name": NAME}).status_code == 403  # no CSRF token
    assert "Send message" not in reader.get_page(f"/jobs/{job_id}")
    assert NAME not in api.get_page(f"/jobs/{job_id}")

    page = submit(api, job_id, '{"pin": "hunter2"}').text

    assert "Send message" not in page
    assert "hunter2" not in page + caplog.text
    assert audit_lines(caplog)[-1] == f"sent 1: {job_id} message={NAME}"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("state", "timed_out", "answer"),
    [("pending", False, "already sent"), ("pending", True, "already timed out"), ("done", False, "already finished")],
)
def test_refusal_says_why(engine: Engine, api: ApiClient, state: str, timed_out: bool, answer: str) -> None:
    job_id = insert_receiver(engine, state)
    run_sql(engine, f"INSERT INTO brooq_message (job_id, name, timed_out) VALUES ('{job_id}', '{NAME}', {timed_out})")

    page, command = submit(api, job_id, "4711"), invoke("send", str(job_id), NAME, url=engine.url)

    assert (page.status_code, command.code) == (409, 1)
    assert answer in page.text
    assert answer in command.err
    assert answer in api.post(f"jobs/{job_id}/send", {"name": NAME}, 409)["detail"]
    assert 'value="4711"' in page.text
    assert NAME not in page.text


def test_command_explains_quotes_and_short_ids(engine: Engine) -> None:
    assert """'"yes"'""" in invoke("send", str(uuid4()), NAME, "yes", url=engine.url).err
    assert "`brooq-worker show 85c25ba9`" in invoke("send", "85c25ba9", NAME, url=engine.url).err


@pytest.mark.extended
def test_invalid_value_is_shown_again(engine: Engine, api: ApiClient) -> None:
    job_id = insert_receiver(engine)

    for value in (f'">{NAME}', "NaN", r'"\u0000"', "[" * 20_000):
        page = submit(api, job_id, value)
        assert page.status_code == 422
        assert f'value="{escape(value)}"' in page.text
        assert invoke("send", str(job_id), NAME, value, url=engine.url).code == 2

    api.post(f"jobs/{job_id}/send", {"name": NAME, "value": "\0"}, 422)
    assert api.get(f"jobs/{job_id}")["messages"] == []


@pytest.mark.extended
def test_message_for_a_replayed_or_unknown_job(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "dead")
    copy = api.post(f"jobs/{job_id}/replay")["replays"][str(job_id)]["id"]

    assert api.post(f"jobs/{job_id}/send", {"name": "m"}) == {"job_id": copy}
    api.post(f"jobs/{uuid4()}/send", {"name": "m"}, 404)
    assert invoke("send", str(uuid4()), "m", url=engine.url).code == 1
