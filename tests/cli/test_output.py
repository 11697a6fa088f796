"""Command output with control characters, in terminals, and to pipes and files that fail."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import URL, Engine

from tests.support.commands import COMMAND, Terminal, brooq_worker, environment, invoke, invoke_json, render_url
from tests.support.incident import insert_worker
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT

CONTROL_CHARACTERS = "\x1b[2J\x1b]0;gone\x07 \x9b31m red\r\n\x7f \u202eabc"


def test_control_characters_are_escaped(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "dead")
    with engine.begin() as connection:
        columns = ("topic", "locked_by", "last_error", "idempotency_key")
        connection.exec_driver_sql(
            f"UPDATE job SET payload = jsonb_build_object('k', %(t)s::text), meta = jsonb_build_object('replays',"
            f" %(t)s::text), {', '.join(f'{name} = %(t)s' for name in columns)}",
            {"t": CONTROL_CHARACTERS},
        )
    fields = ("--with", "error", "--with", "key", "--with", "payload")

    for arguments in (("jobs", *fields), ("show", str(job_id)), ("stats",), ("check",)):
        result = invoke(*arguments, url=database_url)
        assert result.code == 0, result
        assert all(line.isprintable() for line in result.out.split("\n")), result.out
    assert len(invoke("jobs", *fields, url=database_url).out.splitlines()) == 2 + 3
    assert invoke_json(database_url, "jobs")[0]["topic"] == CONTROL_CHARACTERS


@pytest.mark.extended
def test_table_is_truncated_only_in_terminal(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    long = "report." + "long-" * 20 + "topic"
    insert_worker(engine, "w1")
    insert_jobs(engine, "processing", topic=long, last_error=f"'{'x' * 500}'")
    variables: dict[str, Any] = {"DATABASE_URL": render_url(database_url)}

    assert long in invoke("jobs", url=database_url).out
    with Terminal("jobs", "--with", "error", cwd=tmp_path, **variables) as terminal:
        assert terminal.wait() == 0
    assert max(map(len, terminal.text.splitlines())) == 80
    assert "report.long-lo..." in terminal.text
    with Terminal("stats", cwd=tmp_path, columns=40, **variables) as terminal:
        assert terminal.wait() == 0
    assert "\x1b" not in terminal.text


@pytest.mark.extended
def test_broken_pipe_is_silent(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    insert_jobs(engine, "pending", count=5_000)

    for option in ("", "--json"):
        result = subprocess.run(
            ["bash", "-c", f'"$@" jobs --limit 5000 {option} | head -1', "-", *COMMAND],
            cwd=tmp_path,
            env=environment({"DATABASE_URL": render_url(database_url)}),
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
        assert result.stderr == ""
        assert len(result.stdout.splitlines()) == 1


@pytest.mark.extended
def test_full_disk_is_reported(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    insert_jobs(engine, "pending")

    result = brooq_worker(
        cwd=tmp_path,
        command=("bash", "-c", '"$@" stats > /dev/full', "-", *COMMAND),
        DATABASE_URL=render_url(database_url),
    )

    assert (result.code, result.err) == (1, "Error: No space left on device\n")
