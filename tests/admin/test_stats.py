"""Counts by topic, exact and estimated."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.admin import stats
from sqlalchemy_brooq.admin.jobs import QueryTimeout, fetch_rows
from sqlalchemy_brooq.admin.stats import TopicStats
from tests.support.commands import invoke, invoke_json
from tests.support.operations import TIMEOUT, replay
from tests.support.queues import transactions_on
from tests.support.rows import insert_jobs


def get_stats(engine: Engine, *topics: str) -> list[TopicStats]:
    return stats.topic_stats(transactions_on(engine), topics, timeout=TIMEOUT)


def test_stats_count_each_topic(engine: Engine) -> None:
    insert_jobs(engine, "pending", topic="a", count=3)
    insert_jobs(engine, "pending", topic="a", count=2, available_at="now() + interval '1 h'")
    insert_jobs(engine, "failed", topic="a", available_at="now() - interval '20 min'")
    insert_jobs(engine, "processing", topic="b", count=4)
    insert_jobs(engine, "done", topic="b", count=5)
    insert_jobs(engine, "done", topic="b", count=6, updated_at="now() - interval '2 h'")
    insert_jobs(engine, "dead", topic="b", count=7, updated_at="now() - interval '2 h'")
    insert_jobs(engine, "canceled", topic="c")

    a, b, c = get_stats(engine)

    assert a.oldest_ready_seconds == pytest.approx(1_200, abs=60)
    a.oldest_ready_seconds = None
    zeros = {"done": 0, "dead": 0, "canceled": 0}
    assert a == TopicStats("a", ready=4, scheduled=2, failed=1, last_hour=zeros, unserved=True)
    assert b == TopicStats("b", in_flight=4, dead=7, last_hour={**zeros, "done": 5})
    assert c == TopicStats("c", last_hour={**zeros, "canceled": 1})
    assert [one.topic for one in get_stats(engine, "c", "a", "nowhere")] == ["a", "c"]


@pytest.mark.extended
def test_timed_out_counts_are_estimated(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    insert_jobs(engine, "pending", count=3_000, payload="to_jsonb(repeat('x', 1500))")
    insert_jobs(engine, "dead")
    insert_jobs(engine, "dead", topic="rare", updated_at="now() - interval '9 days'")
    replay(engine, insert_jobs(engine, "dead"))
    monkeypatch.setattr(stats, "DEAD_SAMPLE_SIZE", 2)
    insert_jobs(engine, "processing")
    monkeypatch.setattr(stats, "ESTIMATE_BYTES", 2**20)

    def fetch(transactions: Any, statement: Any, timeout: timedelta) -> Any:
        if timeout == timedelta(milliseconds=1) and "in_flight" not in statement.selected_columns:
            raise QueryTimeout
        return fetch_rows(transactions, statement, TIMEOUT)

    monkeypatch.setattr(stats, "fetch_rows", fetch)

    rare, counts = invoke_json(engine.url, "stats", "--timeout", "1ms")
    table = invoke("stats", "--timeout", "1ms", url=engine.url).out

    assert counts["ready"] == pytest.approx(3_000, rel=0.5)
    assert counts["dead"] >= counts["dead_at_least"] == 1
    assert counts["unserved"] is True
    assert {"ready", "dead", "in_flight"}.intersection(counts["estimated"]) == {"ready", "dead"}
    assert "~" in table
    assert "?" not in table
    assert (rare["topic"], rare["dead"]) == ("rare", 1)
    monkeypatch.setattr(stats, "DEAD_SEARCH_TIMEOUT", timedelta(milliseconds=1))
    assert invoke_json(engine.url, "stats", "--timeout", "1ms")[-1]["dead_at_least"] == 1
