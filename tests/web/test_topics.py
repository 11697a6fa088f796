"""Topics on the overview, on their own page and on the workers page."""

from __future__ import annotations

import html
import re
import threading
from datetime import timedelta
from urllib.parse import urlencode

import pytest
from sqlalchemy import Engine, StaticPool, create_engine, event, func, select, true
from werkzeug.test import TestResponse

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import stats
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.web.backend import DAY_BUCKETS, Backend
from tests.support.catalogs import run_sql
from tests.support.commands import invoke, invoke_json
from tests.support.dashboard import plain_text, top_warnings, topic_headings, topic_reasons
from tests.support.incident import insert_worker
from tests.support.rows import hold_keys, insert_jobs
from tests.support.web import ApiClient, bearer

LATER = "now() + interval '1 h'"
PAGE = "/topic?name=t"
MARKUP = "<img src=x>"


@pytest.mark.extended
def test_holds_are_shown(engine: Engine, api: ApiClient) -> None:
    insert_worker(engine)
    run_sql(engine, f"INSERT INTO brooq_hold VALUES ('t', {LATER})")
    run_sql(engine, f"INSERT INTO brooq_key VALUES (1, 't', {LATER}, true), (2, 't', {LATER}, true)")

    assert list(topic_reasons(api)) == ["topic_hold", "key_hold"]
    assert "2 keys" in topic_reasons(api)["key_hold"]
    assert 'id="resume"' in api.get_page(PAGE)


def test_topics_in_trouble_come_first(engine: Engine, api: ApiClient) -> None:
    insert_worker(engine, topics=["a-fine", "c-late", "d-held"])
    insert_jobs(engine, "pending", topic="a-fine", available_at="now()")
    insert_jobs(engine, "dead", topic="b-failing")
    for topic in ("c-late", "d-held", "e-paused", "f-unserved"):
        insert_jobs(engine, "pending", topic=topic)
    run_sql(engine, f"INSERT INTO brooq_hold VALUES ('d-held', {LATER})")
    run_sql(engine, "INSERT INTO brooq_pause (topic, paused_by) VALUES ('e-paused', 'ada')")

    headings = [re.sub(r" \d+s$", "", heading) for heading in topic_headings(api.get_page("/"))]

    assert headings == [
        "f-unserved no worker",
        "e-paused paused by ada",
        "d-held held",
        "c-late late ready for 15m",
        "b-failing failing 1 dead",
        "a-fine",
    ]


@pytest.mark.extended
def test_backlog_and_its_estimate(engine: Engine, api: ApiClient) -> None:
    insert_worker(engine, topics=["t", "u"])
    run_sql(
        engine,
        "INSERT INTO job (topic, state, created_at, updated_at) SELECT 't', state, at, at"
        " FROM generate_series(now() - interval '299 s', now(), '1 s') at, unnest('{done,pending}'::text[]) state",
    )
    run_sql(
        engine,
        "INSERT INTO job (topic, state, created_at, updated_at)"
        " SELECT 'u', 'done', now() - interval '6 min', updated_at FROM job WHERE state = 'done'",
    )
    insert_jobs(engine, "pending", topic="u")
    insert_jobs(engine, "pending", topic="unserved", count=3)

    overview = plain_text(api.get_page("/"))

    assert re.search("301 ready jobs will be done in about [56]m", overview)
    assert "3 ready jobs are not moving, in unserved" in overview
    assert "Last hour: 600 enqueued, 300 finished" in api.get_page(PAGE)
    assert re.search(r"Growing by \d\d per minute", plain_text(api.get_page(PAGE)))
    assert "Shrinking" in api.get_page("/topic?name=u")


@pytest.mark.extended
@pytest.mark.parametrize("state", ["pending", "processing"])
def test_crash_loop_is_trouble(engine: Engine, api: ApiClient, state: str) -> None:
    insert_jobs(engine, state, topic="a", requeues="2", available_at=LATER)
    insert_jobs(engine, "done", topic="a", requeues="7")
    (job_id,) = insert_jobs(engine, state, requeues="10", available_at=LATER)
    insert_jobs(engine, state, requeues="3", available_at=LATER)

    overview, page = api.get_page("/"), api.get_page(f"/jobs/{job_id}")

    assert topic_headings(overview) == ["t crash loop", "a"]
    assert link(overview, "crashing-job-1") == link(api.get_page(PAGE), "crashing-job") == f"/jobs/{job_id}"
    assert "keeps killing its worker" in page
    assert not re.search("[Cc]ontinue|Run now", page)
    assert f"{job_id} keeps killing its worker" in invoke("stats", url=engine.url).out


@pytest.mark.extended
@pytest.mark.parametrize("max_exact", [100, 1])
def test_replayed_jobs_are_not_open(
    engine: Engine, api: ApiClient, monkeypatch: pytest.MonkeyPatch, max_exact: int
) -> None:
    monkeypatch.setattr(stats, "MAX_EXACT_JOBS", max_exact)
    still_open, *replayed = insert_jobs(engine, "dead", count=3, last_error="'E: x'")
    replayed += insert_jobs(engine, "dead", updated_at="now() - interval '2 h'")
    api.post("jobs/replay", {"ids": replayed})

    page = api.get_page("/")

    for element in ("tile-dead", "tile-dead-day", "dead_hour-1", "dead_day-1", "failure-1-dead"):
        assert re.findall(rf'id="{element}".*?>(\d+)', page) == ["1"], element
        assert listed_jobs(api, page, element) == {str(still_open)}
    assert listed_jobs(api, api.get_page("/jobs?state=dead"), "hide-replayed") == {str(still_open)}
    assert invoke_json(engine.url, "stats")[0]["dead"] == 1


@pytest.mark.extended
def test_keys_with_the_most_ready_jobs(engine: Engine, api: ApiClient) -> None:
    insert_worker(engine)
    ready = insert_jobs(engine, "pending", count=12, concurrency_key=f"' acme&{MARKUP}'")
    insert_jobs(engine, "pending", concurrency_key="'small'")
    insert_jobs(engine, "pending", count=20, concurrency_key="'small'", available_at=LATER)
    insert_jobs(engine, "pending", count=3)
    masked = ApiClient(engine, masks=["concurrency_key"])

    page = api.get_page(PAGE)

    assert [key["ready"] for key in api.get("topic?name=t")["ready_keys"]["largest"]] == [12, 1]
    assert listed_jobs(api, page, "key-1") == set(map(str, ready))
    assert re.search("has 75.0% of the ready jobs.*key_concurrency", page)
    assert MARKUP not in page
    assert "acme" not in masked.get_page(PAGE) + masked.get_page("/api/topic?name=t")
    assert "cannot be searched" in masked.get_error("jobs?concurrency_key=small")
    insert_worker(engine, "newer", limits={"t": {"key_concurrency": 1}})
    assert 'id="dominant"' not in api.get_page(PAGE)


@pytest.mark.extended
def test_keys_of_a_large_backlog_are_sampled(engine: Engine, api: ApiClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stats, "MAX_EXACT_JOBS", 100)
    monkeypatch.setattr(stats, "ESTIMATE_BYTES", 2**20)
    insert_jobs(engine, "pending", count=200, concurrency_key="'early'")
    insert_jobs(engine, "pending", count=3_000, concurrency_key="'acme'", payload="to_jsonb(repeat('x', 1500))")

    keys = api.get("topic?name=t")["ready_keys"]

    assert (keys["is_estimated"], keys["largest"][0]["key"]) == (True, "acme")
    assert keys["largest"][0]["ready"] == pytest.approx(3_000, rel=0.5)


@pytest.mark.extended
def test_large_day_is_estimated_except_for_dead_jobs(
    engine: Engine, api: ApiClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stats, "MAX_EXACT_JOBS", 100)
    monkeypatch.setattr(stats, "THROUGHPUT_SAMPLE_SIZE", 1)
    insert_jobs(engine, "dead", topic="rare", updated_at="now() - interval '2 h 1 ms'")
    insert_jobs(engine, "done", count=500, updated_at="now() - interval '2 h'")

    rare, burst = api.get("topics")["topics"]

    assert (rare["last_day"]["dead"], burst["is_last_day_estimated"]) == (1, True)
    assert burst["last_day"]["done"] == pytest.approx(500, abs=1)
    page = api.get_page(PAGE)
    assert "is estimated from a sample" in page
    assert re.search("Last hour: 50[01] enqueued", page)


@pytest.mark.extended
def test_statistics_of_a_day_may_exceed_the_statement_timeout(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    def slow_down(name: str) -> None:
        build = getattr(stats_sql, name)
        sleep = select(true()).select_from(func.pg_sleep(0.6)).scalar_subquery()
        monkeypatch.setattr(stats_sql, name, lambda *args: build(*args).where(sleep))

    insert_jobs(engine, "dead", last_error="'E: x'")
    slow_down("recently_dead")
    slow_down("throughput")
    backend = Backend(engine, timedelta(milliseconds=500))

    assert [group.dead for group in backend.list_failures()] == [1]
    assert sum(backend.get_throughput(*DAY_BUCKETS, "t").topics["t"].dead) == 1


@pytest.mark.extended
def test_statistics_of_a_day_get_no_extra_time_for_a_lock(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("LOCK TABLE job")
        page = ApiClient(engine, statement_timeout="200ms").get_page("/parts/failures")

    assert "waited too long for a lock" in page


def test_workers_page_shows_all_topics_with_limits(engine: Engine, api: ApiClient) -> None:
    topics = [f"t{n}" for n in range(10, 40)]
    insert_worker(engine, topics=topics, limits={topic: {"fifo": True} for topic in topics[-9:]})

    visible, folded = api.get_page("/workers").split("<details")

    assert (visible.count("fifo=True"), folded.count("fifo=True")) == (9, 0)
    assert "21 more topics" in folded


def submit(api: ApiClient, path: str, **fields: str) -> TestResponse:
    return api.app.test_client().post(path, data=fields, headers=bearer(), follow_redirects=True)


def link(page: str, element_id: str) -> str:
    (url,) = re.findall(f'id="{element_id}"[^>]* href="(.+?)"', page)
    return html.unescape(url).partition("#")[0]


def listed_jobs(api: ApiClient, page: str, element_id: str) -> set[str]:
    return set(re.findall('id="row-(.+?)"', api.get_page(link(page, element_id))))


@pytest.mark.extended
@pytest.mark.parametrize("name", ["a.b", "..", f"a&b=c#d {MARKUP}"])
def test_any_topic_has_a_page(engine: Engine, api: ApiClient, name: str) -> None:
    insert_jobs(engine, "dead", topic=name, last_error=f"'E: {MARKUP} 1 {MARKUP}'")

    page = api.get_page(link(api.get_page("/"), "topic-1"))

    assert f"<h1>{html.escape(name)}</h1>" in page
    assert MARKUP not in page
    assert len(listed_jobs(api, page, "failure-1")) == 1
    assert ('id="controls"' in page) == (name == "a.b")
    assert api.get(f"topic?{urlencode({'name': name})}")["counts"]["last_hour"]["dead"] == 1


@pytest.mark.extended
def test_limits_and_slots_hold_ready_jobs_back(engine: Engine, api: ApiClient) -> None:
    assert list(topic_reasons(api)) == ["no_worker"]
    limits = {"global_concurrency": 2, "local_concurrency": 1, "rate_limit": "5/s", "fifo": True}
    insert_worker(engine, slots=1, limits={"t": limits})
    assert topic_reasons(api) == {}
    insert_jobs(engine, "pending")
    assert list(topic_reasons(api)) == ["rate_limit", "fifo"]

    (abandoned, _) = insert_jobs(engine, "processing", count=2)
    run_sql(engine, f"UPDATE job SET locked_by = '{MARKUP}' WHERE id = '{abandoned}'")

    assert topic_reasons(api).keys() == {*limits, "busy", "worker_gone"}
    assert f"{MARKUP} is gone, but still holding 1 job (1 of 2 slots" in topic_reasons(api)["worker_gone"]
    assert link(api.get_page(PAGE), "obstacle-worker_gone") == f"/jobs/{abandoned}"
    assert MARKUP not in api.get_page(PAGE) + api.get_page("/")
    assert {each["worker"]: each["is_gone"] for each in api.get("holders")["holders"]} == {MARKUP: True, "w1": False}
    assert plain_text(api.get_page("/parts/running")).count(f"gone {MARKUP}") == 1
    assert MARKUP in top_warnings(engine)["gone"]


@pytest.mark.extended
def test_held_key_is_shown_through_a_waiting_job(engine: Engine, api: ApiClient) -> None:
    insert_jobs(engine, "pending", concurrency_key="'free'")
    (job_id,) = insert_jobs(engine, "pending", concurrency_key="'acme'")
    hold_keys(engine, "'acme'")

    assert [(held["key"], held["job_id"]) for held in api.get("topic?name=t")["holds"]["keys"]] == [
        ("acme", str(job_id))
    ]
    assert link(api.get_page(PAGE), "held-key-1") == f"/jobs/{job_id}"
    assert "acme" not in ApiClient(engine, masks=["concurrency_key"]).get_page(PAGE)


@pytest.mark.extended
def test_pause_with_a_reason_and_resume(api: ApiClient) -> None:
    paused = submit(api, "/topics/pause?back=topic", topic="t", reason=MARKUP).text

    assert re.search(rf"Paused \w+ ago by token \({MARKUP}\)", plain_text(paused))
    assert MARKUP not in paused + api.get_page("/")
    assert "Topic resumed" in submit(api, "/topics/resume?back=topic", topic="t").text
    assert "paused" not in topic_reasons(api)


@pytest.mark.extended
def test_override_and_clear_limits(engine: Engine, api: ApiClient) -> None:
    insert_worker(engine, limits={"t": {"rate_limit": "100/s"}})

    page = submit(api, "/topic/limits?name=t", rate_limit=" 5/s ", global_concurrency="2", reason=MARKUP).text

    limits = api.get("topic?name=t")["limits"]
    assert limits["effective"] == {"rate_limit": "5/s", "global_concurrency": 2}
    assert (limits["override"]["by"], limits["override"]["reason"]) == ("token", MARKUP)
    assert "rate_limit 100/s override 5/s" in plain_text(page)
    assert 'name="rate_limit" value="5/s"' in page
    assert topic_headings(api.get_page("/")) == ["t override"]
    assert MARKUP not in page
    assert "Override cleared" in submit(api, "/topic/limits?name=t", rate_limit="5/s", clear="1").text
    assert api.get("topic?name=t")["limits"]["override"] is None


@pytest.mark.extended
def test_limit_can_be_overridden_but_not_paused(engine: Engine, api: ApiClient) -> None:
    insert_worker(engine, limits={"crm": {"rate_limit": "100/s", "topics": ["t", "u"]}})

    page = submit(api, "/topic/limits?name=crm", rate_limit="5/s").text
    refusal = submit(api, "/topics/pause", topic="crm")

    assert "rate_limit 100/s override 5/s" in plain_text(page)
    assert 'name="rate_limit" value=""' in api.get_page(PAGE)
    assert refusal.status_code == 422
    assert "pause each of its members: t, u" in refusal.text


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("rate_limit", MARKUP),
        ("global_concurrency", "1.5"),
        ("global_concurrency", "9" * 20),
        ("reason", "x" * 2000),
    ],
    ids=lambda value: value[:20],
)
def test_invalid_override_is_shown_again(api: ApiClient, name: str, value: str) -> None:
    response = submit(api, "/topic/limits?name=t", **{"rate_limit": "1/s", name: value})

    assert response.status_code == 422
    assert f'value="{html.escape(value)}"' in response.text
    assert MARKUP not in response.text
    assert api.get("topic?name=t")["limits"]["override"] is None


@pytest.mark.extended
def test_reasons_can_be_masked(engine: Engine) -> None:
    insert_worker(engine)
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as connection:
        brooq.pause(connection, "u", reason="hunter2")
        brooq.set_limits(connection, "t", rate_limit="1/s", reason="hunter2")
    unmasked, masked = ApiClient(engine), ApiClient(engine, masks=["reason"])
    topics = PAGE, "/topic?name=u", "/api/topic?name=t", "/api/topic?name=u"

    for path in ("/", *topics, "/api/topics", "/api/limits", f"/jobs/{job_id}"):
        assert ["hunter2" in client.get_page(path) for client in (unmasked, masked)] == [True, False], path


@pytest.mark.extended
def test_failures_of_a_topic_are_grouped_by_message(engine: Engine, api: ApiClient) -> None:
    gateway = insert_jobs(engine, "dead", count=3, last_error="'HTTPError: 502 for order ' || gen_random_uuid()")
    declined = insert_jobs(engine, "dead", count=2, last_error="'HTTPError: 402 declined'")
    insert_jobs(engine, "dead", topic="u", last_error="'HTTPError: 402 declined'")

    page = api.get_page(PAGE)

    assert [(group["prefix"], group["dead"]) for group in api.get("failures?topic=t")["failures"]] == [
        ("HTTPError: 502 for order", 3),
        ("HTTPError: 402 declined", 2),
    ]
    assert listed_jobs(api, page, "failure-1") == set(map(str, gateway))
    assert listed_jobs(api, page, "failure-2-dead") == set(map(str, declined))
    assert link(api.get_page("/"), "failure-1") == link(page, "failure-1")
    masked = ApiClient(engine, masks=["last_error"])
    assert len(listed_jobs(masked, masked.get_page(PAGE), "failure-1")) == 5
    assert "cannot be searched" in masked.get_error("jobs?error_group=1")


@pytest.mark.extended
def test_link_of_a_group_matches_exactly_its_jobs(engine: Engine, api: ApiClient) -> None:
    groups = [
        ["E: Request req_4a1: Your card was declined", "E: Request req_LqXbTzWe: Your card was declined"],
        ["E: Request req_7b2: Try again later"],
        ["E: Request req_7b2: Try again later, or never"],
        ["E: 1,024.5 ms for ada@post.example\nfirst", "E: 404 ms for bob@b.example\nfirst"],
        ["E: 7 ms for ada@post.example\nsecond"],
        ["E: status 402"],
        ["E: status 502"],
        ["S3Error: x"],
        ["S4Error: x"],
    ]
    expected = [{str(insert_jobs(engine, "dead", last_error=f"'{error}'")[0]) for error in errors} for errors in groups]

    page = api.get_page("/")

    found = [listed_jobs(api, page, f"failure-{number}") for number in range(1, len(groups) + 1)]
    assert sorted(map(sorted, found)) == sorted(map(sorted, expected))
    group = api.get("failures")["failures"][0]
    assert len(invoke_json(engine.url, "jobs", "--error-group", group["error_group"])) == group["dead"] == 2
    body = {"filter": {"states": ["dead"], "error_group": group["error_group"]}, "expected": 2}
    assert api.post("jobs/replay", body)["changed"] == 2


@pytest.mark.extended
def test_shared_connection_is_used_by_one_thread(engine: Engine) -> None:
    shared = create_engine(engine.url, poolclass=StaticPool)
    threads: set[int] = set()
    event.listen(shared, "begin", lambda _: threads.add(threading.get_ident()))

    try:
        ApiClient(shared).get_page("/")
    finally:
        shared.dispose()

    assert threads == {threading.get_ident()}


@pytest.mark.extended
def test_worst_topic_comes_first(engine: Engine, api: ApiClient) -> None:
    for topic, dead, done in (("one", 1, 0), ("many", 30, 1_000), ("most", 20, 2)):
        insert_jobs(engine, "dead", topic=topic, count=dead)
        insert_jobs(engine, "done", topic=topic, count=done)

    page = api.get_page("/")

    assert [heading.split()[0] for heading in topic_headings(page)] == ["most", "many", "one"]
    assert page.count('tag-danger">failing') == 1


@pytest.mark.extended
def test_sort_order_survives_paging_refresh_and_pause(engine: Engine, api: ApiClient) -> None:
    run_sql(
        engine,
        "INSERT INTO job (topic, state) SELECT 't' || n, 'done' FROM generate_series(10, 39) n, generate_series(1, n)",
    )

    first = api.get_page(link(api.get_page("/"), "sort-done_hour"))
    second = api.get_page(link(first, "topics-next"))

    assert topic_headings(first) + topic_headings(second) == [f"t{n}" for n in range(39, 9, -1)]
    refresh = html.unescape(re.findall('hx-get="(/parts/summary.*?)"', second)[0])
    assert topic_headings(api.get_page(refresh)) == topic_headings(second)
    pause = html.unescape(re.findall('action="(/topics/pause.*?)"', second)[0])
    assert topic_headings(submit(api, pause, topic="t39").text) == topic_headings(second)
    assert topic_headings(api.get_page(link(first, "sort-done_hour")))[0] == "t10"
    assert topic_headings(api.get_page(link(first, "sort-topic")))[:2] == ["t10", "t11"]
    assert topic_headings(api.get_page("/?sort=-troubles"))[0].startswith("t39 paused")
