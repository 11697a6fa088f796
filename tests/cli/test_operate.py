"""``brooq-worker cancel`` and ``replay``: counts, questions, exit codes, and how they are broken off."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, text

from sqlalchemy_brooq.admin import bulk
from tests.support.commands import Terminal, brooq_worker, invoke, render_url
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row

NOWHERE = UUID(int=7)


def test_jobs_are_canceled_by_their_ids_without_a_question(engine: Engine, database_url: URL) -> None:
    ids = [*insert_jobs(engine, "pending"), *insert_jobs(engine, "processing"), *insert_jobs(engine, "done")]

    answer = invoke("cancel", *map(str, [*ids, ids[0]]), url=database_url)

    assert (answer.code, answer.out, answer.err) == (0, "canceled 2 jobs; 1 over already\n", "")
    assert count_by_state(engine) == {"canceled": 2, "done": 1}


def test_a_job_that_was_not_found_is_named_and_the_others_are_canceled(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "pending")

    answer = invoke("cancel", str(NOWHERE), str(job_id), url=database_url)

    assert answer.code == 1
    assert answer.out == "canceled 1 job; 1 not found\n"
    assert answer.err.startswith(f"Error: no job has the id {NOWHERE}: ")


def test_a_job_that_somebody_holds_is_a_failure(
    engine: Engine, database_url: URL, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "RETRY_DELAYS", ())
    ids = insert_jobs(engine, "pending", count=2)

    with engine.begin() as consumer:
        consumer.execute(text("SELECT id FROM job WHERE id = :id FOR UPDATE"), {"id": ids[0]})
        answer = invoke("cancel", *map(str, ids), url=database_url)

    assert (answer.code, answer.out) == (1, "canceled 1 job; 1 held by others\n")
    assert answer.err.startswith("Error: 1 job held by transactions of others")


@pytest.mark.parametrize(
    ("arguments", "would"),
    [
        (("cancel", "--topic", "t"), "cancel 4 jobs (3 pending, 1 processing)"),
        (("cancel", "--state", "pending"), "cancel 3 jobs (3 pending)"),
        (("replay", "--topic", "t", "--state", "dead"), "replay 2 jobs (2 dead)"),
    ],
)
def test_what_a_filter_means_is_counted_and_left_alone_where_nobody_can_be_asked(
    engine: Engine, database_url: URL, arguments: tuple[str, ...], would: str
) -> None:
    insert_jobs(engine, "pending", count=3)
    insert_jobs(engine, "processing")
    insert_jobs(engine, "dead", count=2)
    before = count_by_state(engine)

    answer = invoke(*arguments, url=database_url)

    assert answer.code == 2
    assert (
        answer.error
        == f"this would {would}, and there is no terminal to confirm it in: nothing was changed; use --yes to confirm"
    )
    assert count_by_state(engine) == before


def test_an_answer_may_be_piped_in(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "dead", count=2)
    arguments = ("replay", "--state", "dead")

    no = invoke(*arguments, url=database_url, stdin="n\n")
    assert (no.code, no.err) == (1, "Replay 2 jobs (2 dead)? n\nError: nothing was changed\n")
    assert count_by_state(engine) == {"dead": 2}

    yes = invoke(*arguments, url=database_url, stdin="y\n")
    assert (yes.code, yes.out, yes.err) == (0, "replayed 2 jobs\n", "Replay 2 jobs (2 dead)? y\n")
    assert count_by_state(engine) == {"dead": 2, "pending": 2}


def test_jobs_are_canceled_and_replayed_by_their_payload(engine: Engine, database_url: URL) -> None:
    for state in ("pending", "dead"):
        insert_jobs(engine, state, payload="'{\"order\": 7}'")
        insert_jobs(engine, state, payload="'{\"order\": 8}'")

    canceled = invoke("cancel", "--payload", "order=7", "--yes", url=database_url)
    replayed = invoke("replay", "--state", "dead", "--payload", "order=7", "--yes", url=database_url)

    assert (canceled.out, replayed.out) == ("canceled 1 job\n", "replayed 1 job\n")
    assert count_by_state(engine) == {"canceled": 1, "dead": 2, "pending": 2}


def test_a_question_counts_only_what_was_not_replayed_before(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "dead", count=3)
    insert_jobs(engine, "done")
    arguments = ("replay", "--topic", "t", "--state", "dead")
    assert invoke(*arguments, "--yes", url=database_url).code == 0

    none = invoke(*arguments, url=database_url)
    insert_jobs(engine, "dead", count=2)
    some = invoke(*arguments, url=database_url, stdin="y\n")

    assert (none.code, none.out, none.err) == (0, "replayed 0 jobs; 3 replayed before\n", "")
    assert some.err == "Replay 2 jobs (2 dead; 3 more replayed before)? y\n"
    assert (some.code, some.out) == (0, "replayed 2 jobs; 3 replayed before\n")
    assert count_by_state(engine) == {"dead": 5, "done": 1, "pending": 5}


@pytest.mark.slow
def test_a_pipe_that_says_nothing_is_not_waited_for(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    insert_jobs(engine, "pending")
    silent, writer = os.pipe()

    with os.fdopen(silent) as stdin, os.fdopen(writer, "w"):
        answer = brooq_worker(
            "cancel", "--topic", "t", cwd=tmp_path, stdin=stdin, DATABASE_URL=render_url(database_url)
        )

    assert (answer.code, count_by_state(engine)) == (2, {"pending": 1})
    assert "no terminal to confirm" in answer.error


@pytest.mark.slow
def test_an_answer_in_no_known_encoding_is_a_no(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    insert_jobs(engine, "pending")
    (tmp_path / "answer").write_bytes(b"\xff\n")

    with (tmp_path / "answer").open() as stdin:
        answer = brooq_worker(
            "cancel",
            "--topic",
            "t",
            cwd=tmp_path,
            stdin=stdin,
            DATABASE_URL=render_url(database_url),
            PYTHONIOENCODING="utf-8:strict",
        )

    assert (answer.code, count_by_state(engine)) == (1, {"pending": 1})
    assert answer.err.endswith("Error: nothing was changed\n")


def test_with_yes_a_filter_needs_no_question(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "pending", count=3)
    insert_jobs(engine, "pending", topic="other")
    insert_jobs(engine, "dead", count=2)

    canceled = invoke("cancel", "--topic", "t", "--yes", url=database_url)
    replayed = invoke("replay", "--state", "dead", "-y", url=database_url)
    again = invoke("replay", "--state", "dead", "-y", url=database_url)
    none = invoke("cancel", "--topic", "nowhere", url=database_url)

    assert (canceled.code, canceled.out) == (0, "canceled 3 jobs\n")
    assert (replayed.code, replayed.out) == (0, "replayed 2 jobs\n")
    assert (again.code, again.out) == (0, "replayed 0 jobs; 2 replayed before\n")
    assert (none.code, none.out) == (0, "canceled 0 jobs\n")
    assert count_by_state(engine) == {"canceled": 3, "pending": 3, "dead": 2}


@pytest.mark.slow
def test_in_a_terminal_one_is_asked_and_sees_the_work_go_on(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    insert_jobs(engine, "pending", count=1_200)
    address: dict[str, Any] = {"DATABASE_URL": render_url(database_url)}

    for answer, code, said in (("n\n", 1, "Error: nothing was changed"), ("y\n", 0, "canceled 1,200 jobs")):
        with Terminal("cancel", "--topic", "t", cwd=tmp_path, **address) as terminal:
            terminal.shows("Cancel 1,200 jobs (1,200 pending)? [y/N]: ")
            assert count_by_state(engine) == {"pending": 1_200}
            terminal.types(answer)
            assert terminal.ends() == code
        assert said in terminal.text
    assert re.search(r"canceling  \[#+\]  1200/1200", terminal.text)
    assert count_by_state(engine) == {"canceled": 1_200}


def test_ctrl_c_breaks_it_off_between_two_slices_and_says_how_far_it_came(
    engine: Engine, database_url: URL, tmp_path: Path
) -> None:
    ids = sorted(insert_jobs(engine, "pending", count=600))

    with engine.begin() as consumer:
        consumer.execute(text("SELECT id FROM job WHERE id = :id FOR UPDATE"), {"id": ids[0]})
        with Terminal("cancel", "--topic", "t", "-y", cwd=tmp_path, DATABASE_URL=render_url(database_url)) as terminal:
            terminal.shows("599/600")
            assert count_by_state(engine)["canceled"] == 599
            terminal.process.send_signal(signal.SIGINT)
            assert terminal.ends() == 1
    assert "so far: canceled 599 jobs" in terminal.text
    assert "Aborted!" in terminal.text


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("cancel",), "select the jobs to cancel: by their ids, or by options such as --topic"),
        (("replay", "--yes"), "select the jobs to replay"),
        (("cancel", str(NOWHERE), "--topic", "t"), "give the ids of jobs, or options that say which, but not both"),
        (("cancel", "--state", "done"), "a job that has ended can't be canceled"),
        (("cancel", "--ended-within", "1h"), "a job that has ended can't be canceled"),
        (("replay", "--topic", "t"), "only jobs that have ended can be replayed: give --state dead, canceled or done"),
        (("replay", "--state", "dead", "--state", "failed"), "only jobs that have ended can be replayed"),
        (("replay", "--ended-within", "1h", "--yes"), "only jobs that have ended can be replayed: give --state dead"),
    ],
)
def test_wrong_usage_changes_nothing(engine: Engine, database_url: URL, arguments: tuple[str, ...], said: str) -> None:
    insert_jobs(engine, "pending")
    insert_jobs(engine, "dead")

    answer = invoke(*arguments, url=database_url)

    assert answer.code == 2
    assert said in answer.err
    assert count_by_state(engine) == {"pending": 1, "dead": 1}


def test_a_replay_by_id_tells_the_new_id(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "canceled")

    first = invoke("replay", str(job_id), url=database_url)
    second = invoke("replay", str(job_id), url=database_url)

    new = UUID(first.out.split()[-1])
    assert first.out == f"replayed 1 job\n{job_id} is replayed as {new}\n"
    assert second.out == f"replayed 0 jobs; 1 replayed before\n{job_id} had been replayed as {new}\n"
    assert (first.code, second.code) == (0, 0)
    assert job_row(engine, new)["meta"] == {"replays": str(job_id)}


def test_an_id_may_have_spaces_around_it(engine: Engine, database_url: URL) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    pasted = f" {job_id} \n"

    assert invoke("show", pasted, url=database_url).out.split()[:2] == ["id", str(job_id)]
    assert invoke("cancel", pasted, url=database_url).out == "canceled 1 job\n"
    assert invoke("replay", pasted, url=database_url).out.startswith(f"replayed 1 job\n{job_id} is replayed as ")


def test_a_replay_of_what_is_not_over_is_a_failure(engine: Engine, database_url: URL) -> None:
    (pending,), (dead,) = insert_jobs(engine, "pending"), insert_jobs(engine, "dead")

    answer = invoke("replay", str(pending), str(dead), str(NOWHERE), url=database_url)

    assert answer.code == 1
    assert answer.out.startswith("replayed 1 job; 1 left alone, not over; 1 not found\n")
    assert "only a job that is done, dead or canceled can be replayed" in answer.err
    assert str(NOWHERE) in answer.err
