"""How the span of an attempt records its outcome, and links to the attempt that chained its job."""

from __future__ import annotations

from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode
from sqlalchemy import text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.handler_kinds import KINDS, body
from tests.support.recording import committed_jobs
from tests.support.spans import Caller, attempts, attributes, links
from tests.support.sync_async import MakeHarness, only_sync
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("error", "outcome", "is_error"),
    [
        (brooq.CancelJob("enough"), "canceled", False),
        (brooq.PreserveAttempt("later"), "preserved", True),
        (brooq.RetryLater(timedelta(hours=1)), "failed", True),
        (SystemExit(2), "failed", True),
    ],
    ids=lambda value: type(value).__name__,
)
@only_sync
def test_span_records_outcome(
    make_harness: MakeHarness,
    exporter: InMemorySpanExporter,
    provider: Any,
    error: BaseException,
    outcome: str,
    is_error: bool,
) -> None:
    def work(_: brooq.Claim) -> None:
        raise error

    harness = make_harness(backoff_base="1h", backoff_max="1h")
    harness.ordinary("t", work)
    harness.add(Job("t"))
    harness.start()
    (span,) = eventually(lambda: attempts(exporter))

    assert attributes(span)["brooq.outcome"] == outcome
    assert (span.status.status_code is StatusCode.ERROR) is is_error


@only_sync
def test_span_omits_database_error_values(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, provider: Any
) -> None:
    secret = str(uuid4())

    def work(_: brooq.Claim, session: Session) -> None:
        session.execute(text("INSERT INTO note VALUES (7, :secret), (7, :secret)"), {"secret": secret})

    harness = make_harness(max_attempts=1)
    harness.transactional("t", work)
    harness.add(Job("t"))
    harness.start()
    (span,) = eventually(lambda: attempts(exporter))

    assert attributes(span)["brooq.outcome"] == "dead"
    assert attributes(span)["error.type"] == "IntegrityError"
    assert secret not in span.to_json()
    assert "(7)" not in span.to_json()


@KINDS
def test_chained_job_links_to_parent_attempt(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, caller: Caller, kind: str
) -> None:
    harness = make_harness()
    getattr(harness, kind)(
        "first", body(kind, lambda claim: claim.chain(Job("second"), Job("third", idempotency_key="k")))
    )
    harness.ordinary("second", lambda _: None)
    harness.ordinary("third", lambda _: None)
    with Session(harness.engine) as session, session.begin(), caller:
        first = brooq.enqueue(session, Job("first")).id
    harness.start()
    eventually(lambda: len(attempts(exporter)) == 3)

    spans = {span.name: span for span in attempts(exporter)}
    context = spans["process first"].context
    assert context is not None
    for name in ("process second", "process third"):
        assert links(spans[name]) == [f"{context.trace_id:032x}-{context.span_id:016x}"]
    assert {job.meta.get("chained_by") for job in committed_jobs(harness.engine)} == {None, str(first)}
