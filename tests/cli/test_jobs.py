"""``brooq-worker jobs``, ``show`` and ``stats``: what they print, for people and for programs, and what they refuse."""

from __future__ import annotations

import json
import re
import shlex
from datetime import datetime, timedelta
from pathlib import Path
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.cli.options import database_engine
from tests.support.catalogs import run_sql
from tests.support.commands import invoke, parsed, render_url
from tests.support.processes import ROOT
from tests.support.rows import insert_jobs

NOWHERE = UUID(int=7)


# -- jobs


def test_jobs_are_listed_the_newest_first_and_the_list_says_how_it_goes_on(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "dead", count=3)
    newest = "'ffffffff-0000-7000-8000-000000000000'"  # not in the same millisecond as the others
    insert_jobs(engine, "pending", id=newest, available_at="now() + interval '3 h' + interval '1 min'")

    first = invoke("jobs", "--limit", "3", url=database_url)
    after = first.err.split()[-1]
    rest = invoke("jobs", "--limit", "3", "--after", after, url=database_url)

    header, *rows = [line.split() for line in first.out.splitlines()]
    assert header == ["ID", "TOPIC", "STATE", "ATT", "WHEN"]
    assert [row[1:] for row in rows] == [["t", "pending", "0", "+3h"], *[["t", "dead", "5", "10m"]] * 2]
    assert first.err == f"there are more: --after {rows[-1][0]}\n"
    assert [line.split()[1:] for line in rest.out.splitlines()[1:]] == [["t", "dead", "5", "10m"]]
    assert rest.err == ""
    assert rest.code == 0


def test_jobs_as_json_are_an_array_whose_last_id_goes_on(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "processing", idempotency_key="'k'", last_error="'e'", payload="'{\"n\": 1.50}'")

    (job,) = parsed(database_url, "jobs", "--state", "processing", "--with", "payload", "--with", "key")

    moments = ("created_at", "available_at", "claimed_at", "updated_at", "locked_until")
    assert all(datetime.fromisoformat(job.pop(name)).utcoffset() == timedelta(0) for name in moments)
    assert job.pop("ran_seconds") == pytest.approx(600, abs=60)
    assert job.pop("waited_seconds") == pytest.approx(300, abs=60)
    assert job == {
        "id": str(job_id),
        "topic": "t",
        "priority": 0,
        "state": "processing",
        "attempts": 1,
        "requeues": 0,
        "is_ready": False,
        "locked_by": "w1",
        "idempotency_key": "k",
        "payload": {"n": 1.5},
    }
    assert parsed(database_url, "jobs", "--after", str(job_id)) == []


@pytest.mark.parametrize(("command", "said"), [("jobs", "no job matches"), ("stats", "nothing to count: no job ")])
def test_nothing_to_list_is_no_failure(database_url: URL, command: str, said: str) -> None:
    answer = invoke(command, url=database_url)

    assert (answer.code, answer.out) == (0, "")
    assert answer.err.startswith(said)
    assert parsed(database_url, command) == []


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("--limit", "0"), "0 is not in the range 1<=x<=1000000"),
        (("--limit", "9" * 30), "is not in the range"),
        (("--after", "12"), "'12' is not the ID of a job, which is a UUID"),
        (("--state", "cancelled"), "'cancelled' is not one of 'pending'"),
        (("--older-than", "30"), "'30' has no unit"),
        (("--older-than", "2h", "--newer-than", "1h"), "no job is both"),
        (("--state", "pending", "--ended-within", "1h"), "none is that is pending"),
        (("--topic", "\udcff"), "is not UTF-8 text"),
        (("--key", "\udcff"), "is not UTF-8 text"),
        (("--timeout", "soon"), "'soon' is not a duration"),
        (("--payload", "customer.id"), "'customer.id' has no =: write it like customer.id=42"),
        (("--payload", "=42"), "a payload path must be names separated by dots"),
        (("--payload", "customer..id=42"), "a payload path must be names separated by dots"),
        (("--payload", "a=\udcff"), "is not UTF-8 text"),
        (("--payload", f"{'.'.join('a' * 33)}=1"), "at most 16 paths of 32 names"),
    ],
)
def test_a_wrong_option_is_wrong_usage(database_url: URL, arguments: tuple[str, ...], said: str) -> None:
    answer = invoke("jobs", *arguments, url=database_url)

    assert answer.code == 2
    assert said in " ".join(answer.err.split())


@pytest.mark.parametrize(
    ("options", "found"),
    [
        (["customer.id=42"], "ab"),
        (["customer.id=42", "items.0=x"], "b"),
        (["customer.id="], "c"),
        (["note=a=b' OR '1'='1"], "c"),
        (["größe=Ü %s :x"], "d"),
        (["is_new=true"], "d"),
        (["gone=null"], ""),
        (["customer.id=42 "], ""),
    ],
)
def test_jobs_are_found_by_their_payload(engine: Engine, database_url: URL, options: list[str], found: str) -> None:
    payloads = {
        "a": {"customer": {"id": 42}},
        "b": {"customer": {"id": "42"}, "items": ["x"]},
        "c": {"customer": {"id": ""}, "note": "a=b' OR '1'='1"},
        "d": {"größe": "Ü %s :x", "is_new": True, "gone": None},
    }
    with engine.begin() as connection:
        brooq.enqueue_many(connection, [brooq.Job(topic, payload) for topic, payload in payloads.items()])

    jobs = parsed(database_url, "jobs", *(word for option in options for word in ("--payload", option)))

    assert "".join(sorted(job["topic"] for job in jobs)) == found


# -- show


@pytest.mark.parametrize("updated_at", ["claimed_at - interval '16 ms'", "now() + interval '1 h'"])
def test_a_job_that_was_ended_by_hand_has_no_negative_times(engine: Engine, database_url: URL, updated_at: str) -> None:
    (job_id,) = insert_jobs(engine, "processing")
    run_sql(engine, f"UPDATE job SET state = 'done', updated_at = {updated_at}")

    shown = invoke("show", str(job_id), url=database_url).out
    listed = invoke("jobs", url=database_url).out

    assert not re.search(r"\s[-+]\d|ready in", shown + listed)
    assert re.search(r"^state +done \(.* ago\)$", shown, re.MULTILINE)


def test_show_tells_all_about_a_job(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(
        engine,
        "dead",
        last_error="E'ValueError: first\\nsecond'",
        payload='\'{"to": ["ada", 1.50]}\'',
        idempotency_key="'order-1'",
        requeues="2",
        meta='\'{"chained_by": "one", "replays": "two"}\'',
    )
    invoke("replay", str(job_id), url=database_url)

    answer = invoke("show", str(job_id), url=database_url)

    assert (answer.code, answer.err) == (0, "")
    lines = answer.out.splitlines()
    facts = {line[:14].strip(): line[14:] for line in lines if line[0] != " "}
    assert facts.pop("replayed by").endswith(" (pending)")
    assert [facts.pop(name)[-1] for name in ("created", "available", "claimed", "updated")] == ["Z"] * 4
    assert facts == {
        "id": str(job_id),
        "topic": "t",
        "state": "dead (10m ago)",
        "attempts": "5",
        "requeues": "2",
        "priority": "0",
        "waited": "3m",
        "ran": "2m",
        "held last by": "w1",
        "chained by": "one",
        "replays": "two",
        "key": "order-1",
        "error": "ValueError: first",
        "payload": "{",
    }
    assert [line.strip() for line in lines if line[0] == " "] == ["second", '"to": [', '"ada",', "1.50", "]", "}"]


def test_show_says_who_holds_a_job_and_until_when(engine: Engine, database_url: URL) -> None:
    held, expired = insert_jobs(engine, "processing"), insert_jobs(engine, "processing", topic="x")
    run_sql(engine, "UPDATE job SET locked_until = now() + interval '1 day' WHERE topic = 't'")
    run_sql(engine, "UPDATE job SET locked_until = now() - interval '3 min' WHERE topic = 'x'")

    texts = [invoke("show", str(one), url=database_url).out for (one,) in (held, expired)]

    assert all("held by      w1\n" in one and "processing (for 10m" in one for one in texts)
    assert "(in 23h59m" in texts[0]
    assert "(it ran out 3m" in texts[1]


def test_show_leaves_the_payload_out_on_request(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "done", payload="'\"secret\"'", result="'\"secret\"'")

    assert invoke("show", str(job_id), url=database_url).out.count("secret") == 2
    for more in ((), ("--json",)):
        assert "secret" not in invoke("show", str(job_id), "--no-payload", *more, url=database_url).out


def test_show_as_json_takes_a_payload_as_it_is(engine: Engine, database_url: URL) -> None:
    deep = "[" * 3_000 + "]" * 3_000
    (job_id,) = insert_jobs(
        engine, "done", payload=f'\'{{"n": 1e400, "t": "ünï \\u0007", "d": {deep}}}\'', result="'null'"
    )

    answer = invoke("show", str(job_id), "--json", url=database_url)

    assert answer.code == 0
    assert '"n": 1000000000' in answer.out  # as jsonb has it, with all its digits
    assert r"\u00fcn\u00ef \u0007" in answer.out
    assert '"result": null' in answer.out


def test_a_job_that_is_not_there_is_a_failure(database_url: URL) -> None:
    answer = invoke("show", str(NOWHERE), url=database_url)

    assert answer.code == 1
    assert answer.error.startswith(f"no job has the id {NOWHERE}: ")


def test_an_id_that_is_none_is_wrong_usage(database_url: URL) -> None:
    for wrong in ("12", "", "\x1b[2J", "019aa000-0000-7000-8000-00000000000g"):
        for command in ("show", "cancel", "replay"):
            answer = invoke(command, wrong, url=database_url)
            assert answer.code == 2
            assert "is not the ID of a job, which is a UUID" in answer.err
            assert "\x1b" not in answer.err


# -- stats


def test_stats_are_a_line_for_each_topic(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "pending", count=3)
    insert_jobs(engine, "failed", available_at="now() + interval '1 h'")
    insert_jobs(engine, "processing", topic="u")
    insert_jobs(engine, "done", topic="u", count=2)
    insert_jobs(engine, "dead", topic="u")

    lines = invoke("stats", url=database_url).out.splitlines()
    assert [line.split() for line in lines] == [
        ["TOPIC", "READY", "SCHEDULED", "IN", "FLIGHT", "FAILED", "DEAD", "OLDEST", "DONE/H"],
        ["t", "3", "1", "0", "1", "0", "15m", "0"],
        ["u", "0", "0", "1", "0", "1", "-", "2"],
    ]
    only_u = parsed(database_url, "stats", "--topic", "u")
    assert only_u == [
        {
            "topic": "u",
            "ready": 0,
            "scheduled": 0,
            "in_flight": 1,
            "failed": 0,
            "dead": 1,
            "dead_at_least": None,
            "oldest_ready_seconds": None,
            "last_hour": {"done": 2, "dead": 1, "canceled": 0},
        }
    ]


def test_thousands_of_topics_are_thousands_of_lines(engine: Engine, database_url: URL) -> None:
    run_sql(engine, "INSERT INTO job (topic) SELECT 'topic-' || n FROM generate_series(1, 3000) n")

    assert len(invoke("stats", url=database_url).out.splitlines()) == 3_001
    assert len(invoke("jobs", "--limit", "2500", url=database_url).out.splitlines()) == 2_501


def test_the_reference_has_every_name_in_json(engine: Engine, database_url: URL) -> None:
    reference = (ROOT / "docs/reference/command-line.md").read_text()
    (job_id,) = insert_jobs(engine, "done")

    (stats,) = parsed(database_url, "stats")
    names = {*parsed(database_url, "show", str(job_id)), *stats, *stats["last_hour"]}

    assert sorted(name for name in names if f"`{name}`" not in reference) == []


# -- where the jobs are


def test_a_database_without_our_table_is_one_error_that_names_the_commands(empty_database_url: URL) -> None:
    for arguments in (
        ("jobs",),
        ("show", str(NOWHERE)),
        ("stats",),
        ("cancel", str(NOWHERE)),
        ("replay", str(NOWHERE)),
    ):
        answer = invoke(*arguments, url=empty_database_url)
        assert answer.code == 1
        assert answer.error.startswith("the table job is missing")
        assert "brooq-worker migrate" in answer.error


def test_the_commands_that_are_named_are_for_the_schema_that_was_asked_for(empty_database_url: URL) -> None:
    run_sql(create_engine(empty_database_url, poolclass=NullPool), """CREATE SCHEMA "o'brien's" """)

    error = invoke("jobs", "--schema", "o'brien's", url=empty_database_url).error
    program, *migrate = shlex.split(error.split("`")[-2])

    assert program == "brooq-worker"
    assert invoke(*migrate, url=empty_database_url).code == 0
    assert invoke("jobs", "--schema", "o'brien's", url=empty_database_url).code == 0


def test_no_database_and_one_that_is_not_there_are_one_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for command in ("jobs", "stats"):
        assert invoke(command).code == 2
        answer = invoke(command, DATABASE_URL="postgresql://shop:S3cret-word@127.0.0.1:1/shop")
        assert answer.code == 1
        assert "refused" in answer.error
        assert "S3cret" not in answer.err


def test_nothing_is_kept_in_a_session_that_a_pooler_might_give_to_others(database_url: URL) -> None:
    with database_engine(render_url(database_url), None) as engine, engine.connect() as connection:
        for _ in range(20):
            connection.execute(text("SELECT 1"))

        assert connection.scalar(text("SELECT count(*) FROM pg_prepared_statements")) == 0


def test_a_table_in_another_schema_is_reached_by_an_option_or_the_search_path(
    empty_database_url: URL,
) -> None:
    schema = 'odd "Name'
    run_sql(empty_database_url, 'CREATE SCHEMA "odd ""Name"')
    migrated = invoke("migrate", "--schema", schema, url=empty_database_url)
    assert (migrated.code, migrated.err) == (0, "")
    run_sql(empty_database_url, """INSERT INTO "odd ""Name".job (topic, state) VALUES ('t', 'dead')""")

    (job,) = json.loads(invoke("jobs", "--json", "--schema", schema, url=empty_database_url).out)
    assert invoke("jobs", url=empty_database_url).code == 1
    for command in (("show",), ("replay",), ("cancel",)):
        assert invoke(*command, job["id"], "--schema", schema, url=empty_database_url).code == 0
    assert invoke("stats", "--schema", schema, url=empty_database_url).out.count("\n") == 2
    assert invoke("check", "--schema", schema, url=empty_database_url).code == 0
    path = empty_database_url.update_query_dict({"options": '-csearch_path="odd\\ ""Name"'})
    assert len(json.loads(invoke("jobs", "--json", url=path).out)) == 2
