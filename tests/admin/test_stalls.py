"""Work that has stopped without a job failing is named at the top of the overview, and by ``check``."""

from __future__ import annotations

import json
import re
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine, func

from sqlalchemy_brooq.admin.checks import Level
from tests.support.catalogs import run_sql
from tests.support.checks import findings_for, single_problem
from tests.support.commands import invoke
from tests.support.dashboard import job_reason, plain_text, top_warnings, topic_reasons
from tests.support.incident import insert_worker, update_job
from tests.support.rows import hold_keys, insert_jobs
from tests.support.web import ApiClient

EXTENDED = pytest.mark.extended
LATER = "now() + interval '1 h'"
FIFO = {"t": {"fifo": True}}
MARKUP = "<img src=x>"


def insert_schedule(engine: Engine, late_by: str, **columns: str) -> None:
    values = {"name": "'nightly'", "topic": "'t'", "cron": "'0 3 * * *'", "next_at": f"now() - interval '{late_by}'"}
    values |= columns
    run_sql(engine, f"INSERT INTO brooq_schedule ({', '.join(values)}) VALUES ({', '.join(values.values())})")


def test_no_worker_comes_first_and_makes_a_late_tick_a_problem(engine: Engine) -> None:
    # The declaration of a schedule expires with its workers.
    insert_schedule(engine, "11 min", declared_at="now() - interval '1 h'")
    insert_schedule(engine, "1 min", name="'broken'", last_error="'bad cron'")
    insert_worker(engine, "stopping", slots=0, topics=[])

    page = ApiClient(engine).get_page("/")

    assert plain_text(page.partition("Overview</h1>")[2]).startswith("No worker is running. Schedules are late")
    assert "0 live workers" in plain_text(page)
    assert re.match(r"no worker is running.*'nightly' \(by 11m\w*\)$", single_problem(engine, "stalls").text)
    assert findings_for(engine, "stalls", long_wait=timedelta(minutes=12)) == []
    insert_worker(engine)
    assert findings_for(engine, "stalls") == []
    assert "1 live worker" in plain_text(ApiClient(engine).get_page("/"))


@EXTENDED
def test_paused_schedule_is_only_a_note(engine: Engine) -> None:
    insert_schedule(engine, "1 h", name=f"'{MARKUP}'", paused="true")

    assert [finding.level for finding in findings_for(engine, "stalls")] == [Level.NOTE]
    assert top_warnings(engine)["paused-schedules"] == f"1 paused schedule: {MARKUP}."
    assert MARKUP not in ApiClient(engine).get_page("/")


@EXTENDED
def test_idle_worker_that_leaves_late_jobs_is_named(engine: Engine) -> None:
    insert_worker(engine, topics=["t", "u"])
    insert_jobs(engine, "pending")
    insert_jobs(engine, "done", topic="u")
    run_sql(engine, "UPDATE job SET claimed_at = now(), updated_at = now() WHERE topic = 'u'")  # a quick job

    assert list(top_warnings(engine)) == list(top_warnings(engine, "/topic?name=t")) == ["unclaimed"]
    assert top_warnings(engine, "/topic?name=u") == {}
    assert single_problem(engine, "stalls").text.endswith("does not claim the late jobs of t")


@EXTENDED
@pytest.mark.parametrize(
    ("head", "key"),
    [
        ("failed", "'acme'"),
        ("pending", "'acme'"),
        ("failed", "NULL"),
    ],
)
def test_blocked_fifo_key_is_named_with_its_first_job(engine: Engine, head: str, key: str) -> None:
    insert_worker(engine, limits=FIFO)
    (job_id,) = insert_jobs(engine, head, concurrency_key=key, available_at=LATER, created_at="now() - interval '2 h'")
    insert_jobs(engine, "pending", concurrency_key=key)
    insert_jobs(engine, "processing", concurrency_key="'busy'")
    insert_jobs(engine, "done", count=5, updated_at="now()")
    insert_jobs(engine, "pending", concurrency_key="'busy'", count=5, available_at="now() - interval '1 h'")

    assert list(warnings := top_warnings(engine)) == ["fifo-1"]
    assert str(job_id)[-8:] in warnings["fifo-1"]
    assert "will be done" not in ApiClient(engine).get_page("/")
    assert [each.level for each in findings_for(engine, "stalls", long_wait=timedelta(hours=1))] == [Level.NOTE]
    retry = single_problem(engine, "stalls").advice[1].partition("brooq-worker ")[2]
    assert invoke(*retry.split(), url=engine.url).code == 0
    assert top_warnings(engine) == {}


@EXTENDED
def test_pause_is_named_once_jobs_are_ready(engine: Engine) -> None:
    insert_worker(engine)
    run_sql(engine, "INSERT INTO brooq_pause (topic, paused_at) VALUES ('t', now() - interval '3 h')")
    assert top_warnings(engine) == {}

    insert_jobs(engine, "pending")

    assert list(warnings := top_warnings(engine)) == ["paused"]
    assert warnings["paused"].startswith("Ready jobs are paused in t, for 3h")


@EXTENDED
def test_missing_pool_hold_and_gone_worker_are_named(engine: Engine) -> None:
    insert_worker(engine, "w2")
    insert_jobs(engine, "pending", topic="report")
    insert_jobs(engine, "pending")
    insert_jobs(engine, "processing")
    run_sql(engine, f"INSERT INTO brooq_hold VALUES ('t', {LATER})")

    assert list(top_warnings(engine)) == list(top_warnings(engine, "/workers")) == ["unserved", "gone", "held"]


@EXTENDED
def test_jobs_of_a_renamed_task_get_the_advice_to_keep_the_topic(engine: Engine) -> None:
    insert_worker(engine, topics=["new_name"])
    insert_jobs(engine, "pending")
    advice = '@queue.task("old_name")'

    assert advice in top_warnings(engine)["unserved"]
    assert advice in " ".join(single_problem(engine, "workers").advice)
    assert advice in " ".join(single_problem(engine, "topics", topics=frozenset({"new_name"})).advice)


@EXTENDED
def test_fault_stops_only_the_topics_that_no_other_worker_can_claim(engine: Engine) -> None:
    insert_worker(engine, topics=["t", "u"], limits={"(faults)": {"eventloop": ["t"], "of the future": []}})
    (job_id,) = insert_jobs(engine, "pending", available_at="now()")
    api = ApiClient(engine)

    assert list(top_warnings(engine)) == ["fault-1"]
    assert [len(top_warnings(engine, f"/topic?name={name}")) for name in "tu"] == [1, 0]
    assert "1 ready job is not moving" in plain_text(api.get_page("/"))
    assert "blocked event loop" in topic_reasons(api)["no_worker"]
    assert job_reason(api, job_id)["code"] == "no_worker"
    assert api.get("workers")["workers"][0]["limits"] == {}
    insert_worker(engine, "w2")
    assert job_reason(api, job_id)["code"] == "ready"
    assert "not moving" not in plain_text(ApiClient(engine).get_page("/"))


def insert_long_jobs(engine: Engine, **worker: Any) -> list[UUID]:
    """Fill both slots of a worker with jobs of the topic ``long``, which were claimed ten minutes ago."""
    insert_worker(engine, slots=2, topics=["t", "long", "fresh"], **worker)
    return insert_jobs(engine, "processing", topic="long", count=2)


def test_long_jobs_in_all_slots_are_named_and_end_the_forecast(engine: Engine) -> None:
    job_id, _ = insert_long_jobs(engine)
    for topic, ready_for in (("t", "2 min"), ("long", "1 h"), ("fresh", "1 s")):
        insert_jobs(engine, "pending", topic=topic, available_at=f"now() - interval '{ready_for}'")
        insert_jobs(engine, "done", topic=topic, updated_at="now() - interval '2 min'")

    page = plain_text(ApiClient(engine).get_page("/"))

    assert "All slots are busy with long jobs of long, so the jobs of t, fresh wait." in page
    assert "will be done" not in page
    update_job(engine, job_id, claimed_at=func.now() - timedelta(seconds=30))
    assert top_warnings(engine) == {}


@EXTENDED
@pytest.mark.parametrize(
    ("limits", "is_named"),
    [
        ({"t": {"rate_limit": "1/h"}}, False),
        ({"t": {"key_rate_limit": "1/m"}}, False),
        ({"crm": {"rate_limit": "1/h", "topics": ["t", "other"]}}, False),
        ({"crm": {"global_concurrency": 2, "topics": ["t", "long"]}}, False),
        ({"crm": {"local_concurrency": 2, "topics": ["t", "long"]}}, False),
        ({"crm": {"key_concurrency": 2, "topics": ["t", "long"]}}, False),
        ({"crm": {"fifo": True, "topics": ["t", "long"]}}, False),
        ({"t": {"rate_limit": "10/s", "global_concurrency": 1, "fifo": True}}, True),
        ({"crm": {"global_concurrency": 3, "topics": ["t", "long"]}}, True),
        ({"long": {"global_concurrency": 2}}, True),
    ],
    ids=str,
)
def test_long_jobs_are_named_unless_a_limit_explains_the_wait(engine: Engine, limits: Any, *, is_named: bool) -> None:
    insert_long_jobs(engine, limits=limits)
    insert_jobs(engine, "pending")

    assert ("long-jobs" in top_warnings(engine)) == is_named


@EXTENDED
@pytest.mark.parametrize(
    "change",
    [
        "DELETE FROM job WHERE topic = 't'",
        "UPDATE job SET available_at = now() WHERE topic = 't'",
        "INSERT INTO brooq_pause (topic) VALUES ('t')",
        f"INSERT INTO brooq_hold VALUES ('t', {LATER})",
        f"INSERT INTO brooq_key VALUES (0, 't', {LATER}, true)",
        "INSERT INTO brooq_override (topic, rate_limit) VALUES ('t', '1/h')",
        f"INSERT INTO job (topic, created_at, available_at) VALUES ('t', 'yesterday', {LATER})",
        "UPDATE brooq_worker SET slots = 3",
        "UPDATE brooq_worker SET topics = '[\"t\"]' WHERE name = 'w2'",
    ],
    ids=["no job", "not late", "pause", "hold", "held key", "override", "FIFO", "free slot", "second worker"],
)
def test_long_jobs_are_not_named_if_they_delay_nothing(engine: Engine, change: str) -> None:
    insert_long_jobs(engine, limits=FIFO)
    insert_worker(engine, "w2", topics=["other"])
    insert_jobs(engine, "pending")
    assert list(top_warnings(engine)) == ["long-jobs"]

    run_sql(engine, change)

    assert "long-jobs" not in top_warnings(engine)


@EXTENDED
@pytest.mark.parametrize("claimed_ago", [timedelta(0), timedelta(minutes=5)], ids=str)
def test_prefetched_job_is_not_taken_for_a_long_one(engine: Engine, claimed_ago: timedelta) -> None:
    (prefetched,) = insert_jobs(engine, "processing")
    update_job(engine, prefetched, claimed_at=func.now() - claimed_ago)
    insert_long_jobs(engine)
    insert_jobs(engine, "pending")

    assert "of long, so the jobs of t wait" in top_warnings(engine)["long-jobs"]


@EXTENDED
@pytest.mark.parametrize("outcome", ["done", "failed"])
def test_full_worker_with_quick_jobs_is_no_stall(engine: Engine, outcome: str) -> None:
    for job_id in insert_long_jobs(engine):
        update_job(engine, job_id, claimed_at=func.now())
    insert_jobs(engine, outcome, topic="long", count=20, updated_at="now()")
    insert_jobs(engine, "pending")

    assert top_warnings(engine) == {}


@EXTENDED
def test_locked_table_is_not_calm(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("LOCK TABLE brooq_worker")
        page = ApiClient(engine, statement_timeout="200ms").get_page("/workers")

    assert "The state of the workers is unknown" in page


@EXTENDED
@pytest.mark.parametrize(
    ("worker", "other_job"),
    [
        ({"slots": 1}, {"state": "processing"}),
        ({"limits": {"t": {"rate_limit": "1/h"}}}, None),
        ({"limits": {"t": {"key_rate_limit": "1/h"}}}, None),
        ({"limits": {"t": {"global_concurrency": 1}}}, {"state": "processing"}),
        ({"limits": FIFO}, {"state": "processing"}),
        ({"started_at": func.now() + timedelta(hours=1)}, None),
        ({}, {"state": "done", "topic": "urgent", "updated_at": LATER}),
    ],
    ids=["own long job", "rate", "rate of a key", "concurrency", "long FIFO job", "new worker", "between two jobs"],
)
def test_late_jobs_with_an_ordinary_cause_are_no_stall(engine: Engine, worker: Any, other_job: Any) -> None:
    insert_worker(engine, **worker)
    insert_jobs(engine, "pending")
    if other_job:
        insert_jobs(engine, **other_job)

    assert (top_warnings(engine), findings_for(engine, "stalls")) == ({}, [])


@EXTENDED
@pytest.mark.parametrize(("state", "topic"), [("pending", "t"), ("failed", "sibling")])
def test_backlog_of_jobs_that_run_and_wait_again_is_no_stall(engine: Engine, state: str, topic: str) -> None:
    insert_worker(engine, limits={"crm": {"global_concurrency": 1, "topics": ["t", "sibling"]}})
    insert_jobs(engine, "pending", count=200)
    (job_id,) = insert_jobs(engine, state, topic=topic, available_at=LATER)
    assert list(top_warnings(engine)) == ["unclaimed"]

    update_job(engine, job_id, claimed_at=func.now())

    assert (top_warnings(engine), findings_for(engine, "stalls")) == ({}, [])


@EXTENDED
def test_deploy_sleep_and_held_key_are_no_stall(engine: Engine) -> None:
    insert_worker(engine, slots=0, topics=[])
    insert_worker(engine, "new", topics=["t", "flow"], limits={"flow": {"fifo": True}})
    insert_jobs(engine, "processing")
    insert_jobs(engine, "pending", topic="flow", available_at=LATER)
    insert_jobs(engine, "pending", concurrency_key="'acme'")
    hold_keys(engine, "'acme'")

    assert (top_warnings(engine), findings_for(engine, "stalls")) == ({}, [])


@EXTENDED
@pytest.mark.parametrize(("mark", "busy"), [({"spare": True}, 3), ({}, 2)])
def test_job_in_the_spare_slot_is_counted_but_a_prefetched_one_is_not(engine: Engine, mark: Any, busy: int) -> None:
    (canceled,) = insert_jobs(engine, "canceled", topic="slow")
    insert_worker(engine, slots=2, hung={"slow": [{"job_id": str(canceled), "claimed_at": n, **mark} for n in (1, 2)]})
    insert_jobs(engine, "processing", count=3)

    page = plain_text(ApiClient(engine).get_page("/workers"))

    assert json.loads(invoke("workers", "--json", url=engine.url).out)[0]["busy"] == busy
    assert "2 of 2 slots busy" in page
    assert ("spare slot" in page) == ("spare slot" in invoke("workers", url=engine.url).out) == bool(mark)
