"""The commands for jobs with unusual data, locks and schemas, and in terminals and pipes."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import URL, Engine, text

from sqlalchemy_brooq.cli.options import database_engine
from tests.support.commands import Terminal, brooq_worker, invoke, invoke_json, render_url
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(("command", "message"), [("jobs", "no matching jobs"), ("stats", "no jobs are waiting")])
def test_empty_result_is_not_an_error(database_url: URL, command: str, message: str) -> None:
    result = invoke(command, url=database_url)

    assert (result.code, result.out) == (0, "")
    assert result.err.startswith(message)
    assert invoke_json(database_url, command) == []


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


def test_no_prepared_statements(database_url: URL) -> None:
    with database_engine(render_url(database_url), None) as engine, engine.connect() as connection:
        for _ in range(20):
            connection.execute(text("SELECT 1"))

        assert connection.scalar(text("SELECT count(*) FROM pg_prepared_statements")) == 0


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


def test_idle_pipe_does_not_block(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    insert_jobs(engine, "pending")
    reader, writer = os.pipe()

    with os.fdopen(reader) as stdin, os.fdopen(writer, "w"):
        result = brooq_worker(
            "cancel", "--topic", "t", cwd=tmp_path, stdin=stdin, DATABASE_URL=render_url(database_url)
        )

    assert (result.code, count_by_state(engine)) == (2, {"pending": 1})
    assert "without a terminal" in result.error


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


def test_replay_counts_cleared_payloads(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "done", meta="jsonb_build_object('payload_cleared', true)")

    result = invoke("replay", "--state", "done", "--yes", url=database_url)

    assert (result.code, result.out) == (0, "replayed 0 jobs; 1 payload cleared\n")
    assert invoke("replay", str(job_id), url=database_url).code == 1


def test_pause_succeeds_while_the_job_table_is_locked(engine: Engine, database_url: URL) -> None:
    with engine.begin() as other:
        other.exec_driver_sql("LOCK TABLE job")
        result = invoke("pause", "t", url=database_url)

    assert (result.code, result.out, result.err) == (0, "paused t\n", "")
