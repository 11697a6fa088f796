"""The ``jobs``, ``show``, ``stats``, ``pause`` and ``enqueue`` commands."""

from __future__ import annotations

import getpass
import json
import re
from datetime import datetime, timedelta
from pathlib import Path
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, text

from sqlalchemy_brooq.cli.options import database_engine
from tests.support.catalogs import run_sql
from tests.support.commands import invoke, invoke_json, render_url
from tests.support.incident import insert_worker
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row

MISSING_ID = UUID(int=7)


def test_jobs_are_paged_newest_first(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "dead", count=3)
    newest = "'ffffffff-0000-7000-8000-000000000000'"  # not in the same millisecond as the others
    insert_jobs(engine, "pending", id=newest, available_at="now() + interval '3 h' + interval '1 min'")

    first = invoke("jobs", "--limit", "3", url=database_url)
    after = first.err.split()[-1]
    rest = invoke("jobs", "--limit", "3", "--after", after, url=database_url)

    header, *rows = [line.split() for line in first.out.splitlines()]
    assert header == ["ID", "TOPIC", "STATE", "ATT", "WHEN"]
    assert [row[1:] for row in rows] == [["t", "pending", "0", "+3h"], *[["t", "dead", "5", "10m"]] * 2]
    assert first.err == f"next page: --after {rows[-1][0]}\n"
    assert [line.split()[1:] for line in rest.out.splitlines()[1:]] == [["t", "dead", "5", "10m"]]
    assert rest.err == ""
    assert rest.code == 0


def test_jobs_timeout_suggests_filters(engine: Engine, database_url: URL) -> None:
    with engine.begin() as connection:
        connection.execute(text("LOCK TABLE job"))
        result = invoke("jobs", "--timeout", "50ms", url=database_url)

    assert result.code == 1
    assert "took longer than 50ms and was canceled: narrow the search" in result.error


def test_jobs_json(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "processing", idempotency_key="'k'", last_error="'e'", payload="'{\"n\": 1.50}'")

    (job,) = invoke_json(database_url, "jobs", "--state", "processing", "--with", "payload", "--with", "key")

    timestamps = ("created_at", "available_at", "claimed_at", "updated_at", "locked_until")
    assert all(datetime.fromisoformat(job.pop(name)).utcoffset() == timedelta(0) for name in timestamps)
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
        "is_blocked": False,
        "is_between_batches": False,
        "awaited_messages": [],
        "is_worker_gone": True,
        "replayed_by": None,
        "locked_by": "w1",
        "idempotency_key": "k",
        "payload": {"n": 1.5},
    }
    assert invoke_json(database_url, "jobs", "--after", str(job_id)) == []


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--limit", "9" * 30), "is not in the range"),
        (("--after", "12"), "--after: a job ID must be a UUID, got '12'"),
        (("--older-than", "30"), "'30' has no unit"),
        (("--older-than", "2h", "--newer-than", "1h"), "--older-than must be less than --newer-than"),
        (("--state", "pending", "--ended-within", "1h"), "applies only to finished jobs"),
        (("--topic", "\udcff"), "UTF-8"),
        (("--payload", "customer.id"), "expected PATH=VALUE"),
        (("--payload", f"{'.'.join('a' * 33)}=1"), "at most 16 paths of 32 names"),
    ],
)
def test_jobs_rejects_invalid_option(database_url: URL, arguments: tuple[str, ...], message: str) -> None:
    result = invoke("jobs", *arguments, url=database_url)

    assert result.code == 2
    assert message in " ".join(result.err.split())


def test_show_prints_all_fields(engine: Engine, database_url: URL) -> None:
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

    result = invoke("show", str(job_id), url=database_url)

    assert (result.code, result.err) == (0, "")
    lines = result.out.splitlines()
    fields = {line[:13].strip(): line[13:] for line in lines if line[0] != " "}
    assert re.fullmatch(r"dead \(1\dm(\d+s)? ago\)", fields.pop("state"))
    assert fields.pop("replayed by").endswith(" (pending)")
    assert fields.pop("replayed") == f"by {getpass.getuser()}"
    assert [fields.pop(name)[-1] for name in ("created", "available", "claimed", "updated")] == ["Z"] * 4
    assert fields == {
        "id": str(job_id),
        "topic": "t",
        "attempts": "5",
        "requeues": "2",
        "priority": "0",
        "waited": "3m",
        "ran": "2m",
        "worker": "w1",
        "chained by": "one",
        "replays": "two",
        "key": "order-1",
        "error": "ValueError: first",
        "payload": "{",
    }
    assert [line.strip() for line in lines if line[0] == " "] == ["second", '"to": [', '"ada",', "1.50", "]", "}"]


def test_show_missing_job(database_url: URL) -> None:
    result = invoke("show", str(MISSING_ID), url=database_url)

    assert result.code == 1
    assert result.error.startswith(f"no job has the id {MISSING_ID}: ")


def test_stats_prints_one_row_per_topic(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "pending", count=3)
    insert_jobs(engine, "failed", available_at="now() + interval '1 h'")
    insert_jobs(engine, "processing", topic="u")
    insert_jobs(engine, "done", topic="u", count=2)
    insert_jobs(engine, "dead", topic="u")

    lines = invoke("stats", url=database_url).out.splitlines()
    assert [line.split() for line in lines] == [
        ["TOPIC", "READY", "SCHEDULED", "BLOCKED", "PROCESSING", "FAILED", "DEAD", "OLDEST", "DONE/H"],
        ["t", "3", "1", "0", "0", "1", "0", "15m", "0", "no", "worker"],
        ["u", "0", "0", "0", "1", "0", "1", "-", "2"],
    ]
    only_u = invoke_json(database_url, "stats", "--topic", "u")
    assert only_u == [
        {
            "topic": "u",
            "ready": 0,
            "scheduled": 0,
            "blocked": 0,
            "in_flight": 1,
            "failed": 0,
            "dead": 1,
            "dead_at_least": None,
            "hung": 0,
            "crashing_job_id": None,
            "estimated": [],
            "paused": False,
            "pause": None,
            "held": False,
            "held_keys": 0,
            "override": None,
            "unserved": False,
            "oldest_ready_seconds": None,
            "last_hour": {"done": 2, "dead": 1, "canceled": 0},
        }
    ]


def test_missing_table_suggests_migrate(empty_database_url: URL) -> None:
    for arguments in (
        ("jobs",),
        ("show", str(MISSING_ID)),
        ("stats",),
        ("cancel", str(MISSING_ID)),
        ("replay", str(MISSING_ID)),
    ):
        result = invoke(*arguments, url=empty_database_url)
        assert result.code == 1
        assert result.error.startswith("the table job is missing")
        assert "brooq-worker migrate" in result.error


def test_missing_or_unreachable_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for command in ("jobs", "stats"):
        assert invoke(command).code == 2
        result = invoke(command, DATABASE_URL="postgresql://shop:S3cret-word@127.0.0.1:1/shop")
        assert result.code == 1
        assert "refused" in result.error
        assert "S3cret" not in result.err


@pytest.mark.extended
def test_schema_option_and_search_path(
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
    for arguments in (("workers",), ("pause", "t")):
        assert invoke(*arguments, "--schema", schema, url=empty_database_url).code == 0
    assert invoke("check", "--schema", schema, url=empty_database_url).code == 0
    path = empty_database_url.update_query_dict({"options": '-csearch_path="odd\\ ""Name"'})
    assert len(json.loads(invoke("jobs", "--json", url=path).out)) == 2


def test_stats_mark_paused_and_unserved_topics(engine: Engine, database_url: URL) -> None:
    for topic in ("held", "t", "typo"):
        insert_jobs(engine, "pending", topic=topic)
    insert_jobs(engine, "pending", topic="later", available_at="now() + interval '1 h'")
    insert_worker(engine)

    assert invoke("pause", "held", url=database_url).out == "paused held\n"

    _, *rows, note = invoke("stats", url=database_url).out.splitlines()
    assert note == f"held was paused by {getpass.getuser()}"
    assert [row.rpartition("0")[2].strip() for row in rows] == ["paused", "", "", "no worker"]
    assert invoke("resume", "held", url=database_url).out == "resumed held\n"
    assert invoke("resume", "held", url=database_url).out == "held is not paused\n"
    assert invoke("pause", "Not Valid", url=database_url).code == 2


def test_enqueue(engine: Engine) -> None:
    def enqueue(*arguments: str, stdin: str = "") -> UUID:
        return UUID(invoke("enqueue", "mail", *arguments, url=engine.url, stdin=stdin).out.strip())

    assert job_row(engine, enqueue())["payload"] == {}
    assert job_row(engine, enqueue("-", stdin="[1]"))["payload"] == [1]
    row = job_row(engine, enqueue('{"to": "ada"}', "--delay=1m", "--priority=-1", "--idempotency-key=k"))
    assert (row["payload"], row["priority"]) == ({"to": "ada"}, -1)
    assert (row["available_at"] - row["created_at"]).seconds == 60
    assert enqueue("--idempotency-key=k") == row["id"]

    for arguments in (["Mail!"], ["mail", "{s3cret"], ["mail", "NaN"], ["mail", ""], ["mail", "--priority=9"]):
        result = invoke("enqueue", *arguments, url=engine.url)
        assert (result.code, "s3cret" in result.error) == (2, False)
    assert count_by_state(engine) == {"pending": 3}


@pytest.mark.extended
@pytest.mark.parametrize(("command", "message"), [("jobs", "no matching jobs"), ("stats", "no jobs are waiting")])
def test_empty_result_is_not_an_error(database_url: URL, command: str, message: str) -> None:
    result = invoke(command, url=database_url)

    assert (result.code, result.out) == (0, "")
    assert result.err.startswith(message)
    assert invoke_json(database_url, command) == []


@pytest.mark.extended
def test_show_no_payload(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "done", payload="'\"secret\"'", result="'\"secret\"'")

    assert invoke("show", str(job_id), url=database_url).out.count("secret") == 2
    for options in ((), ("--json",)):
        assert "secret" not in invoke("show", str(job_id), "--no-payload", *options, url=database_url).out


@pytest.mark.extended
def test_show_json_preserves_payload(engine: Engine, database_url: URL) -> None:
    deep = "[" * 3_000 + "]" * 3_000
    (job_id,) = insert_jobs(
        engine, "done", payload=f'\'{{"n": 1e400, "t": "ünï \\u0007", "d": {deep}}}\'', result="'null'"
    )

    result = invoke("show", str(job_id), "--json", url=database_url)

    assert result.code == 0
    assert '"n": 1000000000' in result.out  # jsonb stores every digit
    assert r"\u00fcn\u00ef \u0007" in result.out
    assert '"result": null' in result.out


@pytest.mark.extended
def test_no_prepared_statements(database_url: URL) -> None:
    with database_engine(render_url(database_url), None) as engine, engine.connect() as connection:
        for _ in range(20):
            connection.execute(text("SELECT 1"))

        assert connection.scalar(text("SELECT count(*) FROM pg_prepared_statements")) == 0


@pytest.mark.extended
def test_pause_succeeds_while_the_job_table_is_locked(engine: Engine, database_url: URL) -> None:
    with engine.begin() as other:
        other.exec_driver_sql("LOCK TABLE job")
        result = invoke("pause", "t", url=database_url)

    assert (result.code, result.out, result.err) == (0, "paused t\n", "")
