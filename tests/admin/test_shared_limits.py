"""A `Limit` that several tasks share, in the commands, the HTTP API and the dashboard."""

from __future__ import annotations

import json
import threading
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine, func, text

import sqlalchemy_brooq as brooq
from tests.support.catalogs import run_sql
from tests.support.commands import invoke, invoke_json
from tests.support.dashboard import job_reason, plain_text, top_warnings, topic_headings, topic_reasons
from tests.support.incident import insert_child, insert_worker
from tests.support.operations import set_limits
from tests.support.queues import MakeQueue, add_jobs
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually
from tests.support.web import ApiClient

LATER = "now() + interval '1 h'"
EARLIER = "now() - interval '2 h'"


def insert_member_worker(engine: Engine, name: str = "w1", *, own: Any = None, serves: str = "tu", **crm: Any) -> None:
    """List a worker with the Limit ``crm`` for the topics ``t`` and ``u``. *own* are the limits of ``t``."""
    limits = {"crm": {"topics": ["t", "u"], **crm}} | ({"t": own} if own else {})
    insert_worker(engine, name, topics=list(serves), limits=limits)


def reason_text(api: ApiClient, job_id: UUID) -> str:
    return str(job_reason(api, job_id)["text"])


def findings(engine: Engine, check: str) -> list[Any]:
    return [each for each in json.loads(invoke("check", "--json", url=engine.url).out) if each["check"] == check]


@pytest.mark.extended
def test_limit_of_a_real_worker(engine: Engine, api: ApiClient, make_queue: MakeQueue) -> None:
    queue, crm, release = make_queue(engine), brooq.Limit("crm", global_concurrency=1), threading.Event()
    queue.task("t", limit=crm)(lambda: None)
    queue.task("u", limit=crm)(lambda: release.wait(60))
    add_jobs(engine, brooq.Job("u", {}))
    queue.start()
    try:
        eventually(lambda: [worker["busy"] for worker in api.get("workers")["workers"]] == [1])
        (job_id,) = add_jobs(engine, brooq.Job("t", {}))

        held = "held by global_concurrency=1 of the Limit crm (1 processing)"
        assert held in invoke("show", str(job_id), url=engine.url).out
        assert topic_reasons(api) == {"global_concurrency": held}
        workers = invoke("workers", url=engine.url).out
        assert "t (limit=crm), u (limit=crm)\nthe Limit crm has global_concurrency=1 for t, u\n" in workers

        raised = invoke("limit", "crm", "--concurrency", "2", url=engine.url)
        assert (raised.out.splitlines()[0], raised.err) == ("the Limit crm is shared by t, u", "")
        eventually(lambda: api.get(f"jobs/{job_id}")["state"] == "done")
    finally:
        release.set()


@pytest.mark.extended
def test_pause_refuses_the_name_of_a_limit(engine: Engine, api: ApiClient) -> None:
    insert_member_worker(engine, fifo=True, serves="t")

    for action in ("pause", "resume"):
        result = invoke(action, "crm", url=engine.url)
        message = f"crm is a Limit, not a topic; {action} each of its members: t, u"
        assert (result.code, result.err) == (1, f"Error: {message}\n")
        assert api.post(f"topics/crm/{action}", code=422)["detail"] == message
    assert api.get("topics") == {"topics": []}
    assert api.post("topics/t/pause")["changed"]


@pytest.mark.extended
def test_workers_that_disagree_are_reported(engine: Engine) -> None:
    insert_member_worker(engine, global_concurrency=1, serves="t")
    insert_member_worker(engine, "w2", global_concurrency=1, serves="u")
    insert_worker(engine, "unrelated", topics=["other"])
    assert not invoke_json(engine.url, "limit", "crm")["workers_differ"]
    assert findings(engine, "limits")[0]["level"] == "ok"

    insert_worker(engine, "old", topics=["u", "other"], started_at=func.now())

    limits = invoke_json(engine.url, "limit", "crm")
    assert (limits["workers_differ"], limits["declared"], limits["workers"]) == (True, {"global_concurrency": 1}, 2)
    assert invoke_json(engine.url, "limit", "t")["workers_differ"]
    (finding,) = findings(engine, "limits")
    assert finding["level"] == "problem"
    for report in (finding["text"], invoke("limit", "crm", url=engine.url).out):
        assert "old serves u without the Limit" in report
        assert "(and 1 more) has global_concurrency=1 for t, u" in report


@pytest.mark.extended
@pytest.mark.parametrize(
    ("first", "second", "level"),
    [
        ({"rate_limit": "1/s"}, {"rate_limit": "2/s"}, "problem"),
        ({"fifo": True}, {"fifo": True, "topics": ["t"]}, "problem"),
        ({"rate_limit": "1/s"}, {"rate_limit": "1/s", "topics": ["t", "v"]}, "note"),
    ],
)
def test_other_disagreements(engine: Engine, api: ApiClient, first: Any, second: Any, level: str) -> None:
    insert_member_worker(engine, **first)
    insert_member_worker(engine, "w2", serves="t", **second)

    assert api.get("topics/crm/limits")["workers_differ"]
    (finding,) = findings(engine, "limits")
    assert (finding["level"], "out of order" in finding["text"]) == (level, "fifo" in first)
    assert 'id="other-limits"' in api.get_page("/topic?name=crm")


@pytest.mark.extended
@pytest.mark.parametrize("key", ["'a'", "NULL"])
@pytest.mark.parametrize("ahead", ["running", "delayed", "retrying", "blocked", "paused", "unserved"])
def test_fifo_names_the_job_of_a_sibling(engine: Engine, api: ApiClient, ahead: str, key: str) -> None:
    insert_member_worker(engine, fifo=True, serves="t" if ahead == "unserved" else "tu")
    (job_id,) = insert_jobs(engine, "pending", concurrency_key=key)
    insert_jobs(engine, "pending", topic="u", concurrency_key=key, created_at="now()")
    insert_jobs(engine, "pending", topic="u", concurrency_key="'b'", created_at=EARLIER)
    insert_jobs(engine, "pending", topic="other", concurrency_key=key, created_at=EARLIER)
    insert_jobs(engine, "pending", topic="u", concurrency_key=key, created_at=EARLIER, expires_at=EARLIER)
    assert job_reason(api, job_id)["code"] == "ready"

    if ahead == "blocked":
        head = insert_child(engine, insert_jobs(engine, "pending", topic="other")[0])
        run_sql(
            engine, f"UPDATE job SET topic = 'u', concurrency_key = {key}, created_at = {EARLIER} WHERE id = '{head}'"
        )
    else:
        state = {"running": "processing", "retrying": "failed"}.get(ahead, "pending")
        due = LATER if ahead in ("delayed", "retrying") else EARLIER
        (head,) = insert_jobs(engine, state, topic="u", concurrency_key=key, created_at=EARLIER, available_at=due)
    if ahead == "paused":
        api.post("topics/u/pause")

    text = "held by fifo of the Limit crm, behind an earlier job of u with the same key"
    assert job_reason(api, job_id) == {"code": "fifo", "text": text, "job_id": str(head)}


@pytest.mark.extended
@pytest.mark.parametrize("option", ["global_concurrency", "local_concurrency", "key_concurrency"])
def test_only_the_limit_counts_the_jobs_of_siblings(engine: Engine, api: ApiClient, option: str) -> None:
    insert_member_worker(engine, "w1", own={"global_concurrency": 1}, serves="tu", **{option: 2})
    (job_id,) = insert_jobs(engine, "pending")
    insert_jobs(engine, "processing", topic="u")
    insert_jobs(engine, "processing", topic="other")
    assert job_reason(api, job_id)["code"] == "ready"
    assert "global_concurrency" not in topic_reasons(api)

    insert_jobs(engine, "processing", topic="u")

    assert reason_text(api, job_id) == f"held by {option}=2 of the Limit crm (2 processing)"
    assert list(topic_reasons(api)) == [option]
    assert f"{option}=2 of the Limit crm" in topic_reasons(api)[option]


@pytest.mark.extended
def test_own_fifo_ignores_siblings(engine: Engine, api: ApiClient) -> None:
    insert_member_worker(engine, own={"fifo": True}, global_concurrency=5)
    insert_jobs(engine, "processing", topic="u", created_at=EARLIER)
    (job_id,) = insert_jobs(engine, "pending")
    assert job_reason(api, job_id)["code"] == "ready"
    insert_jobs(engine, "pending", created_at=EARLIER)
    assert reason_text(api, job_id) == "held by fifo, behind an earlier job with the same key"


@pytest.mark.extended
def test_reason_names_the_rate_that_has_no_token(engine: Engine, api: ApiClient) -> None:
    insert_member_worker(engine, own={"rate_limit": "3/m", "key_rate_limit": "1/h"}, rate_limit="10/m")
    (job_id,) = insert_jobs(engine, "pending", concurrency_key="'a'")
    run_sql(engine, f"INSERT INTO brooq_limit VALUES ('crm', now()), ('t', {EARLIER})")
    assert reason_text(api, job_id) == "held by rate_limit=10/m of the Limit crm"
    run_sql(engine, "UPDATE brooq_limit SET spent_until = now()")
    assert reason_text(api, job_id) == "held by rate_limit=3/m"
    run_sql(engine, f"INSERT INTO brooq_key VALUES (hashtextextended('a', 0), 't', {LATER}, false)")
    assert reason_text(api, job_id) == "held by key_rate_limit=1/h"


@pytest.mark.extended
def test_overrides_of_the_limit_and_of_a_member(engine: Engine, api: ApiClient) -> None:
    insert_member_worker(engine, global_concurrency=1)
    insert_jobs(engine, "processing")
    insert_jobs(engine, "processing", topic="u")
    (job_id,), (sibling,) = (insert_jobs(engine, "pending", topic=topic) for topic in "tu")

    set_limits(engine, "crm", global_concurrency=2, by="ada")
    assert reason_text(api, job_id).endswith("=2 of the Limit crm (2 processing), an override set by ada")
    changed = api.post("topics/crm/limits", {"global_concurrency": 3})["limits"]
    assert (changed["members"], changed["effective"]) == (["t", "u"], {"global_concurrency": 3})
    set_limits(engine, "t", global_concurrency=1)
    assert reason_text(api, job_id) == "held by global_concurrency=1 (1 processing), an override"
    assert job_reason(api, sibling)["code"] == "ready"

    listed = api.get("limits")["topics"]
    assert [(each["topic"], each["shared"]) for each in listed] == [("crm", None), ("t", changed), ("u", changed)]
    assert invoke_json(engine.url, "limit", "t") == listed[1]
    assert invoke("limit", "u", url=engine.url).out.startswith("u has no limits of its own\nthe Limit crm is shared")
    assert "the Limit crm has global_concurrency=3 [override] for t, u" in invoke("workers", url=engine.url).out
    assert "crm Limit global_concurrency=3 [override] for 2 members" in plain_text(api.get_page("/workers"))
    assert "the Limit crm has the override" in invoke("stats", url=engine.url).out
    assert "did you mean crm" in invoke("limit", "crmm", "--rate", "1/s", url=engine.url).err.lower()


@pytest.mark.extended
def test_worker_without_the_limit_is_not_held_by_it(engine: Engine, api: ApiClient) -> None:
    insert_member_worker(engine, global_concurrency=1)
    insert_worker(engine, "old", limits={"t": {"global_concurrency": 1}})
    insert_jobs(engine, "processing", topic="u")
    (job_id,) = insert_jobs(engine, "pending")
    assert (job_reason(api, job_id)["code"], topic_reasons(api)) == ("ready", {})
    insert_jobs(engine, "processing")
    assert job_reason(api, job_id)["code"] == "global_concurrency"
    assert topic_reasons(api) == {"global_concurrency": "held by global_concurrency=1 (1 processing)"}


@pytest.mark.extended
def test_limit_with_the_name_of_a_member(engine: Engine, api: ApiClient) -> None:
    limits = {"t": {"global_concurrency": 1, "topics": ["t", "u"]}}
    insert_worker(engine, topics=["u"], limits=limits)
    insert_jobs(engine, "processing", topic="u")
    assert api.post("topics/t/pause")["changed"]
    assert api.post("topics/t/resume")["changed"]
    (job_id,) = insert_jobs(engine, "pending")
    assert list(topic_reasons(api)) == ["no_worker"]
    assert "start a worker for t" in invoke("check", url=engine.url).out

    insert_worker(engine, "w2", limits=limits)

    held = "held by global_concurrency=1 of the Limit t (1 processing)"
    assert (reason_text(api, job_id), topic_reasons(api)) == (held, {"global_concurrency": held})
    page = api.get_page("/topic?name=t")
    assert 'id="pause"' in page
    assert 'id="members"' in page


@pytest.mark.extended
def test_name_of_a_limit_can_be_paused_if_it_has_jobs(engine: Engine, api: ApiClient) -> None:
    insert_member_worker(engine, fifo=True)
    insert_jobs(engine, "pending", topic="crm")

    assert [reason["code"] for reason in api.get("topic?name=crm")["reasons"]] == ["no_worker"]
    assert api.post("topics/crm/pause")["changed"]


@pytest.mark.extended
def test_earlier_pause_of_the_name_can_be_ended(engine: Engine, api: ApiClient) -> None:
    api.post("topics/crm/pause")
    insert_member_worker(engine, fifo=True)

    assert "does not pause the members" in api.get_page("/topic?name=crm")
    assert invoke("resume", "crm", url=engine.url).out == "resumed crm\n"


@pytest.mark.extended
def test_pause_works_while_the_worker_list_is_locked(engine: Engine, api: ApiClient) -> None:
    with engine.begin() as connection:
        connection.execute(text("LOCK TABLE brooq_worker"))

        assert api.post("topics/t/pause")["changed"]


@pytest.mark.extended
def test_pages_of_a_limit_and_a_member(engine: Engine) -> None:
    api = ApiClient(engine, masks=["reason"])
    insert_member_worker(engine, fifo=True)
    set_limits(engine, "crm", global_concurrency=2, reason="hunter2")
    insert_jobs(engine, "processing", topic="u", count=2)
    insert_jobs(engine, "pending", count=12, concurrency_key="'hot'")

    limit, member, overview = map(api.get_page, ("/topic?name=crm", "/topic?name=t", "/"))

    for page in (limit, member):
        assert "Held by global_concurrency=2 of the Limit crm (2 processing)" in page
        assert 'id="override-scope"' in page
    assert "12 0 u 0 2" in plain_text(limit)
    assert [word for word in ('id="pause"', "No worker serves", "No job is ready") if word in limit] == []
    assert 'id="shared-limit" href="/topic?name=crm"' in member
    assert 'id="dominant"' not in member
    assert "crm Limit override" in topic_headings(overview)
    assert 'aria-label="Pause crm"' not in overview
    assert "hunter2" not in f"{limit} {member} {api.get('limits')} {api.get('topic?name=t')}"


@pytest.mark.extended
def test_gone_worker_of_a_sibling(engine: Engine, api: ApiClient) -> None:
    insert_member_worker(engine, "w2", rate_limit="1/s")
    (job_id,) = insert_jobs(engine, "processing", topic="u")
    assert topic_reasons(api) == {}

    set_limits(engine, "crm", global_concurrency=3)

    (reason,) = api.get("topic?name=t")["reasons"]
    assert "holding 1 job of the Limit crm (1 of 3 slots" in reason["text"]
    assert reason["job_id"] == str(job_id)


@pytest.mark.extended
def test_advice_for_a_late_member(engine: Engine) -> None:
    insert_member_worker(engine, fifo=True)
    set_limits(engine, "crm", global_concurrency=1)
    insert_jobs(engine, "processing", topic="u")
    insert_jobs(engine, "pending")

    overridden, late = findings(engine, "ready jobs")

    assert overridden["text"].endswith("overridden: the members of crm")
    assert "0 processing, the Limit crm has fifo=True, global_concurrency=1 and 1 processing" in late["text"]
    assert late["advice"][0].endswith("brooq-worker limit crm")
    assert "without limits" not in str(late["advice"])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("crm", "override", "sibling"),
    [
        ({"rate_limit": "1/h"}, {}, None),
        ({"global_concurrency": 1}, {}, "processing"),
        ({"global_concurrency": 1}, {}, "done"),
        ({"key_concurrency": 1}, {}, "processing"),
        ({"global_concurrency": 9}, {"crm": "1/h"}, None),
        ({"global_concurrency": 9}, {"t": "1/h"}, None),
    ],
    ids=["rate", "concurrency", "short jobs", "key", "override of the Limit", "override of the member"],
)
def test_member_that_waits_for_its_limit_is_no_stall(engine: Engine, crm: Any, override: Any, sibling: Any) -> None:
    insert_member_worker(engine, **crm)
    insert_jobs(engine, "pending")
    for name, rate in override.items():
        set_limits(engine, name, rate_limit=rate)
    if sibling:
        insert_jobs(engine, sibling, topic="u")
        run_sql(engine, "UPDATE job SET claimed_at = now(), updated_at = now() WHERE topic = 'u'")

    assert top_warnings(engine) == {}


@pytest.mark.extended
def test_unused_limit_does_not_explain_a_late_member(engine: Engine) -> None:
    insert_member_worker(engine, global_concurrency=1)
    insert_jobs(engine, "pending")

    assert list(top_warnings(engine)) == list(top_warnings(engine, "/topic?name=crm")) == ["unclaimed"]


@pytest.mark.extended
def test_key_that_a_sibling_blocks_is_named(engine: Engine) -> None:
    insert_member_worker(engine, fifo=True)
    (head,) = insert_jobs(engine, "failed", topic="u", concurrency_key="'a'", available_at=LATER, created_at=EARLIER)
    insert_jobs(engine, "pending", concurrency_key="'a'")

    (warning,) = top_warnings(engine).values()

    assert warning.startswith("A FIFO key is blocked in t: its ready jobs have waited for 15m")
    assert f"{str(head)[-8:]}, which is not ready" in warning
    assert list(top_warnings(engine, "/topic?name=crm")) == ["fifo-1"]
    (finding,) = findings(engine, "stalls")
    assert (finding["level"], finding["text"].rpartition(" ")[2]) == ("problem", str(head))


@pytest.mark.extended
def test_page_of_a_limit_names_the_fault_that_stops_its_members(engine: Engine, api: ApiClient) -> None:
    limits = {"crm": {"topics": ["t", "u"], "global_concurrency": 1}, "(faults)": {"dispatcher": ["t", "u"]}}
    insert_worker(engine, topics=["t", "u"], limits=limits)
    insert_jobs(engine, "pending")

    assert "A worker cannot claim jobs" in top_warnings(engine, "/topic?name=crm")["fault-1"]
    assert [reason["text"] for reason in api.get("topic?name=crm")["reasons"]] == ["the worker w1 cannot claim jobs"]


@pytest.mark.extended
def test_page_of_a_limit_has_only_the_stalls_of_its_members(engine: Engine, api: ApiClient) -> None:
    (hung,), (other,) = (insert_jobs(engine, "canceled", topic=topic) for topic in ("t", "other"))
    attempts = {topic: [{"job_id": str(job_id), "claimed_at": 1}] for topic, job_id in (("t", hung), ("other", other))}
    limits = {"crm": {"topics": ["t", "u", "v"], "rate_limit": "1/s"}, "(faults)": {"eventloop": ["t"]}}
    insert_worker(engine, topics=["t", "v", "other"], limits=limits, hung=attempts)
    for topic in ("u", "v", "unrelated"):
        insert_jobs(engine, "pending", topic=topic)

    warnings = top_warnings(engine, "/topic?name=crm")

    assert list(warnings) == ["unserved", "fault-1", "hung"]
    assert warnings["unserved"].startswith("No worker serves the ready jobs of u.")
    assert warnings["hung"].startswith("Hung handlers of t occupy 1 slot.")
    assert [reason["code"] for reason in api.get("topic?name=crm")["reasons"]] == ["rate_limit", "hung"]
