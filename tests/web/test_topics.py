"""Topics on the overview, on their own page and on the workers page."""

from __future__ import annotations

import re

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.admin import stats
from tests.support.catalogs import run_sql
from tests.support.dashboard import plain_text, topic_headings, topic_reasons
from tests.support.incident import insert_worker
from tests.support.rows import insert_jobs
from tests.support.web import ApiClient

LATER = "now() + interval '1 h'"
PAGE = "/topic?name=t"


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


def test_backlog_and_its_estimate(engine: Engine, api: ApiClient) -> None:
    recent = {"created_at": "now() - interval '5 min'", "updated_at": "now() - interval '5 min'"}
    insert_worker(engine, topics=["t", "u"])
    insert_jobs(engine, "done", count=55, **recent)
    insert_jobs(engine, "pending", count=200, **recent)
    insert_jobs(engine, "done", topic="u", count=10, updated_at="now() - interval '5 min'")
    insert_jobs(engine, "pending", topic="u")
    insert_jobs(engine, "pending", topic="unserved", count=3)

    overview = plain_text(api.get_page("/"))

    assert re.search(r"Growing by \S+ per minute 201 ready jobs will be done in about (18|19|2[0-2])m", overview)
    assert "3 ready jobs are not moving, in unserved" in overview
    assert "Last hour: 255 enqueued, 55 finished" in api.get_page(PAGE)
    assert "Shrinking" in api.get_page("/topic?name=u")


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


def test_workers_page_shows_all_topics_with_limits(engine: Engine, api: ApiClient) -> None:
    topics = [f"t{n}" for n in range(10, 40)]
    insert_worker(engine, topics=topics, limits={topic: {"fifo": True} for topic in topics[-9:]})

    visible, folded = api.get_page("/workers").split("<details")

    assert (visible.count("fifo=True"), folded.count("fifo=True")) == (9, 0)
    assert "21 more topics" in folded
