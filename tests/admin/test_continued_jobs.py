"""Stored errors, messages and replays that continue, in the commands, the HTTP API and the dashboard."""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.testing import drain, run_job
from sqlalchemy_brooq.web import auth
from tests.support.commands import invoke
from tests.support.queues import MakeQueue, add_jobs, count_rows
from tests.support.web import CSRF_TOKEN, ApiClient, bearer

pytestmark = pytest.mark.extended


class Declined(Exception):
    token = ""


def charge() -> None:
    error = Declined("insufficient funds")
    error.token = "hunter2"  # noqa: S105
    raise error


@pytest.fixture
def dead_id(engine: Engine, make_queue: MakeQueue) -> UUID:
    """A dead job with a unique key, a received message, a failed step and a result."""
    queue = make_queue(engine)

    @queue.handler("t", max_attempts=1)
    def handle(claim: Claim) -> None:
        claim.receive("paid", timeout=0)
        with suppress(brooq.StepFailed):
            claim.step("charge", charge)
        claim.step("cancel", int)
        raise brooq.FailJob

    with Session(engine) as session, session.begin():
        session.add(job := Job("t", unique_key="k"))
        brooq.send(session, job.id, "paid")
        return run_job(session, queue, job).job_id


def test_copy_shows_the_error_and_its_original(engine: Engine, database_url: URL, dead_id: UUID) -> None:
    with engine.begin() as connection:
        second = brooq.replay(connection, dead_id).id
        brooq.cancel(connection, second)
        third = brooq.replay(connection, second).id
    api = ApiClient(engine)

    job, page = api.get(f"jobs/{third}"), api.get_page(f"/jobs/{third}")
    shown = invoke("show", str(third), url=database_url).out

    assert (job["continues"], job["original_id"], job["step_count"]) == (str(second), str(dead_id), 2)
    assert {step["name"]: step["error"] for step in job["steps"]} == {
        "charge": "Declined: insufficient funds",
        "cancel": None,
    }
    for text in (page, shown):
        assert all(part in text for part in ("failed", "Declined: insufficient funds", str(dead_id)))
        assert "continues" in text.lower()
    assert "hunter2" not in f"{job}{page}{shown}"


@pytest.mark.parametrize("mask", ["last_error", "steps.charge"])
def test_masks_hide_the_error(engine: Engine, dead_id: UUID, mask: str) -> None:
    assert "funds" not in str(ApiClient(engine, masks=[mask]).get(f"jobs/{dead_id}"))


@pytest.mark.parametrize(
    ("way", "restart"),
    [("command", False), ("command", True), ("api", True), ("bulk api", True), ("page", True), ("bulk page", True)],
)
def test_restart_and_held_key(engine: Engine, database_url: URL, dead_id: UUID, way: str, restart: bool) -> None:
    client = ApiClient(engine).app.test_client()
    client.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)
    form = {"csrf_token": CSRF_TOKEN, **({"restart": "1"} if restart else {})}

    def replay() -> str:
        if way == "command":
            return invoke("replay", str(dead_id), *["--restart"] * restart, url=database_url).out
        requests: dict[str, tuple[str, Any]] = {
            "api": (f"/api/jobs/{dead_id}/replay", {"json": {"restart": restart}}),
            "bulk api": ("/api/jobs/replay", {"json": {"ids": [dead_id], "restart": restart}}),
            "page": (f"/jobs/{dead_id}/replay", {"data": form}),
            "bulk page": ("/jobs/bulk", {"data": {**form, "action": "replay", "id": dead_id}}),
        }
        path, request = requests[way]
        return client.post(path, headers=bearer(), follow_redirects=True, **request).text

    (holder,) = add_jobs(engine, Job("t", unique_key="k"))
    assert ('"duplicate": 1' if way == "bulk api" else "has the same unique key") in replay()
    with engine.begin() as connection:
        brooq.cancel(connection, holder)
    replay()

    assert (count_rows(engine, "job"), count_rows(engine, "brooq_step")) == (3, 3 if restart else 6)


@pytest.mark.parametrize("way", ["command", "api", "bulk api", "page", "bulk page"])
def test_retry_steps_excludes_restart(engine: Engine, database_url: URL, dead_id: UUID, way: str) -> None:
    client = ApiClient(engine).app.test_client()
    client.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)

    def replay(**flags: bool) -> int:
        if way == "command":
            options = [f"--{name.replace('_', '-')}" for name in flags]
            return invoke("replay", str(dead_id), *options, url=database_url).code
        form = {"csrf_token": CSRF_TOKEN, **flags}
        requests: dict[str, tuple[str, Any]] = {
            "api": (f"/api/jobs/{dead_id}/replay", {"json": flags}),
            "bulk api": ("/api/jobs/replay", {"json": {"ids": [dead_id], **flags}}),
            "page": (f"/jobs/{dead_id}/replay", {"data": {**form, "confirmed": 1}}),
            "bulk page": ("/jobs/bulk", {"data": {**form, "action": "replay", "id": dead_id}}),
        }
        path, request = requests[way]
        return client.post(path, headers=bearer(), **request).status_code

    assert replay(retry_steps=True, restart=True) == (2 if way == "command" else 422)
    replay(retry_steps=True)

    api = ApiClient(engine)
    copy = api.get(f"jobs/{api.get(f'jobs/{dead_id}')['replayed_by']['id']}")
    assert [step["name"] for step in copy["steps"]] == ["cancel"]


def test_dashboard_offers_retry_steps_only_for_a_failed_step(engine: Engine, dead_id: UUID) -> None:
    api = ApiClient(engine)
    client = api.app.test_client()
    client.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)
    bulk = "/jobs/bulk?action=replay"
    pages = f"/jobs/{dead_id}", f"{bulk}&id={dead_id}", f"{bulk}&everything=1&state=dead"

    form = {"csrf_token": CSRF_TOKEN, "retry_steps": 1}
    confirmation = client.post(f"/jobs/{dead_id}/replay", headers=bearer(), data=form).text
    for page in (confirmation, *map(api.get_page, pages)):
        assert 'name="retry_steps"' in page
        assert "Compensations are not undone" in page

    with engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM brooq_step WHERE kind = 'failure'")
    assert not any("retry_steps" in api.get_page(page) for page in pages)


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    queue = make_queue(engine)

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        claim.receive("card", timeout="1h")
        with suppress(TimeoutError):
            claim.receive("review", timeout=0)
        claim.receive("approval", timeout="3d")

    return queue


@pytest.fixture
def job_id(engine: Engine, queue: brooq.Queue) -> UUID:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    with Session(engine) as session:
        brooq.send(session, job_id, "card", {"pin": "s3cret", "brand": "visa"})
        session.commit()
        drain(session, queue)
        session.commit()
    return job_id


def test_messages_are_listed_and_masked(engine: Engine, job_id: UUID) -> None:
    api = ApiClient(engine, masks=["card.pin"])
    job = api.get(f"jobs/{job_id}")

    assert [(each["name"], each["state"], each["value"]) for each in job["messages"]] == [
        ("card", "sent", {"pin": "•••", "brand": "visa"}),
        ("review", "timed_out", None),
        ("approval", "waiting", None),
    ]
    until = f"until {job['messages'][-1]['deadline'][:19]}Z"
    assert (job["reason"]["code"], job["reason"]["text"]) == ("message", f"waiting for the message 'approval' {until}")
    page, shown = api.get_page(f"/jobs/{job_id}"), invoke("show", str(job_id), url=engine.url).out
    assert all(part in output for part in (until, "visa", "timed out") for output in (page, shown))
    assert not any(part in page for part in ("s3cret", "Run now"))
    assert "visa" not in invoke("show", str(job_id), "--no-payload", url=engine.url).out


def test_operator_actions_on_a_waiting_job(engine: Engine, queue: brooq.Queue, job_id: UUID) -> None:
    api = ApiClient(engine)
    assert "waits for a message" in api.post(f"jobs/{job_id}/run", code=409)["detail"]
    with Session(engine) as session, session.begin():
        assert not drain(session, queue)
    with engine.begin() as connection:
        assert brooq.send(connection, job_id, "approval")
    assert "has arrived" in api.get(f"jobs/{job_id}")["reason"]["text"]
