"""The ``jobs``, ``show``, ``stats``, ``cancel`` and ``replay`` commands."""

from __future__ import annotations

import getpass
import json
import os
import re
import shlex
import signal
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.cli.options import database_engine
from tests.support.catalogs import run_sql
from tests.support.commands import Terminal, brooq_worker, invoke, invoke_json, render_url
from tests.support.incident import insert_worker
from tests.support.processes import ROOT
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row

MISSING_ID = UUID(int=7)

# -- jobs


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


@pytest.mark.parametrize(("command", "message"), [("jobs", "no matching jobs"), ("stats", "no jobs are waiting")])
def test_empty_result_is_not_an_error(database_url: URL, command: str, message: str) -> None:
    result = invoke(command, url=database_url)

    assert (result.code, result.out) == (0, "")
    assert result.err.startswith(message)
    assert invoke_json(database_url, command) == []


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--limit", "0"), "0 is not in the range 1<=x<=1000000"),
        (("--limit", "9" * 30), "is not in the range"),
        (("--after", "12"), "--after: a job ID must be a UUID, got '12'"),
        (("--state", "cancelled"), "'cancelled' is not one of 'pending'"),
        (("--older-than", "30"), "'30' has no unit"),
        (("--older-than", "2h", "--newer-than", "1h"), "--older-than must be less than --newer-than"),
        (("--state", "pending", "--ended-within", "1h"), "applies only to finished jobs"),
        (("--topic", "\udcff"), "UTF-8"),
        (("--key", "\udcff"), "UTF-8"),
        (("--timeout", "soon"), "'soon' is not a duration"),
        (("--payload", "customer.id"), "expected PATH=VALUE"),
        (("--payload", "=42"), "a payload path must be names separated by dots"),
        (("--payload", "customer..id=42"), "a payload path must be names separated by dots"),
        (("--payload", "a=\udcff"), "UTF-8"),
        (("--payload", f"{'.'.join('a' * 33)}=1"), "at most 16 paths of 32 names"),
    ],
)
def test_jobs_rejects_invalid_option(database_url: URL, arguments: tuple[str, ...], message: str) -> None:
    result = invoke("jobs", *arguments, url=database_url)

    assert result.code == 2
    assert message in " ".join(result.err.split())


@pytest.mark.parametrize(
    ("options", "topics"),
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
def test_jobs_filters_by_payload(engine: Engine, database_url: URL, options: list[str], topics: str) -> None:
    payloads = {
        "a": {"customer": {"id": 42}},
        "b": {"customer": {"id": "42"}, "items": ["x"]},
        "c": {"customer": {"id": ""}, "note": "a=b' OR '1'='1"},
        "d": {"größe": "Ü %s :x", "is_new": True, "gone": None},
    }
    with engine.begin() as connection:
        brooq.enqueue_many(connection, [brooq.Job(topic, payload) for topic, payload in payloads.items()])

    jobs = invoke_json(database_url, "jobs", *(word for option in options for word in ("--payload", option)))

    assert "".join(sorted(job["topic"] for job in jobs)) == topics


# -- show


@pytest.mark.parametrize("updated_at", ["claimed_at - interval '16 ms'", "now() + interval '1 h'"])
def test_manually_finished_job_has_no_negative_durations(engine: Engine, database_url: URL, updated_at: str) -> None:
    (job_id,) = insert_jobs(engine, "processing")
    run_sql(engine, f"UPDATE job SET state = 'done', updated_at = {updated_at}")

    shown = invoke("show", str(job_id), url=database_url).out
    listed = invoke("jobs", url=database_url).out

    assert not re.search(r"\s[-+]\d|ready in", shown + listed)
    assert re.search(r"^state +done \(.* ago\)$", shown, re.MULTILINE)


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


def test_show_prints_lease(engine: Engine, database_url: URL) -> None:
    held, expired = insert_jobs(engine, "processing"), insert_jobs(engine, "processing", topic="x")
    run_sql(engine, "UPDATE job SET locked_until = now() + interval '1 day' WHERE topic = 't'")
    run_sql(engine, "UPDATE job SET locked_until = now() - interval '3 min' WHERE topic = 'x'")

    outputs = [invoke("show", str(job_id), url=database_url).out for (job_id,) in (held, expired)]

    assert all("worker       w1\n" in output and "processing (for 10m" in output for output in outputs)
    assert "(in 23h59m" in outputs[0]
    assert "(expired 3m" in outputs[1]


def test_show_no_payload(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "done", payload="'\"secret\"'", result="'\"secret\"'")

    assert invoke("show", str(job_id), url=database_url).out.count("secret") == 2
    for options in ((), ("--json",)):
        assert "secret" not in invoke("show", str(job_id), "--no-payload", *options, url=database_url).out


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


def test_show_missing_job(database_url: URL) -> None:
    result = invoke("show", str(MISSING_ID), url=database_url)

    assert result.code == 1
    assert result.error.startswith(f"no job has the id {MISSING_ID}: ")


def test_invalid_job_id(database_url: URL) -> None:
    for invalid in ("12", "", "\x1b[2J", "019aa000-0000-7000-8000-00000000000g"):
        for command in ("show", "cancel", "replay"):
            result = invoke(command, invalid, url=database_url)
            assert result.code == 2
            assert "a job ID must be a UUID" in result.err
            assert "\x1b" not in result.err


# -- stats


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


def test_thousands_of_topics(engine: Engine, database_url: URL) -> None:
    run_sql(engine, "INSERT INTO job (topic) SELECT 'topic-' || n FROM generate_series(1, 3000) n")

    assert len(invoke("stats", url=database_url).out.splitlines()) == 3_001
    assert len(invoke("jobs", "--limit", "2500", url=database_url).out.splitlines()) == 2_501


def test_json_keys_are_documented(engine: Engine, database_url: URL) -> None:
    reference = "".join((ROOT / f"docs/reference/{page}.md").read_text() for page in ("command-line", "http-api"))
    (job_id,) = insert_jobs(engine, "done")

    (stats,) = invoke_json(database_url, "stats")
    names = {*invoke_json(database_url, "show", str(job_id)), *stats, *stats["last_hour"]}

    assert sorted(name for name in names if f"`{name}`" not in reference) == []


# -- database and schema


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


def test_suggested_command_includes_schema(empty_database_url: URL) -> None:
    run_sql(create_engine(empty_database_url, poolclass=NullPool), """CREATE SCHEMA "o'brien's" """)

    error = invoke("jobs", "--schema", "o'brien's", url=empty_database_url).error
    executable, *migrate = shlex.split(error.split("`")[-2])

    assert executable == "brooq-worker"
    assert invoke(*migrate, url=empty_database_url).code == 0
    assert invoke("jobs", "--schema", "o'brien's", url=empty_database_url).code == 0


def test_missing_or_unreachable_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for command in ("jobs", "stats"):
        assert invoke(command).code == 2
        result = invoke(command, DATABASE_URL="postgresql://shop:S3cret-word@127.0.0.1:1/shop")
        assert result.code == 1
        assert "refused" in result.error
        assert "S3cret" not in result.err


def test_no_prepared_statements(database_url: URL) -> None:
    with database_engine(render_url(database_url), None) as engine, engine.connect() as connection:
        for _ in range(20):
            connection.execute(text("SELECT 1"))

        assert connection.scalar(text("SELECT count(*) FROM pg_prepared_statements")) == 0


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


# -- cancel and replay


def test_cancel_by_id_needs_no_confirmation(engine: Engine, database_url: URL) -> None:
    ids = [*insert_jobs(engine, "pending"), *insert_jobs(engine, "processing"), *insert_jobs(engine, "done")]

    result = invoke("cancel", *map(str, [*ids, ids[0]]), url=database_url)

    assert (result.code, result.out, result.err) == (0, "canceled 2 jobs; 1 already finished\n", "")
    assert count_by_state(engine) == {"canceled": 2, "done": 1}


def test_cancel_reports_missing_id(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "pending")

    result = invoke("cancel", str(MISSING_ID), str(job_id), url=database_url)

    assert result.code == 1
    assert result.out == "canceled 1 job; 1 not found\n"
    assert result.err.startswith(f"Error: no job has the id {MISSING_ID}: ")


def test_cancel_reports_locked_job(engine: Engine, database_url: URL, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "RETRY_DELAYS", ())
    ids = insert_jobs(engine, "pending", count=2)

    with engine.begin() as other:
        other.execute(text("SELECT id FROM job WHERE id = :id FOR UPDATE"), {"id": ids[0]})
        result = invoke("cancel", *map(str, ids), url=database_url)

    assert (result.code, result.out) == (1, "canceled 1 job; 1 locked\n")
    assert result.err.startswith("Error: skipped 1 job locked by other transactions")


@pytest.mark.parametrize(
    ("arguments", "description"),
    [
        (("cancel", "--topic", "t"), "cancel 4 jobs (3 pending, 1 processing)"),
        (("cancel", "--state", "pending"), "cancel 3 jobs (3 pending)"),
        (("replay", "--topic", "t", "--state", "dead"), "replay 2 jobs (2 dead)"),
    ],
)
def test_filter_without_terminal_requires_yes(
    engine: Engine, database_url: URL, arguments: tuple[str, ...], description: str
) -> None:
    insert_jobs(engine, "pending", count=3)
    insert_jobs(engine, "processing")
    insert_jobs(engine, "dead", count=2)
    before = count_by_state(engine)

    result = invoke(*arguments, url=database_url)

    assert result.code == 2
    assert result.error == f"cannot ask for confirmation without a terminal: use --yes to {description}"
    assert count_by_state(engine) == before


def test_confirmation_from_pipe(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "dead", count=2)
    arguments = ("replay", "--state", "dead")

    no = invoke(*arguments, url=database_url, stdin="n\n")
    assert (no.code, no.err) == (1, "Replay 2 jobs (2 dead)? n\nError: nothing was changed\n")
    assert count_by_state(engine) == {"dead": 2}

    yes = invoke(*arguments, url=database_url, stdin="y\n")
    assert (yes.code, yes.out, yes.err) == (0, "replayed 2 jobs\n", "Replay 2 jobs (2 dead)? y\n")
    assert count_by_state(engine) == {"dead": 2, "pending": 2}


def test_cancel_and_replay_by_payload(engine: Engine, database_url: URL) -> None:
    for state in ("pending", "dead"):
        insert_jobs(engine, state, payload="'{\"order\": 7}'")
        insert_jobs(engine, state, payload="'{\"order\": 8}'")

    canceled = invoke("cancel", "--payload", "order=7", "--yes", url=database_url)
    replayed = invoke("replay", "--state", "dead", "--payload", "order=7", "--yes", url=database_url)

    assert (canceled.out, replayed.out) == ("canceled 1 job\n", "replayed 1 job\n")
    assert count_by_state(engine) == {"canceled": 1, "dead": 2, "pending": 2}


def test_confirmation_excludes_replayed_jobs(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "dead", count=3)
    insert_jobs(engine, "done")
    arguments = ("replay", "--topic", "t", "--state", "dead")
    assert invoke(*arguments, "--yes", url=database_url).code == 0

    none = invoke(*arguments, url=database_url)
    insert_jobs(engine, "dead", count=2)
    some = invoke(*arguments, url=database_url, stdin="y\n")

    assert (none.code, none.out, none.err) == (0, "replayed 0 jobs; 3 already replayed\n", "")
    assert some.err == "Replay 2 jobs (2 dead; 3 more already replayed)? y\n"
    assert (some.code, some.out) == (0, "replayed 2 jobs; 3 already replayed\n")
    assert count_by_state(engine) == {"dead": 5, "done": 1, "pending": 5}


@pytest.mark.slow
def test_idle_pipe_does_not_block(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    insert_jobs(engine, "pending")
    reader, writer = os.pipe()

    with os.fdopen(reader) as stdin, os.fdopen(writer, "w"):
        result = brooq_worker(
            "cancel", "--topic", "t", cwd=tmp_path, stdin=stdin, DATABASE_URL=render_url(database_url)
        )

    assert (result.code, count_by_state(engine)) == (2, {"pending": 1})
    assert "without a terminal" in result.error


def test_yes_skips_confirmation(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "pending", count=3)
    insert_jobs(engine, "pending", topic="other")
    insert_jobs(engine, "dead", count=2)

    canceled = invoke("cancel", "--topic", "t", "--yes", url=database_url)
    replayed = invoke("replay", "--state", "dead", "-y", url=database_url)
    again = invoke("replay", "--state", "dead", "-y", url=database_url)
    none = invoke("cancel", "--topic", "nowhere", url=database_url)

    assert (canceled.code, canceled.out) == (0, "canceled 3 jobs\n")
    assert (replayed.code, replayed.out) == (0, "replayed 2 jobs\n")
    assert (again.code, again.out) == (0, "replayed 0 jobs; 2 already replayed\n")
    assert (none.code, none.out) == (0, "canceled 0 jobs\n")
    assert count_by_state(engine) == {"canceled": 3, "pending": 3, "dead": 2}


@pytest.mark.slow
def test_terminal_shows_prompt_and_progress(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    insert_jobs(engine, "pending", count=1_200)
    variables: dict[str, Any] = {"DATABASE_URL": render_url(database_url)}

    for reply, code, message in (("n\n", 1, "Error: nothing was changed"), ("y\n", 0, "canceled 1,200 jobs")):
        with Terminal("cancel", "--topic", "t", cwd=tmp_path, **variables) as terminal:
            terminal.wait_for("Cancel 1,200 jobs (1,200 pending)? [y/N]: ")
            assert count_by_state(engine) == {"pending": 1_200}
            terminal.send(reply)
            assert terminal.wait() == code
        assert message in terminal.text
    assert re.search(r"canceling  \[#+\]  1200/1200", terminal.text)
    assert count_by_state(engine) == {"canceled": 1_200}


@pytest.mark.slow
def test_ctrl_c_reports_partial_result(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    ids = sorted(insert_jobs(engine, "pending", count=600))

    with engine.begin() as other:
        other.execute(text("SELECT id FROM job WHERE id = :id FOR UPDATE"), {"id": ids[0]})
        with Terminal("cancel", "--topic", "t", "-y", cwd=tmp_path, DATABASE_URL=render_url(database_url)) as terminal:
            terminal.wait_for("599/600")
            assert count_by_state(engine)["canceled"] == 599
            terminal.process.send_signal(signal.SIGINT)
            assert terminal.wait() == 1
    assert "so far: canceled 599 jobs" in terminal.text
    assert "Aborted!" in terminal.text


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("cancel",), "pass either job IDs or filters such as --topic"),
        (("replay", "--yes"), "pass either job IDs or filters"),
        (("cancel", str(MISSING_ID), "--topic", "t"), "pass either job IDs or filters"),
        (("cancel", "--state", "done"), "only pending, failed and processing jobs can be canceled"),
        (("cancel", "--ended-within", "1h"), "only pending, failed and processing jobs can be canceled"),
        (("replay", "--topic", "t"), "only finished jobs can be replayed: pass --state dead, canceled or done"),
        (("replay", "--state", "dead", "--state", "failed"), "only finished jobs can be replayed"),
        (("replay", "--ended-within", "1h", "--yes"), "only finished jobs can be replayed: pass --state dead"),
    ],
)
def test_usage_error_changes_nothing(
    engine: Engine, database_url: URL, arguments: tuple[str, ...], message: str
) -> None:
    insert_jobs(engine, "pending")
    insert_jobs(engine, "dead")

    result = invoke(*arguments, url=database_url)

    assert result.code == 2
    assert message in result.err
    assert count_by_state(engine) == {"pending": 1, "dead": 1}


def test_replay_by_id_prints_new_id(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "canceled")

    first = invoke("replay", str(job_id), url=database_url)
    second = invoke("replay", str(job_id), url=database_url)

    new = UUID(first.out.split()[-1])
    assert first.out == f"replayed 1 job\n{job_id} replayed as {new}\n"
    assert second.out == f"replayed 0 jobs; 1 already replayed\n{job_id} already replayed as {new}\n"
    assert (first.code, second.code) == (0, 0)
    meta = {"replays": str(job_id), "continues": [str(job_id)], "enqueued": {"by": getpass.getuser()}}
    assert job_row(engine, new)["meta"] == meta


def test_id_may_be_padded(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    pasted = f" {job_id} \n"

    assert invoke("show", pasted, url=database_url).out.split()[:2] == ["id", str(job_id)]
    assert invoke("cancel", pasted, url=database_url).out == "canceled 1 job\n"
    assert invoke("replay", pasted, url=database_url).out.startswith(f"replayed 1 job\n{job_id} replayed as ")


def test_replay_counts_cleared_payloads(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "done", meta="jsonb_build_object('payload_cleared', true)")

    result = invoke("replay", "--state", "done", "--yes", url=database_url)

    assert (result.code, result.out) == (0, "replayed 0 jobs; 1 payload cleared\n")
    assert invoke("replay", str(job_id), url=database_url).code == 1


def test_show_reports_dropped_result(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "done", meta="jsonb_build_object('result_dropped', true)")

    assert "could not be stored" in invoke("show", str(job_id), url=database_url).out


def test_replay_of_unfinished_job_fails(engine: Engine, database_url: URL) -> None:
    (pending,), (dead,) = insert_jobs(engine, "pending"), insert_jobs(engine, "dead")

    result = invoke("replay", str(pending), str(dead), str(MISSING_ID), url=database_url)

    assert result.code == 1
    assert result.out.startswith("replayed 1 job; 1 not replayable; 1 not found\n")
    assert "only done, dead and canceled jobs can be replayed" in result.err
    assert str(MISSING_ID) in result.err


# -- pause and resume


def test_pause_warns_about_an_unknown_topic(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "pending", topic="email.send", available_at="now() + interval '1 h'")
    insert_worker(engine)

    result = invoke("pause", "email.sned", url=database_url)

    assert (result.code, result.out) == (0, "paused email.sned\n")
    assert result.err == "Warning: no live worker or waiting job has this topic, did you mean email.send?\n"
    assert [invoke("pause", topic, url=database_url).err for topic in ("email.send", "t")] == ["", ""]


@pytest.mark.slow
def test_pause_succeeds_while_the_job_table_is_locked(engine: Engine, database_url: URL) -> None:
    with engine.begin() as other:
        other.exec_driver_sql("LOCK TABLE job")
        result = invoke("pause", "t", url=database_url)

    assert (result.code, result.out, result.err) == (0, "paused t\n", "")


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
