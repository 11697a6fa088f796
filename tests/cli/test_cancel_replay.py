"""The ``cancel`` and ``replay`` commands, and how they ask for confirmation."""

from __future__ import annotations

import getpass
import os
import re
import signal
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, func, text

from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.cli import actions
from tests.support.commands import Terminal, brooq_worker, invoke, render_url
from tests.support.incident import update_job
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row

MISSING_ID = UUID(int=7)


def test_cancel_by_id_needs_no_confirmation(engine: Engine, database_url: URL) -> None:
    ids = [*insert_jobs(engine, "pending"), *insert_jobs(engine, "processing"), *insert_jobs(engine, "done")]

    result = invoke("cancel", *map(str, [*ids, ids[0]]), url=database_url)

    assert (result.code, result.out, result.err) == (0, "canceled 2 jobs; 1 already finished\n", "")
    assert count_by_state(engine) == {"canceled": 2, "done": 1}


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


def test_cancel_by_state_spares_a_job_that_has_since_started(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    started, _ = insert_jobs(engine, "pending", count=2)

    def start_and_confirm(_description: str) -> bool:
        lease = {"claimed_at": func.now(), "locked_by": "w1", "locked_until": func.now()}
        update_job(engine, started, state="processing", attempts=1, **lease)
        return True

    monkeypatch.setattr(actions, "_confirm", start_and_confirm)

    assert invoke("cancel", "--state", "pending", url=engine.url).code == 0
    assert count_by_state(engine) == {"canceled": 1, "processing": 1}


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


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("cancel",), "pass either job IDs or filters such as --topic"),
        (("cancel", str(MISSING_ID), "--topic", "t"), "pass either job IDs or filters"),
        (("cancel", "--state", "done"), "only pending, failed and processing jobs can be canceled"),
        (("replay", "--topic", "t"), "only finished jobs can be replayed: pass --state dead, canceled or done"),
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


def test_replay_of_unfinished_job_fails(engine: Engine, database_url: URL) -> None:
    (pending,), (dead,) = insert_jobs(engine, "pending"), insert_jobs(engine, "dead")

    result = invoke("replay", str(pending), str(dead), str(MISSING_ID), url=database_url)

    assert result.code == 1
    assert result.out.startswith("replayed 1 job; 1 not replayable; 1 not found\n")
    assert "only done, dead and canceled jobs can be replayed" in result.err
    assert str(MISSING_ID) in result.err


@pytest.mark.extended
def test_cancel_and_replay_by_payload(engine: Engine, database_url: URL) -> None:
    for state in ("pending", "dead"):
        insert_jobs(engine, state, payload="'{\"order\": 7}'")
        insert_jobs(engine, state, payload="'{\"order\": 8}'")

    canceled = invoke("cancel", "--payload", "order=7", "--yes", url=database_url)
    replayed = invoke("replay", "--state", "dead", "--payload", "order=7", "--yes", url=database_url)

    assert (canceled.out, replayed.out) == ("canceled 1 job\n", "replayed 1 job\n")
    assert count_by_state(engine) == {"canceled": 1, "dead": 2, "pending": 2}


@pytest.mark.extended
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


@pytest.mark.extended
def test_idle_pipe_does_not_block(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    insert_jobs(engine, "pending")
    reader, writer = os.pipe()

    with os.fdopen(reader) as stdin, os.fdopen(writer, "w"):
        result = brooq_worker(
            "cancel", "--topic", "t", cwd=tmp_path, stdin=stdin, DATABASE_URL=render_url(database_url)
        )

    assert (result.code, count_by_state(engine)) == (2, {"pending": 1})
    assert "without a terminal" in result.error


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_replay_counts_cleared_payloads(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "done", meta="jsonb_build_object('payload_cleared', true)")

    result = invoke("replay", "--state", "done", "--yes", url=database_url)

    assert (result.code, result.out) == (0, "replayed 0 jobs; 1 payload cleared\n")
    assert invoke("replay", str(job_id), url=database_url).code == 1
