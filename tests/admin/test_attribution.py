"""``by`` and ``reason``, from the functions, the commands, the API and the dashboard."""

from __future__ import annotations

import asyncio
import getpass
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from unittest.mock import ANY, patch

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.web import Grant, Role, create_app
from tests.support.commands import invoke, invoke_json
from tests.support.queues import add_jobs, count_by_state
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row
from tests.support.web import ApiClient

pytestmark = pytest.mark.extended


ADA: dict[str, Any] = {"by": "ada", "reason": "duplicate order"}
BOB: dict[str, Any] = {"by": "bob", "reason": "the gateway is back"}


def client_of(engine: Engine, user: str = "ada", **options: Any) -> ApiClient:
    grant = Grant(Role.WRITE, user, by_header=True)
    return ApiClient(create_app(engine, authorize=lambda _: grant, statement_timeout=timedelta(seconds=30), **options))


def attributions(url: URL, job_id: object) -> dict[str, Any]:
    job = invoke_json(url, "show", str(job_id))
    return {name: job[name] for name in ("enqueued", "canceled", "replayed") if job[name] is not None}


def test_each_job_shows_what_was_done_to_it(engine: Engine, session: Session, database_url: URL) -> None:
    (original,) = add_jobs(engine, brooq.Job("t", headers={"tenant": "acme"}))

    assert brooq.cancel(session, original, **ADA)
    assert not brooq.cancel(session, original, by="too late")
    first = brooq.replay(session, original, **BOB).id
    assert not brooq.replay(session, original, by="too late").created
    brooq.cancel(session, first, reason="still down")
    second = brooq.replay(session, first).id
    brooq.cancel(session, second, by="", reason="")
    session.commit()

    assert attributions(database_url, original) == {"canceled": ADA, "replayed": BOB}
    assert attributions(database_url, first) == {"enqueued": BOB, "canceled": {"by": None, "reason": "still down"}}
    assert job_row(engine, second)["meta"] == {"replays": str(first), "continues": ANY, "headers": {"tenant": "acme"}}
    assert job_row(engine, original)["meta"] == {"canceled": ADA, "headers": {"tenant": "acme"}}
    page = client_of(engine).get_page(f"/jobs/{original}")
    for output in (page, invoke("show", str(original), url=database_url).out):
        assert "by ada (duplicate order)" in output
        assert "by bob (the gateway is back)" in output


def test_async_functions(engine: Engine, async_engine_url: URL, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "pending", meta="'[1]'")  # plain SQL can write any JSON

    async def change() -> None:
        async_engine = create_async_engine(async_engine_url)
        async with AsyncSession(async_engine) as session, session.begin():
            await brooq.acancel(session, job_id, **ADA)
            await brooq.areplay(session, job_id, **BOB)
            await brooq.apause(session, "t", **ADA)
        await async_engine.dispose()

    asyncio.run(change())

    assert attributions(database_url, job_id) == {"canceled": ADA, "replayed": BOB}
    assert invoke_json(database_url, "stats")[0]["pause"] == ADA


@pytest.mark.parametrize("function", [brooq.cancel, brooq.replay, brooq.pause])
def test_invalid_values_send_no_sql(function: Callable[..., object]) -> None:
    invalid: list[tuple[dict[str, object], str]] = [
        ({"by": 7}, "by must be a string or None, got 7"),
        ({"by": "x" * 256}, "by must have at most 255 characters"),
        ({"reason": "x" * 1_001}, "reason must have at most 1000 characters"),
        ({"reason": "a\x00"}, "reason must not contain NUL"),
    ]
    for arguments, message in invalid:
        with pytest.raises(brooq.InvalidJob, match=message):
            function(Session(), "019aa000-0000-7000-8000-000000000001", **arguments)


def test_commands_fill_in_the_user(engine: Engine, database_url: URL) -> None:
    ids = insert_jobs(engine, "pending", count=2)

    invoke("cancel", "--topic", "t", "--yes", "--reason", ADA["reason"], url=database_url, LOGNAME="ada")
    invoke("replay", *map(str, ids), "--reason", BOB["reason"], url=database_url, LOGNAME="bob")
    with patch.object(getpass, "getuser", side_effect=KeyError):
        invoke("pause", "t", url=database_url)

    assert [attributions(database_url, job_id) for job_id in ids] == [{"canceled": ADA, "replayed": BOB}] * 2
    assert invoke_json(database_url, "stats")[0]["pause"]["by"].startswith("uid ")
    result = invoke("cancel", "--topic", "t", "--yes", "--reason", "x" * 1_001, url=database_url)
    assert (result.code, result.error) == (2, "--reason: reason must have at most 1000 characters, got 1001")


def test_api_uses_the_signed_in_user(engine: Engine, database_url: URL) -> None:
    one, by_id, by_filter = ids = insert_jobs(engine, "pending", count=3)
    ada, bob = client_of(engine), client_of(engine, "bob")

    ada.post(f"jobs/{one}/cancel", BOB, code=422)
    ada.post("jobs/cancel", {"ids": [str(one)], **BOB}, code=422)
    ada.post(f"jobs/{one}/cancel", {"reason": "x" * 1_001}, code=422)
    assert count_by_state(engine) == {"pending": 3}
    for api, action, state, reason in ((ada, "cancel", "pending", ADA), (bob, "replay", "canceled", BOB)):
        body = {"reason": reason["reason"]}
        api.post(f"jobs/{one}/{action}", body)
        api.post(f"jobs/{action}", {"ids": [str(by_id)], **body})
        api.post(f"jobs/{action}", {"filter": {"states": [state]}, "expected": 3, **body})
    ada.post("topics/t/pause", {"reason": ADA["reason"]})
    client_of(engine, "\x00" + "x" * 300).post("topics/u/pause")

    assert [attributions(database_url, job_id) for job_id in ids] == [{"canceled": ADA, "replayed": BOB}] * 3
    assert ada.get(f"jobs/{by_filter}")["canceled"] == ADA
    pauses = [topic["pause"] for topic in ada.get("topics")["topics"]]
    assert pauses == [ADA, {"by": "\N{REPLACEMENT CHARACTER}" + "x" * 254, "reason": None}]


def test_dashboard_uses_the_signed_in_user(engine: Engine, database_url: URL) -> None:
    one, selected = ids = insert_jobs(engine, "pending", count=2)
    client = client_of(engine).app.test_client()
    form = {"by": "mallory", "reason": f" {ADA['reason']} "}

    for action in ("cancel", "replay"):
        client.post(f"/jobs/{one}/{action}", data=form)
        client.post("/jobs/bulk", data={"action": action, "id": selected, **form})
    client.post("/topics/pause", data={"topic": "t", **form})

    assert [attributions(database_url, job_id) for job_id in ids] == [{"canceled": ADA, "replayed": ADA}] * 2
    assert invoke_json(database_url, "stats")[0]["pause"] == ADA
    again = client.post("/jobs/bulk", data={"action": "cancel", "everything": 1, "expected": 1, **form})
    assert again.status_code == 409
    assert 'value="duplicate order"' in again.text


def test_escaping_and_masks(engine: Engine, session: Session, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    attack: dict[str, Any] = {"by": "<i>\x1b[2J", "reason": "<script>s3cret\nstate"}
    brooq.cancel(session, job_id, **attack)
    brooq.replay(session, job_id, **attack)
    brooq.pause(session, "t", **attack)
    session.commit()

    for command in (["show", str(job_id)], ["stats"]):
        assert r"by <i>\u001b[2J (<script>s3cret\nstate)" in invoke(*command, url=database_url).out
    page = client_of(engine).get_page(f"/jobs/{job_id}")
    assert "&lt;script&gt;s3cret" in page
    assert "<i>" not in page

    api = client_of(engine, masks=["reason", "canceled.by"])
    job = api.get(f"jobs/{job_id}")
    assert job["canceled"] == {"by": "•••", "reason": "•••"}
    assert job["replayed"] == api.get("topics")["topics"][0]["pause"] == {"by": attack["by"], "reason": "•••"}
    assert "s3cret" not in api.get_page(f"/jobs/{job_id}") + api.get_page("/")
