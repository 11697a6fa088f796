"""The API of the dashboard and requests that make no sense: each is refused with a reason, and none is a traceback."""

from __future__ import annotations

import re
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine

from sqlalchemy_brooq.web import backend
from tests.support.rows import insert_jobs
from tests.support.web import Program, bearer


@pytest.fixture
def api(engine: Engine) -> Program:
    return Program(engine)


@pytest.fixture
def offline() -> Program:
    """An API without a database: what it answers otherwise than with 503, it answers without asking."""
    return Program(create_engine("postgresql+psycopg://u@127.0.0.1:1/none"))


@pytest.mark.parametrize(
    ("query", "reason"),
    [
        ("state=gone", "state: 'gone' is not a state: it takes canceled, dead,"),
        ("stat=dead", "there is no parameter 'stat' here"),
        ("state", "state: it is empty"),
        ("key=a&key=b", "'key' is given 2 times"),
        ("key=%00", "NUL"),
        ("key=%ff", "not UTF-8"),
        ("key=\xff", "not UTF-8"),
        ("topic=%ed%a0%80", "not UTF-8"),  # a lone surrogate
        ("payload.=1", "names separated by dots"),
        ("payload.a..b=1", "names separated by dots"),
        ("payload=1", "there is no parameter 'payload'"),
        ("payload.a=%00", "NUL"),
        ("limit=0", "limit: '0' is not a whole number from 1 to 500"),
        ("limit=501", "limit"),
        ("limit=1e3", "limit"),
        ("limit=%C2%B2", "limit"),
        ("limit=99999999999999999999", "limit"),
        ("limit=-1", "limit"),
        ("include=everything", "include: 'everything' is unknown"),
        ("after=x", "Invalid cursor"),
        ("after=%00", "Invalid cursor"),
        ("created_since=yesterday", "created_since: 'yesterday' is not a duration"),
        ("created_since=2026-12-01", "is not a time"),
        ("created_since=2026-12-01T00:00:00", "with its time zone"),
        ("created_since=2026-12-01T00:00:00+01:00", "a \\+ in an address as %2B"),
        ("created_since=infinity", "is not a duration"),
        ("created_since=0001-01-01T00:00:00%2B14:00", "is not a time"),
        ("created_since=99999999d", "too long"),
        ("created_since=1e400d", "is not a duration|unknown unit"),
        ("ended_since=-1h", "is negative"),
        ("state=pending&ended_since=1h", "jobs that are over: pending is not"),
        ("&".join(["topic=a"] * 300), "more than 200 parameters"),
    ],
)
def test_a_query_that_makes_no_sense_is_refused_with_a_reason(offline: Program, query: str, reason: str) -> None:
    answer = offline.app.test_client().get("/api/jobs", environ_overrides={"QUERY_STRING": query}, headers=bearer())

    assert answer.status_code == 422, answer.text
    assert answer.mimetype == "application/problem+json"
    assert re.search(reason, answer.get_json()["detail"])


@pytest.mark.parametrize("query", ["created_since=9999-12-31T23:59:59Z", "created_since=36500d", "key=" + "x" * 5_000])
def test_a_query_at_the_edge_finds_nothing(api: Program, query: str) -> None:
    assert api.get(f"jobs?{query}")["jobs"] == []


@pytest.mark.parametrize(
    ("path", "code"),
    [
        ("nowhere", 404),
        ("jobs/1", 404),
        ("jobs/%00", 404),
        ("topics?x=1", 422),
        ("throughput?period=1ms&buckets=500", 422),
        ("throughput?period=0", 422),
        ("throughput?topic=%00", 422),
        ("throughput?buckets=501", 422),
        ("openapi.json?x", 422),
    ],
)
def test_an_address_that_leads_nowhere_says_so(offline: Program, path: str, code: int) -> None:
    assert offline.refused(path, code)


@pytest.mark.parametrize(
    ("body", "code", "reason"),
    [
        (b"", 400, "not valid JSON"),
        (b"{", 400, "not valid JSON"),
        (b"\xff", 400, "not valid JSON"),
        (b"[" * 100_000, 400, "nested too deep"),
        (b"NaN", 400, "NaN is not valid JSON"),
        (b"1" * 5_000, 400, "not valid JSON"),
        (b"[]", 422, "the body must be a JSON object"),
        (b"{}", 422, "by ids or by a filter"),
        (b'{"ids": [], "filter": {}}', 422, "not by both"),
        (b'{"ids": {}}', 422, "ids must be a JSON array"),
        (b'{"ids": [1]}', 422, "ids: 1 is not a string"),
        (b'{"ids": ["\\ud800"]}', 422, "is not the ID of a job"),
        (b'{"ids": [], "expected": 1}', 422, "are for a filter only"),
        (b'{"filter": {}}', 422, "first count"),
        (b'{"filter": {}, "dry_run": true, "expected": 1}', 422, "first count"),
        (b'{"filter": {}, "dry_run": 1}', 422, "neither true nor false"),
        (b'{"filter": {}, "expected": -1}', 422, "not a number of jobs"),
        (b'{"filter": {}, "expected": 1e400}', 422, "not a number of jobs"),
        (b'{"filter": {}, "expected": 1.5}', 422, "not a number of jobs"),
        (b'{"filter": {}, "expected": true}', 422, "not a number of jobs"),
        (b'{"filter": {"topic": "a"}, "dry_run": true}', 422, "filter has nothing called 'topic'"),
        (b'{"filter": {"topics": "a"}, "dry_run": true}', 422, "topics must be a JSON array"),
        (b'{"filter": {"topics": ["\\u0000"]}, "dry_run": true}', 422, "NUL"),
        (b'{"filter": {"key": ""}, "dry_run": true}', 422, "key: it is empty"),
        (b'{"filter": {"topics": [""]}, "dry_run": true}', 422, "topics: it is empty"),
        (b'{"filter": {"key": "\\ud800"}, "dry_run": true}', 422, "not UTF-8"),
        (b'{"filter": {"payload": {"a": 1}}, "dry_run": true}', 422, "payload 'a': 1 is not a string"),
        (b'{"filter": {"payload": {"\\ud800": "1"}}, "dry_run": true}', 422, "not UTF-8"),
        (b'{"filter": {"states": ["dead"]}, "dry_run": true}', 422, "a job that has ended can't be canceled"),
        (b'{"filter": {"ended_since": "1h"}, "dry_run": true}', 422, "a job that has ended can't be canceled"),
        (b"x" * 2_000_000, 413, "exceeds"),
    ],
)  # fmt: skip
def test_a_body_that_makes_no_sense_is_refused_with_a_reason(
    offline: Program, body: bytes, code: int, reason: str
) -> None:
    assert reason in offline.post("jobs/cancel", code=code, data=body, content_type="application/json")["detail"]


def test_a_replay_has_to_say_of_which_jobs_that_are_over(offline: Program) -> None:
    for wanted in ({}, {"states": ["dead", "pending"]}, {"ended_since": "1h"}):
        refusal = offline.post("jobs/replay", {"filter": wanted, "dry_run": True}, 422)["detail"]
        assert "only jobs that have ended can be replayed" in refusal


def test_another_kind_of_body_or_method_is_refused(offline: Program) -> None:
    assert "sent as application/json" in offline.post("jobs/cancel", code=415, data={"ids": "1"})["detail"]
    assert offline.post("jobs", {}, 405)["detail"] == "this address doesn't take that method"


def test_a_fault_of_ours_is_no_traceback_for_whoever_asks(
    api: Program, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(*_: Any) -> None:
        raise RuntimeError("secret detail")

    monkeypatch.setattr(backend.Backend, "holders", broken)

    assert api.refused("holders", 500) == "an internal error occurred; the server's log has the details"
    assert "RuntimeError: secret detail" in caplog.text


def test_a_database_without_our_table_is_said(empty_database_url: Any) -> None:
    engine = create_engine(empty_database_url)
    assert 'relation "job" does not exist' in Program(engine).refused("jobs", 503)
    engine.dispose()


@pytest.mark.parametrize("place", ["0", "-1", "%2B0", "%200", "0.0"])
def test_what_is_hidden_can_t_be_searched_for_under_any_number(engine: Engine, place: str) -> None:
    insert_jobs(engine, "pending", payload='\'{"cards": [[{"number": "4711"}], {"number": "4711"}]}\'')
    insert_jobs(engine, "pending", payload='\'{"cards": [{"number": "4711"}]}\'')
    query = f"jobs?payload.cards.{place}.number=4711"

    assert len(Program(engine).get(query)["jobs"]) == 1 + (place == "-1")
    assert "is hidden here" in Program(engine, masks=["cards.number"]).refused(query)


def test_where_something_is_hidden_nobody_guesses_at_the_whole_of_it(engine: Engine) -> None:
    insert_jobs(engine, "pending", payload='\'{"card": {"pin": "4711"}}\'')
    query = "jobs?payload.card=%7B%22pin%22%3A%20%224711%22%7D"

    assert len(Program(engine).get(query)["jobs"]) == 1
    assert "name one value" in Program(engine, masks=["pin"]).refused(query)
