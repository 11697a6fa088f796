"""Log records: job fields, formats and redaction."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.exc import IntegrityError

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.cli.logs import JsonFormatter, TextFormatter, log_to_stderr
from sqlalchemy_brooq.states import Event
from sqlalchemy_brooq.util.log import LogEvent
from sqlalchemy_brooq.worker.execution.events import LOG_LEVELS
from tests.support.doc_pages import read_table
from tests.support.processes import ROOT
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import eventually

CARD = "4111111111111111"


@pytest.fixture
def root_logger() -> Iterator[logging.Logger]:
    """The root logger without handlers, restored after the test."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    root.handlers.clear()
    yield root
    root.handlers[:] = handlers
    root.setLevel(level)


def test_filter_adds_job_fields_to_application_records(engine: Engine, make_queue: MakeQueue, engine_kind: str) -> None:
    records: list[logging.LogRecord] = []

    class ListHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            records.append(record)

    handler, log = ListHandler(), logging.getLogger("tests.host")
    handler.addFilter(brooq.JobLogFilter())
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    queue = make_queue(engine)

    @queue.handler("sync")
    def sync_handler(claim: brooq.Claim) -> None:
        log.info("handler")
        claim.on_success(lambda _: log.info("callback"))
        with ThreadPoolExecutor(1) as pool:
            pool.submit(log.info, "thread").result()

    @queue.handler("async")
    async def async_handler(claim: brooq.Claim) -> None:
        await asyncio.sleep(0)
        log.info("handler")
        await asyncio.create_task(child_task())

    async def child_task() -> None:
        log.info("task")

    try:
        sync_id, async_id = add_jobs(engine, brooq.Job("sync"), brooq.Job("async"))
        with queue:
            eventually(all_settled(engine))
            log.info("outside")
    finally:
        log.removeHandler(handler)

    def job_fields(record: logging.LogRecord) -> tuple[object, ...]:
        return tuple(getattr(record, name, None) for name in ("job_id", "topic", "attempt"))

    assert sorted((record.getMessage(), *map(str, job_fields(record))) for record in records) == sorted(
        [
            ("handler", str(sync_id), "sync", "1"),
            ("callback", str(sync_id), "sync", "1"),
            ("handler", str(async_id), "async", "1"),
            ("task", str(async_id), "async", "1"),
            ("thread", "None", "None", "None"),  # threads do not inherit the context
            ("outside", "None", "None", "None"),
        ]
    )


class StrRaises:
    def __str__(self) -> str:
        raise RuntimeError("broken __str__")


@pytest.mark.parametrize(
    ("extra", "shown"),
    [
        (StrRaises(), "<StrRaises>"),
        (float("nan"), "nan"),
        ({"a": [1, {2}]}, {"a": [1, "{2}"]}),
        ({(1, 2): 3}, "{(1, 2): 3}"),
        ("a\nb \ud800", "a\nb \ud800"),
        (b"x", "b'x'"),
    ],
)
def test_json_format_handles_unserializable_fields(extra: object, shown: object) -> None:
    record = logging.makeLogRecord({"msg": "message", "odd": extra, "level": "mine"})

    line = JsonFormatter().format(record)

    assert "\n" not in line
    assert json.loads(line)["odd"] == shown
    assert json.loads(line)["level"] != "mine"


@pytest.mark.parametrize("formatter", [TextFormatter(), JsonFormatter()])
def test_database_error_traceback_omits_parameters(engine: Engine, formatter: logging.Formatter) -> None:
    try:
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO job (topic, priority) VALUES (:card, 9)"), {"card": CARD})
    except IntegrityError:
        record = logging.makeLogRecord({"msg": "message", "exc_info": sys.exc_info()})
    logging.Formatter().format(record)  # leaves its own traceback in the record
    assert record.exc_text is not None
    assert CARD in record.exc_text

    line = formatter.format(record)

    assert "CheckViolation" in line
    assert CARD not in line


def test_payloads_and_results_are_not_logged(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "sqlalchemy_brooq")
    queue = make_queue(engine, max_attempts=2)
    queue.register("echo", lambda claim: claim.payload, keep_result=True)

    @queue.handler("fail")
    def fail(claim: brooq.Claim) -> None:
        raise ValueError(claim)

    @queue.task("mismatch", on_invalid="dead")
    def mismatch(card: list[int]) -> None: ...

    add_jobs(engine, *(brooq.Job(topic, {"card": CARD}) for topic in queue.topics))
    with queue:
        eventually(all_settled(engine))

    output = "".join(map(JsonFormatter().format, caplog.records))
    assert all(event in output for event in (Event.CLAIMED, Event.DONE, Event.FAILED, Event.DEAD, "PayloadMismatch"))
    assert CARD not in output


def test_application_file_handler_keeps_its_formatter(root_logger: logging.Logger, tmp_path: Path) -> None:
    file = logging.FileHandler(tmp_path / "log")
    root_logger.handlers[:] = [file]  # and none of pytest's

    log_to_stderr("info", "json")

    file.close()
    assert [type(handler.formatter) for handler in root_logger.handlers] == [type(None), JsonFormatter]
    assert all(any(isinstance(one, brooq.JobLogFilter) for one in handler.filters) for handler in root_logger.handlers)


def test_all_events_are_documented() -> None:
    page = ROOT / "docs/reference/logs.md"
    rows = {cells[0].strip("`"): cells[1] for cells in read_table(page, "event")}

    assert set(rows) == {*map(str, Event), *map(str, LogEvent)}
    assert {event: rows[event] for event in Event} == {
        event: logging.getLevelName(LOG_LEVELS[event]) for event in Event
    }


def test_record_without_job_is_unchanged() -> None:
    record = logging.makeLogRecord({"msg": "message %s", "args": ("so",), "name": "n", "levelname": "INFO"})

    assert TextFormatter().format(record).endswith(" INFO    n: message so")
