"""What is printed: no text steers a terminal, everything fits it, and a reader who goes away is no traceback."""

from __future__ import annotations

import subprocess
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import URL, Engine

from sqlalchemy_brooq.cli.output import brief, cut, exact, safe, width
from tests.support.commands import COMMAND, Terminal, brooq_worker, environment, invoke, parsed, render_url
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT

HOSTILE = "\x1b[2J\x1b]0;gone\x07 \x9b31m red\r\n\x7f \u202eabc"


def test_no_text_in_the_database_steers_the_terminal_or_breaks_a_line(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "dead")
    with engine.begin() as connection:
        columns = ("topic", "locked_by", "last_error", "idempotency_key")
        connection.exec_driver_sql(
            f"UPDATE job SET payload = jsonb_build_object('k', %(t)s::text), meta = jsonb_build_object('replays',"
            f" %(t)s::text), {', '.join(f'{one} = %(t)s' for one in columns)}",
            {"t": HOSTILE},
        )
    shows = ("--with", "error", "--with", "key", "--with", "payload")

    for arguments in (("jobs", *shows), ("show", str(job_id)), ("stats",), ("check",)):
        answer = invoke(*arguments, url=database_url)
        assert answer.code == 0, answer
        assert all(line.isprintable() for line in answer.out.split("\n")), answer.out
    assert len(invoke("jobs", *shows, url=database_url).out.splitlines()) == 2 + 3
    assert parsed(database_url, "jobs")[0]["topic"] == HOSTILE


def test_a_table_fits_a_terminal_and_nothing_is_cut_in_a_pipe(
    engine: Engine, database_url: URL, tmp_path: Path
) -> None:
    long = "report." + "long-" * 20 + "topic"
    insert_jobs(engine, "processing", topic=long, last_error=f"'{'x' * 500}'")
    address: dict[str, Any] = {"DATABASE_URL": render_url(database_url)}

    assert long in invoke("jobs", url=database_url).out
    with Terminal("jobs", "--with", "error", cwd=tmp_path, **address) as terminal:
        assert terminal.ends() == 0
    assert max(map(len, terminal.text.splitlines())) == 80
    assert "report.long-long..." in terminal.text
    with Terminal("stats", cwd=tmp_path, columns=40, **address) as terminal:
        assert terminal.ends() == 0
    assert "\x1b" not in terminal.text


@pytest.mark.slow
@pytest.mark.parametrize(("name", "value"), [("LC_ALL", "C"), ("PYTHONIOENCODING", "latin-1")])
def test_any_text_can_be_printed_in_any_locale(
    engine: Engine, database_url: URL, tmp_path: Path, name: str, value: str
) -> None:
    insert_jobs(engine, "pending", topic="日本", payload="'\"日本\"'")
    variables: dict[str, Any] = {"DATABASE_URL": render_url(database_url), name: value}

    answer = brooq_worker("jobs", "--with", "payload", cwd=tmp_path, **variables)

    assert (answer.code, answer.err) == (0, "")
    assert len(answer.out.splitlines()) == 3


@pytest.mark.slow
def test_a_reader_that_goes_away_is_no_traceback(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    insert_jobs(engine, "pending", count=5_000)

    for more in ("", "--json"):
        done = subprocess.run(
            ["bash", "-c", f'"$@" jobs --limit 5000 {more} | head -1', "-", *COMMAND],
            cwd=tmp_path,
            env=environment({"DATABASE_URL": render_url(database_url)}),
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
        assert done.stderr == ""
        assert len(done.stdout.splitlines()) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "code", "said"),
    [
        ('"$@" stats > /dev/full', 1, "Error: the answer can't be written: No space left on device\n"),
        ('"$@" --help > /dev/full', 1, "Error: the answer can't be written: No space left on device\n"),
        ('"$@" jobs >&-', 0, ""),
        ('mkdir gone && cd gone && rmdir ../gone && "$@" stats', 0, ""),
    ],
)
def test_a_full_disk_a_closed_stdout_and_a_folder_that_is_gone_are_no_traceback(
    engine: Engine, database_url: URL, tmp_path: Path, script: str, code: int, said: str
) -> None:
    insert_jobs(engine, "pending")

    answer = brooq_worker(
        cwd=tmp_path, command=("bash", "-c", script, "-", *COMMAND), DATABASE_URL=render_url(database_url)
    )

    assert (answer.code, answer.err) == (code, said)


def test_what_is_printed_is_measured_in_columns() -> None:
    assert (width("ab"), width("日本"), width("e\u0301")) == (2, 4, 1)
    assert (cut("abcdef", 6), cut("abcdefg", 6), cut("日本語日本", 6)) == ("abcdef", "abc...", "日...")
    assert safe("a\x7f\x1b\u202e\n") == r"a\u007f\u001b\u202e\n"
    assert safe("\udcff") == r"\udcff"


def test_durations_are_printed_in_the_units_that_matter() -> None:
    spans = [
        timedelta(milliseconds=1_234),
        timedelta(seconds=59),
        timedelta(hours=2, seconds=5),
        timedelta(days=3, hours=4),
    ]

    assert [brief(one) for one in [timedelta(0), *spans]] == ["0s", "1s", "59s", "2h", "3d"]
    assert [exact(one) for one in [timedelta(0), *spans]] == ["0s", "1.234s", "59s", "2h", "3d4h"]
