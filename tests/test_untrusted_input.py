"""Exception messages, payloads and headers are handled in linear time.

Each input repeats a fragment that begins a match of some pattern but never completes it. At this size, linear handling
takes a fraction of a second and quadratic handling takes minutes. The limit is on CPU time, so load does not matter.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterator
from typing import Final

import msgspec
import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.cli.logs import JsonFormatter, TextFormatter
from sqlalchemy_brooq.payload import make_loader
from sqlalchemy_brooq.util.credentials import mask_secrets
from tests.support.commands import invoke
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import eventually
from tests.support.web import TOKEN, ApiClient, make_client

SIZE: Final = 1_000_000
SMALL_SIZE: Final = 100_000
"""For the default tier. Quadratic handling still takes several times the limit, which shrinks with the size."""
MAX_CPU_SECONDS: Final = 10.0
FRAGMENTS: Final = [
    *("invalid input value for ", "invalid input for query argument $", "\nLINE 1", " - at `$", "password='"),
    *(":", "://a", " ", "\n", '"', "\\", "\\u", "[", "1", ";", ', "', "\x1b", "é"),
]


def repeat(fragment: str, size: int = SIZE) -> str:
    return f"a{fragment * (size // len(fragment))}z"


@contextlib.contextmanager
def linear_time(what: object, size: int = SIZE) -> Iterator[None]:
    start = time.process_time()
    yield
    assert time.process_time() - start < MAX_CPU_SECONDS * size / SIZE, what


class DataError(Exception):
    sqlstate = "22P02"


class Amount(msgspec.Struct):
    text: str

    def __post_init__(self) -> None:
        raise ValueError(self.text)


@pytest.mark.parametrize("size", [SMALL_SIZE, pytest.param(SIZE, marks=pytest.mark.extended)])
def test_error_messages(size: int) -> None:
    for fragment in FRAGMENTS:
        error = DataError(text := repeat(fragment, size))
        error.add_note(text)
        record = logging.makeLogRecord({"msg": text, "exc_info": (DataError, error, None)})
        with linear_time(fragment, size):
            TextFormatter().format(record)
            JsonFormatter().format(record)
            mask_secrets(text)
            with pytest.raises(brooq.PayloadMismatch):
                make_loader(Amount)({"text": text})


def test_payload_with_escapes() -> None:
    with linear_time("backslashes", SMALL_SIZE):
        brooq.Job("t", ["\x1b", repeat("\\", SMALL_SIZE)])


@pytest.mark.extended
@pytest.mark.parametrize("header", ["Cookie", "Authorization", "Host", "Origin", "Content-Type", "If-None-Match"])
def test_request_headers(header: str) -> None:
    client = make_client(token=TOKEN).application.test_client(use_cookies=False)
    key = "CONTENT_TYPE" if header == "Content-Type" else f"HTTP_{header.upper().replace('-', '_')}"

    for fragment in (" ", '"', "\\"):
        with linear_time(fragment):
            client.post("/login", environ_overrides={key: repeat(fragment)})
            client.get("/static/icon.svg", environ_overrides={key: repeat(fragment)}).close()


@pytest.mark.extended
def test_job_from_enqueue_to_display(engine: Engine, make_queue: MakeQueue) -> None:
    queue, dashboard = make_queue(engine, max_attempts=1), ApiClient(engine, masks=["card.number"])

    @queue.task
    def charge(amount: str) -> None:
        raise ValueError(amount)

    with queue:
        for fragment in FRAGMENTS:
            with linear_time(fragment):
                (job_id,) = add_jobs(engine, charge.job(repeat(fragment)))
                eventually(all_settled(engine))
                dashboard.get_page(f"/jobs/{job_id}")
                dashboard.get(f"jobs/{job_id}")
                assert invoke("show", str(job_id), url=engine.url).code == 0


def test_nesting_does_not_multiply_the_size_of_a_payload(engine: Engine) -> None:
    payload: list[object] = [1] * 10_000
    for _ in range(400):
        payload = [payload]
    (job_id,) = add_jobs(engine, brooq.Job("t", payload))

    for output in (ApiClient(engine).get_page(f"/jobs/{job_id}"), invoke("show", str(job_id), url=engine.url).out):
        assert "1, 1, 1" in output
        assert len(output) < 100_000
