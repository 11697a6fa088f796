"""``brooq-worker check``: faults are detected, and following the advice fixes them."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import checks
from sqlalchemy_brooq.admin.checks import Level, run_checks
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.models import REVISION
from tests.support.catalogs import run_sql
from tests.support.checks import ANY_AGE, findings_for, single_problem, wait_for_finding
from tests.support.commands import invoke, render_url
from tests.support.doc_pages import read_table
from tests.support.incident import insert_worker
from tests.support.processes import ROOT
from tests.support.proxies import with_made_up_pid
from tests.support.queues import MakeQueue
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually


def test_unreachable_server() -> None:
    result = invoke("check", DATABASE_URL="postgresql://shop:S3cret-word@127.0.0.1:1/shop")

    assert result.code == 1
    assert result.out.startswith("problem  database: cannot connect: ")
    assert "-> check that the server is running" in result.out
    assert "S3cret" not in result.out + result.err


def test_missing_or_foreign_table_skips_table_checks(
    empty_database_url: URL,
) -> None:
    engine = create_engine(empty_database_url, poolclass=NullPool)

    (advice,) = single_problem(engine, "schema").advice
    assert advice.startswith("run `brooq-worker init` and `alembic upgrade head`, or run `brooq-worker migrate`")
    run_sql(engine, "CREATE TABLE job (id int)")
    assert "does not belong to sqlalchemy-brooq" in single_problem(engine, "schema").text
    assert {finding.check for finding in run_checks(engine)} == {"database", "version", "clock", "schema", "wake-up"}


@pytest.mark.extended
def test_table_in_other_schema(empty_database_url: URL) -> None:
    engine = create_engine(empty_database_url, poolclass=NullPool)
    run_sql(engine, 'CREATE SCHEMA "my Queue"')
    other_engine = engine.execution_options(schema_translate_map={None: "my Queue"})
    migrate(other_engine)
    run_sql(engine, 'DROP INDEX "my Queue".job_ready; ALTER TABLE "my Queue".job RESET (fillfactor)')
    run_sql(engine, 'ALTER TABLE "my Queue".job SET (autovacuum_enabled = off)')
    run_sql(engine, """INSERT INTO "my Queue".job (topic) VALUES ('t')""")

    *others, topic = sorted(
        findings_for(other_engine, topics=frozenset()), key=lambda finding: finding.check == "topics"
    )
    for advice in (finding.advice for finding in others if finding.level is Level.PROBLEM):
        run_sql(engine, *advice)
    cancel = shlex.split(topic.advice[-1].partition(": brooq-worker ")[2])
    assert invoke(*cancel, "--yes", url=empty_database_url).out == "canceled 1 job\n"

    assert findings_for(other_engine, topics=frozenset()) == []


@pytest.mark.extended
def test_often_requeued_job_is_reported(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "processing", requeues="3")
    insert_jobs(engine, "pending", requeues="2")
    insert_jobs(engine, "done", requeues="9")

    finding = single_problem(engine, "requeues")

    assert finding.text.startswith("1 job requeued")
    assert str(job_id) in finding.text
    assert "max_requeues" in " ".join(finding.advice)


@pytest.mark.extended
def test_command_reports_passed_and_skipped_checks(database_url: URL) -> None:
    result = invoke("check", url=database_url)
    rows = json.loads(invoke("check", "--json", url=database_url).out)

    assert (result.code, result.err) == (0, "")
    assert re.search(rf"^ok       schema: the table job is at revision {REVISION}$", result.out, re.MULTILINE)
    assert re.search(r"^note     topics: skipped \(pass MODULE:QUEUE", result.out, re.MULTILINE)
    assert [row["check"] for row in rows][:3] == ["database", "version", "clock"]
    assert {frozenset(row) for row in rows} == {frozenset({"check", "level", "text", "advice"})}


@pytest.mark.extended
def test_reference_lists_every_check(engine: Engine) -> None:
    names = [f"`{finding.check}`" for finding in run_checks(engine)]

    assert [row[0] for row in read_table(ROOT / "docs/reference/command-line.md", "check")] == names


@pytest.mark.extended
def test_checks_do_not_write(engine: Engine, database_url: URL) -> None:
    run_sql(engine, f'ALTER DATABASE "{database_url.database}" SET default_transaction_read_only = on')
    read_only = create_engine(database_url, poolclass=NullPool)

    assert [finding.check for finding in findings_for(read_only, topics=frozenset())] == ["database"]


@pytest.mark.extended
def test_unsupported_and_untested_versions(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as old:
        old.setattr(checks, "MIN_VERSION", 99)
        assert "is not supported" in single_problem(engine, "version").text
    monkeypatch.setattr(checks, "MAX_TESTED_VERSION", 13)
    (finding,) = findings_for(engine, "version")
    assert (finding.level, finding.advice) == (Level.NOTE, ())


@pytest.mark.extended
@pytest.mark.parametrize(("shift", "message"), [(600, "ahead of"), (-600, "behind")])
def test_clock_skew(engine: Engine, monkeypatch: pytest.MonkeyPatch, shift: int, message: str) -> None:
    monkeypatch.setattr(checks, "time", SimpleNamespace(time=lambda: time.time() + shift, monotonic=time.monotonic))

    problem = single_problem(engine, "clock")

    assert re.match(rf"this host's clock is (599|600)\.\d s {message} the server's", problem.text)
    assert "NTP" in problem.advice[0]


@pytest.mark.extended
def test_pooler(database_url: URL) -> None:
    with with_made_up_pid(database_url) as url:
        engine = create_engine(url, poolclass=NullPool)

        assert "set QUEUE_WAKEUP=poll" in single_problem(engine, "wake-up").advice[0]
        assert findings_for(engine, "wake-up", wakeup="poll") == []


@pytest.mark.extended
@pytest.mark.parametrize("topic", ["mail.sned", "Mail Send", "o'mail\\.send\x1b", "éßmail.send\t😀"])
def test_advice_fixes_misspelled_topic(engine: Engine, topic: str) -> None:
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic) VALUES (:topic)"), {"topic": topic})
    handled = frozenset({"bank", "mail.send"})

    problem = single_problem(engine, "topics", topics=handled)

    assert problem.text.endswith("; did you mean mail.send?")
    assert all(line.isprintable() for line in (problem.text, *problem.advice))
    assert any("register a handler" in step for step in problem.advice) == (topic == "mail.sned")
    command = problem.advice[-1].partition("--topic ")[2]
    assert subprocess.check_output(["bash", "-c", f"printf %s {command}"], env={"LC_ALL": "C.UTF-8"}).decode() == topic
    with engine.begin() as connection:
        connection.exec_driver_sql(problem.advice[-2].partition(": ")[2])
    assert findings_for(engine, "topics", topics=handled) == []


@pytest.mark.extended
def test_unhandled_topics_are_truncated(engine: Engine) -> None:
    run_sql(engine, "INSERT INTO job (topic) SELECT 'topic-' || n FROM generate_series(1, 3000) n")

    findings = findings_for(engine, "topics", topics=frozenset())

    assert len(findings) == 11
    assert "2,990 more topics" in findings[-1].text


TENANTS = """
import sqlalchemy_brooq as brooq
from sqlalchemy import NullPool, create_engine

def queue(topic, url="{url}", **options):
    queue = brooq.Queue(create_engine(url, poolclass=NullPool, execution_options=options))
    queue.register(topic, lambda claim: None)
    return queue

DOWN = "postgresql+psycopg://shop:S3cret-word@127.0.0.1:1/none"
queues = dict(
    {{"mail": queue("mail"), DOWN: queue("mail", DOWN)}},
    books=queue("books", schema_translate_map={{None: "books"}}),
    bank=queue("bank", schema_translate_map={{None: "public"}}),
)
"""


@pytest.mark.extended
def test_command_checks_each_table_once(engine: Engine, database_url: URL, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(TENANTS.format(url=render_url(database_url)))
    run_sql(engine, "CREATE SCHEMA books")
    migrate(engine.execution_options(schema_translate_map={None: "books"}))
    run_sql(engine, "DROP INDEX books.job_leased; INSERT INTO books.job (topic) VALUES ('mail')")
    run_sql(engine, "INSERT INTO job (topic, available_at) VALUES ('mail', 'infinity'), ('bank', 'infinity')")

    result = invoke("check", "shop:queues", cwd=tmp_path)
    rows = json.loads(invoke("check", "shop:queues", "--json", cwd=tmp_path).out)

    down = "postgresql+psycopg://shop:***@127.0.0.1:1/none"
    assert result.code == 1
    assert [section.partition("\n")[0] for section in result.out.split("\n\n")] == ["mail, bank", down, "books"]
    assert [row["queues"] for row in rows if row["check"] == "database"] == [["mail", "bank"], [down], ["books"]]
    assert [(*row["queues"], row["check"]) for row in rows if row["level"] != "ok"] == [
        (down, "database"),
        ("books", "indexes"),
        ("books", "topics"),
    ]


@pytest.mark.extended
def test_long_waiting_jobs(engine: Engine, database_url: URL) -> None:
    insert_jobs(engine, "pending", topic="fresh", available_at="now() - interval '9 min'")
    insert_jobs(engine, "pending", topic="later", available_at="now() + interval '1 h'")
    insert_jobs(engine, "done", topic="history")
    assert findings_for(engine, "ready jobs") == []
    insert_jobs(engine, "failed", topic="busy", available_at="now() - interval '11 min'")
    insert_jobs(engine, "processing", topic="busy", count=2)
    insert_worker(engine, topics=["busy"])
    insert_jobs(engine, "pending", topic="mail", count=2, available_at="now() - interval '3 h'")
    insert_jobs(engine, "pending", topic="odd\n one", available_at="'-infinity'")

    problem = single_problem(engine, "ready jobs")

    assert re.fullmatch(
        r"jobs have been ready for 10m or longer: 'odd\\n one' \(oldest \d+d, 0 processing\),"
        r" mail \(oldest 3h(\d+s)?, 0 processing\), busy \(oldest 11m(\d+s)?, 2 processing\)",
        problem.text,
    )
    assert "start a worker" in problem.advice[0]
    assert "/healthz" in problem.advice[1]
    assert invoke("check", url=database_url).code == 1
    assert "busy (" not in invoke("check", "--long-wait", "20m", url=database_url).out


def test_hold_excuses_a_wait_of_an_hour_and_a_pause_any(engine: Engine) -> None:
    insert_worker(engine)
    run_sql(engine, "INSERT INTO brooq_hold VALUES ('t', now() + interval '5 min')")
    insert_jobs(engine, "pending", available_at="now() - interval '59 min'")
    assert [finding.level for finding in findings_for(engine, "ready jobs")] == [Level.NOTE]
    insert_jobs(engine, "pending", available_at="now() - interval '61 min'")

    problem = single_problem(engine, "ready jobs")

    assert "on hold: t (oldest 1h1m" in problem.text
    assert "workers" not in " ".join(problem.advice)
    pause = problem.advice[-1].partition("brooq-worker ")[2].replace("TOPIC", "t")
    assert invoke(*pause.split(), url=engine.url).code == 0
    assert {finding.level for finding in findings_for(engine, "ready jobs")} == {Level.NOTE}


@pytest.mark.extended
def test_long_hold_is_reported_apart_from_other_late_topics(engine: Engine) -> None:
    run_sql(engine, "INSERT INTO brooq_hold VALUES ('t', now() + interval '5 min')")
    for topic in ("t", "mail"):
        insert_jobs(engine, "pending", topic=topic, available_at="now() - interval '2 h'")

    held, other = findings_for(engine, "ready jobs")

    assert (re.findall(r"(\w+) \(oldest", held.text), re.findall(r"(\w+) \(oldest", other.text)) == (["t"], ["mail"])
    assert [finding.level for finding in findings_for(engine, "ready jobs", long_wait=timedelta(hours=3))] == [
        Level.NOTE
    ]


@pytest.mark.extended
def test_invalid_schedule(engine: Engine) -> None:
    run_sql(
        engine,
        "INSERT INTO brooq_schedule (name, topic, cron, last_error, paused)"
        " VALUES ('nightly', 't', 'x', 'bad cron', false), ('off', 't', 'x', 'bad cron', true)",
    )

    assert re.search("'nightly' is invalid.*bad cron", single_problem(engine, "schedules").text)


@pytest.mark.extended
def test_unreaped_leases(engine: Engine) -> None:
    for topic in ("w", "u", "v"):
        insert_jobs(engine, "processing", topic=topic)
    (oldest, _) = insert_jobs(engine, "processing", count=2)
    insert_jobs(engine, "done")  # a finished job keeps its last lease
    assert findings_for(engine, "leases") == []
    run_sql(engine, "UPDATE job SET locked_until = now() - interval '3 min'")
    run_sql(engine, f"UPDATE job SET locked_until = now() - interval '4 min' WHERE id = '{oldest}'")

    problem = single_problem(engine, "leases")

    assert problem.text.startswith("5 leases expired up to 4m")
    assert problem.text.endswith(": t, u, v, w")
    assert "start a worker" in problem.advice[0]
    assert findings_for(engine, "leases", reaper_period=timedelta(minutes=5)) == []


@pytest.mark.extended
def test_timed_out_check_does_not_stop_others(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "QUERY_TIMEOUT", timedelta(milliseconds=200))
    with engine.begin() as other:
        other.execute(text("LOCK TABLE job IN ACCESS EXCLUSIVE MODE"))
        findings = list(run_checks(engine))

    assert "leases" in {finding.check for finding in findings if finding.level is Level.UNKNOWN}
    assert all(finding.text == "timed out after 200ms" for finding in findings if finding.level is Level.UNKNOWN)
    assert (findings[-1].check, findings[-1].level) == ("wake-up", Level.OK)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("ALTER TABLE job RESET (fillfactor)", "the setting fillfactor is missing"),
        (
            "ALTER TABLE job SET (autovacuum_vacuum_threshold = 9)",
            "autovacuum_vacuum_threshold is 9, expected 100",
        ),
        ("ALTER TABLE job ADD COLUMN tenant int NOT NULL", "no job can be enqueued"),
        ("DROP INDEX job_idempotency", "the index job_idempotency is missing"),
        (
            "DROP INDEX job_leased; CREATE INDEX job_leased ON job (locked_by)",
            "expected USING btree (locked_until)",
        ),
    ],
)
def test_advice_repairs_altered_table(engine: Engine, change: str, message: str) -> None:
    for statement in change.split("; "):
        run_sql(engine, statement)

    (problem,) = findings_for(engine, topics=frozenset())
    assert message in problem.text
    for step in problem.advice:
        run_sql(engine, step.partition(", or ")[0])

    assert not any(finding.level.needs_attention for finding in findings_for(engine, topics=frozenset()))


@pytest.mark.extended
def test_advice_repairs_invalid_index(engine: Engine) -> None:
    insert_worker(engine)
    run_sql(engine, "DROP INDEX job_leased")
    (create,) = single_problem(engine, "indexes").advice
    with engine.begin() as other:
        other.execute(text("INSERT INTO job (topic) VALUES ('t')"))
        for statement in (create, create.replace(" job_leased ", " mine ")):
            run_until_lock_timeout(engine, statement)

    builtin, custom = findings_for(engine, "indexes")
    for problem in (builtin, custom):
        assert "is invalid" in problem.text
        run_sql(engine, *problem.advice)

    assert findings_for(engine, topics=frozenset({"t"})) == []


def run_until_lock_timeout(engine: Engine, statement: str) -> None:
    """Run a statement that is aborted by a lock timeout."""
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql("SET lock_timeout = '100ms'")
        with suppress(DBAPIError):
            connection.exec_driver_sql(statement)
        connection.invalidate()


@pytest.mark.extended
def test_missing_privileges(engine: Engine, other_role: Engine) -> None:
    problem = single_problem(other_role, "privileges")

    assert "lacks UPDATE, DELETE on job; SELECT, INSERT, UPDATE, DELETE on brooq_" in problem.text
    assert "GRANT UPDATE, DELETE ON job" in problem.advice[0]
    for advice in problem.advice:
        run_sql(engine, advice.removeprefix("as the owner: "))
    assert findings_for(other_role, "privileges") == []


@pytest.mark.extended
def test_missing_schema_privilege_is_reported_too(engine: Engine, other_role: Engine) -> None:
    run_sql(engine, "REVOKE USAGE ON SCHEMA public FROM PUBLIC")

    tables, schema = findings_for(other_role.execution_options(schema_translate_map={None: "public"}), "privileges")

    assert "GRANT UPDATE, DELETE ON public.job" in tables.advice[0]
    assert "GRANT USAGE ON SCHEMA" in schema.advice[0]


@pytest.mark.extended
def test_old_transaction(engine: Engine, database_url: URL) -> None:
    named = create_engine(database_url.update_query_dict({"application_name": "report"}), poolclass=NullPool)
    with named.execution_options(isolation_level="REPEATABLE READ").connect() as reader, engine.connect() as idle:
        idle.execute(text("SELECT 1"))  # holds neither a snapshot nor a transaction ID
        pid = reader.scalar(text("SELECT pg_backend_pid()"))
        problem = single_problem(engine, "old transactions", old_transaction=ANY_AGE)
        message = rf"backend {pid} \(postgres, report, idle in transaction\) has had a transaction open for (0|\d+s)\b"
        assert re.match(message, problem.text)
        assert findings_for(engine, "old transactions", old_transaction=timedelta(minutes=1)) == []
        with suppress(DBAPIError):
            run_sql(engine, problem.advice[1].partition(": ")[2])
        reader.invalidate()

    eventually(lambda: findings_for(engine, "old transactions", old_transaction=ANY_AGE) == [])


@pytest.mark.extended
def test_hidden_sessions_are_noted(engine: Engine, other_role: Engine) -> None:
    with engine.begin() as writer:
        writer.execute(text("INSERT INTO job (topic) VALUES ('t')"))
        (finding,) = findings_for(other_role, "old transactions", old_transaction=ANY_AGE)

    assert finding.level is Level.NOTE
    assert finding.advice == (f"GRANT pg_read_all_stats TO {other_role.url.username}",)


@pytest.mark.extended
def test_too_many_dead_rows(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "DEAD_ROW_THRESHOLD", 2_000)
    run_sql(engine, "ALTER TABLE job SET (autovacuum_enabled = off)")
    insert_jobs(engine, "done", count=1_500)
    for _ in range(2):
        run_sql(engine, "UPDATE job SET updated_at = now()")

    engine.dispose()  # backends flush their statistics on exit
    problem = wait_for_finding(engine, "dead rows")
    assert re.match(r"[23],\d{3} dead, 1,500 live \(6\d% dead\); never vacuumed", problem.text)
    disabled = single_problem(engine, "autovacuum")
    for step in (*disabled.advice, problem.advice[1]):
        run_sql(engine, step)

    eventually(lambda: findings_for(engine, topics=frozenset()) == [])


@pytest.mark.parametrize("table", ["brooq_step", pytest.param("job", marks=pytest.mark.extended)])
def test_row_security_is_reported_only_if_it_applies_to_the_role(
    engine: Engine, other_role: Engine, table: str
) -> None:
    role = other_role.url.username
    run_sql(engine, f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    run_sql(engine, f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")

    result = invoke("check", url=engine.url)
    assert (result.code, "security" in result.out) == (0, False), result.out
    assert "row-level security" in single_problem(other_role, "privileges").text

    run_sql(engine, f"ALTER TABLE {table} OWNER TO {role}")
    as_owner = findings_for(other_role, "privileges")
    run_sql(engine, f"ALTER TABLE {table} FORCE ROW LEVEL SECURITY")
    when_forced = findings_for(other_role, "privileges")
    run_sql(engine, f"ALTER TABLE {table} OWNER TO CURRENT_USER")  # so that the role can be dropped
    assert as_owner == []
    assert "row-level security" in when_forced[0].text


@pytest.mark.extended
def test_track_counts_disabled(engine: Engine, database_url: URL) -> None:
    run_sql(engine, f'ALTER DATABASE "{database_url.database}" SET track_counts = off')

    assert "track_counts is off" in single_problem(create_engine(database_url, poolclass=NullPool), "autovacuum").text


@pytest.mark.extended
@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ("REVOKE UPDATE ON job FROM {role}", "lacks UPDATE"),
        ("ALTER TABLE job ENABLE ROW LEVEL SECURITY", "row-level security"),
        ("ALTER ROLE {role} SET default_transaction_read_only = on", "default_transaction_read_only"),
        ("ALTER TABLE job DROP COLUMN result", "result is missing"),
        ("ALTER TABLE job ADD tenant int NOT NULL", "no job can be enqueued"),
        ("ALTER TABLE job ADD tenant int, SET (autovacuum_vacuum_scale_factor = 0.01)", None),
    ],
)
def test_start_warns_if_jobs_cannot_run(
    engine: Engine,
    other_role: Engine,
    make_queue: MakeQueue,
    caplog: pytest.LogCaptureFixture,
    change: str,
    warning: str | None,
) -> None:
    role = other_role.url.username
    run_sql(engine, f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}; {change.format(role=role)}")

    with make_queue(other_role):
        found = [message for message in caplog.messages if message.startswith("startup check")]

    assert [str(warning) in message for message in found] == ([True] if warning else [])


@pytest.mark.extended
def test_topic_without_worker_is_reported_unless_paused(engine: Engine) -> None:
    insert_jobs(engine, "pending", available_at="now()")
    insert_jobs(engine, "pending", topic="typo")
    insert_worker(engine)
    assert single_problem(engine, "workers").text.endswith("no worker: typo")

    with engine.begin() as connection:
        brooq.pause(connection, "typo")

    (finding,) = findings_for(engine, topics=frozenset({"t", "typo"}))
    assert (finding.level, finding.text) == (Level.NOTE, "skipped paused topics: typo")


@pytest.mark.extended
def test_check_reports_foreign_key_without_index(engine: Engine) -> None:
    run_sql(engine, 'CREATE TABLE "Order" (n int, job_id uuid REFERENCES job (id), UNIQUE (n, job_id))')
    run_sql(engine, "CREATE TABLE invoice (job_id uuid REFERENCES job (id))")
    run_sql(engine, "CREATE INDEX ON invoice (job_id) WHERE job_id IS NOT NULL")

    result = invoke("check", url=engine.url)

    assert result.code == 1
    assert 'indexes: the foreign key "Order_job_id_fkey" has no index' in result.out
    assert 'CREATE INDEX CONCURRENTLY ON "Order" (job_id)' in result.out
    assert "invoice" not in result.out
