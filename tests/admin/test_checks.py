"""The doctor: each fault is brought about on a server, found, and gone once the advice was followed."""

from __future__ import annotations

import json
import re
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, text

from sqlalchemy_brooq.admin import checks as doctor
from sqlalchemy_brooq.admin import checks as server
from sqlalchemy_brooq.admin.checks import Level, run_checks
from sqlalchemy_brooq.models import REVISION
from tests.support.catalogs import run_sql
from tests.support.checks import found, the_problem
from tests.support.clocks import WRONG_CLOCK
from tests.support.commands import brooq_worker, command_after, invoke, render_url
from tests.support.doc_pages import read_table
from tests.support.processes import ROOT
from tests.support.proxies import deaf
from tests.support.rows import insert_jobs

pytestmark = pytest.mark.usefixtures("quick_echo")


# -- nothing is wrong


def test_a_database_with_nothing_wrong_needs_nobody(engine: Engine) -> None:
    findings = list(run_checks(engine, topics=frozenset({"t"})))

    assert {one.level for one in findings} == {Level.OK}
    assert [one.check for one in findings] == [
        *("database", "version", "clock", "schema", "indexes", "rights", "topics"),
        *("ready jobs", "leases"),
        *("autovacuum", "dead rows", "old transactions", "wake-up"),
    ]


def test_the_command_says_what_is_fine_and_what_it_did_not_look_at(database_url: URL) -> None:
    answer = invoke("check", url=database_url)
    rows = json.loads(invoke("check", "--json", url=database_url).out)

    assert (answer.code, answer.err) == (0, "")
    assert re.search(rf"^ok       schema: the table job is at revision {REVISION}$", answer.out, re.MULTILINE)
    assert re.search(r"^note     topics: not looked at: give MODULE:QUEUE", answer.out, re.MULTILINE)
    assert [row["check"] for row in rows][:3] == ["database", "version", "clock"]
    assert {frozenset(row) for row in rows} == {frozenset({"check", "level", "text", "advice"})}


def test_the_reference_has_every_check(engine: Engine) -> None:
    checks = [f"`{one.check}`" for one in run_checks(engine)]

    assert [row[0] for row in read_table(ROOT / "docs/reference/command-line.md", "check")] == checks


def test_nothing_is_written(engine: Engine, database_url: URL) -> None:
    run_sql(engine, f'ALTER DATABASE "{database_url.database}" SET default_transaction_read_only = on')
    read_only = create_engine(database_url, poolclass=NullPool)

    assert [one.check for one in found(read_only, topics=frozenset())] == ["database"]


# -- the server


def test_a_server_that_can_not_be_reached_is_all_that_is_said() -> None:
    answer = invoke("check", DATABASE_URL="postgresql://shop:S3cret-word@127.0.0.1:1/shop")

    assert answer.code == 1
    assert answer.out.startswith("problem  database: can't be reached: ")
    assert "-> check that the server runs" in answer.out
    assert "S3cret" not in answer.out + answer.err


def test_a_database_that_is_read_only(engine: Engine, database_url: URL) -> None:
    run_sql(engine, f'ALTER DATABASE "{database_url.database}" SET default_transaction_read_only = on')
    read_only = create_engine(database_url, poolclass=NullPool)

    assert "default_transaction_read_only is on" in the_problem(read_only, "database").text


def test_a_server_of_another_version(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as old:
        old.setattr(server, "OLDEST", 99)
        assert "is too old: sqlalchemy-brooq needs 99 or newer" in the_problem(engine, "version").text
    monkeypatch.setattr(server, "NEWEST", 13)
    (finding,) = found(engine, "version")
    assert (finding.level, finding.advice) == (Level.NOTE, ())


@pytest.mark.slow
@pytest.mark.parametrize(("shift", "said"), [(600, "ahead of"), (-600, "behind")])
def test_a_host_with_a_wrong_clock(database_url: URL, tmp_path: Path, shift: int, said: str) -> None:
    wrong = command_after(WRONG_CLOCK.format(shift=shift))

    answer = brooq_worker("check", cwd=tmp_path, command=wrong, DATABASE_URL=render_url(database_url))

    assert answer.code == 1
    pattern = rf"^problem  clock: this host's clock is (599|600)\.\d s {said} the server's"
    assert re.search(pattern, answer.out, re.MULTILINE)
    assert "NTP" in answer.out


def test_a_pooler_that_lets_no_notification_through(database_url: URL) -> None:
    with deaf(database_url) as url:
        engine = create_engine(url, poolclass=NullPool)

        assert "set QUEUE_WAKEUP=poll" in the_problem(engine, "wake-up").advice[0]
        assert found(engine, "wake-up", wakeup="poll") == []


def test_the_settings_of_the_environment_count(database_url: URL) -> None:
    with deaf(database_url) as url:
        assert invoke("check", url=url).code == 1
        assert invoke("check", url=url, QUEUE_WAKEUP="poll").code == 0
    assert invoke("check", url=database_url, QUEUE_WAKEUP="perhaps").code == 2


# -- the work


def test_jobs_that_nobody_serves(engine: Engine) -> None:
    insert_jobs(engine, "pending", topic="served")
    insert_jobs(engine, "pending", topic="lonely; rm -rf ~", count=3)
    insert_jobs(engine, "done", topic="history")

    problem = the_problem(engine, "topics", topics=frozenset({"served"}))

    assert "3 jobs of it ready, 0 scheduled" in problem.text
    assert problem.advice[-1] == "if nobody wants them: brooq-worker cancel --topic 'lonely; rm -rf ~'"
    assert len(found(engine, "topics", topics=frozenset())) == 2


@pytest.mark.parametrize("topic", ["mail.sned", "Mail Send", "mail.send\n", "o'mail\\.send\x1b", "éßmail.send\t😀"])
def test_a_misspelled_topic_is_corrected_by_the_advice(engine: Engine, topic: str) -> None:
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic) VALUES (:topic)"), {"topic": topic})
    served = frozenset({"bank", "mail.send"})

    problem = the_problem(engine, "topics", topics=served)

    assert problem.text.endswith("; did you mean mail.send?")
    assert all(line.isprintable() for line in (problem.text, *problem.advice))
    assert any("register a handler" in step for step in problem.advice) == (topic == "mail.sned")
    command = problem.advice[-1].partition("--topic ")[2]
    assert subprocess.check_output(["bash", "-c", f"printf %s {command}"], env={"LC_ALL": "C.UTF-8"}).decode() == topic
    with engine.begin() as connection:
        connection.exec_driver_sql(problem.advice[-2].partition(": ")[2])
    assert found(engine, "topics", topics=served) == []


def test_a_topic_like_no_other_is_not_guessed(engine: Engine) -> None:
    insert_jobs(engine, "pending", topic="card.charge")

    problem = the_problem(engine, "topics", topics=frozenset({"mail.send"}))

    assert "did you mean" not in problem.text
    assert "SQL reference" in problem.advice[1]


def test_thousands_of_topics_that_nobody_serves_are_a_few_lines(engine: Engine) -> None:
    run_sql(engine, "INSERT INTO job (topic) SELECT 'topic-' || n FROM generate_series(1, 3000) n")

    findings = found(engine, "topics", topics=frozenset())

    assert len(findings) == 11
    assert "2990 more topics" in findings[-1].text


PROGRAM = """
import sqlalchemy_brooq as brooq
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

mail = brooq.Queue(create_engine("{url}"), brooq.Config(wakeup="poll"))
mail.register("mail", lambda claim: None)
bank = brooq.Queue(create_async_engine("{url}"))
bank.register("bank", lambda claim: None)
"""


@pytest.mark.slow
def test_the_queues_of_a_program_are_checked_on_their_own_database(
    engine: Engine, database_url: URL, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM.format(url=render_url(database_url)))
    insert_jobs(engine, "pending", topic="mail", available_at="now()")
    insert_jobs(engine, "pending", topic="bank", available_at="now()")

    one = brooq_worker("check", "shop:bank", cwd=tmp_path, DATABASE_URL="postgresql://127.0.0.1:1/none")
    both = brooq_worker("check", "shop:mail", "shop:bank", cwd=tmp_path)

    assert one.code == 1
    assert "problem  topics: the topic mail has no handler" in one.out
    assert (both.code, both.err) == (0, "")
    assert "ok       topics: all waiting jobs have a handler (2 topics registered)" in both.out


def test_jobs_that_have_been_ready_for_long(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "pending", topic="fresh", available_at="now() - interval '9 min'")
    insert_jobs(engine, "pending", topic="later", available_at="now() + interval '1 h'")
    insert_jobs(engine, "done", topic="history")
    assert found(engine, "ready jobs") == []
    insert_jobs(engine, "failed", topic="busy", available_at="now() - interval '11 min'")
    insert_jobs(engine, "processing", topic="busy", count=2)
    insert_jobs(engine, "pending", topic="mail", count=2, available_at="now() - interval '3 h'")
    insert_jobs(engine, "pending", topic="odd\n one", available_at="'-infinity'")

    problem = the_problem(engine, "ready jobs")

    assert re.fullmatch(
        r"jobs have been ready for 10m or longer: 'odd\\n one' \(the oldest for \d+d, 0 in flight\),"
        r" mail \(the oldest for 3h(\d+s)?, 0 in flight\), busy \(the oldest for 11m(\d+s)?, 2 in flight\)",
        problem.text,
    )
    assert "start a worker" in problem.advice[0]
    assert "/healthz" in problem.advice[1]
    assert invoke("check", url=database_url).code == 1
    assert "busy (" not in invoke("check", "--long-wait", "20m", url=database_url).out


def test_ready_jobs_without_a_handler_are_reported_once(engine: Engine) -> None:
    insert_jobs(engine, "pending", topic="mail", available_at="now() - interval '3 h'")

    assert [one.check for one in found(engine, topics=frozenset({"bank"}))] == ["topics"]
    assert [one.check for one in found(engine, topics=frozenset({"mail"}))] == ["ready jobs"]


def test_thousands_of_topics_that_wait_are_one_problem(engine: Engine) -> None:
    run_sql(
        engine,
        "INSERT INTO job (topic, available_at) SELECT 't-' || n, now() - interval '1 h'"
        " FROM generate_series(1, 3000) n",
    )

    assert the_problem(engine, "ready jobs").text.endswith(" 0 in flight), 2,990 more topics")


def test_leases_that_ran_out_and_were_not_taken_back(engine: Engine) -> None:
    for topic in ("w", "u", "v"):
        insert_jobs(engine, "processing", topic=topic)
    (oldest, _) = insert_jobs(engine, "processing", count=2)
    insert_jobs(engine, "done")  # which keeps the end of its lease as a trace
    assert found(engine, "leases") == []
    run_sql(engine, "UPDATE job SET locked_until = now() - interval '3 min'")
    run_sql(engine, f"UPDATE job SET locked_until = now() - interval '4 min' WHERE id = '{oldest}'")

    problem = the_problem(engine, "leases")

    assert problem.text.startswith("5 jobs have a lease that ran out, the oldest 4m")
    assert problem.text.endswith(": t, u, v, w")
    assert "start a worker" in problem.advice[0]
    assert found(engine, "leases", reaper_period=timedelta(minutes=5)) == []


# -- checks that fail


def test_a_check_that_takes_too_long_is_unknown_and_the_others_go_on(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "BUDGET", timedelta(milliseconds=200))
    with engine.begin() as consumer:
        consumer.execute(text("LOCK TABLE job IN ACCESS EXCLUSIVE MODE"))
        findings = list(run_checks(engine))

    assert "leases" in {one.check for one in findings if one.level is Level.UNKNOWN}
    assert all(one.text == "it took longer than 200ms to look" for one in findings if one.level is Level.UNKNOWN)
    assert (findings[-1].check, findings[-1].level) == ("wake-up", Level.OK)


def test_a_check_that_fails_needs_a_person_and_the_others_go_on(engine: Engine, other_role: Engine) -> None:
    run_sql(engine, f"REVOKE ALL ON job FROM {other_role.url.username}")

    findings = [one for one in found(other_role, topics=frozenset()) if one.level.needs_attention]

    assert [(one.check, one.level) for one in findings] == [
        ("rights", Level.PROBLEM),
        ("topics", Level.UNKNOWN),
        ("ready jobs", Level.UNKNOWN),
        ("leases", Level.UNKNOWN),
    ]
    assert "it couldn't be looked at: " in findings[1].text
    assert "permission denied for table job" in findings[1].text
