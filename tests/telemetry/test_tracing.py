"""The OpenTelemetry spans of attempts."""

from __future__ import annotations

import sys

import pytest
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode, get_current_span
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.handler_kinds import KINDS, body
from tests.support.queues import all_settled
from tests.support.spans import Caller, attempts, attributes, links
from tests.support.sync_async import MakeHarness
from tests.support.waiting import eventually


@pytest.mark.parametrize("kind", ["ordinary", pytest.param("transactional", marks=pytest.mark.extended)])
def test_span_is_current_in_handler_and_links_to_producer(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, caller: Caller, kind: str
) -> None:
    seen: list[int] = []
    harness = make_harness()
    getattr(harness, kind)("mail", body(kind, lambda _: seen.append(get_current_span().get_span_context().span_id)))
    with Session(harness.engine) as session, session.begin(), caller:
        job_id = brooq.enqueue(session, Job("mail")).id
    harness.start()
    eventually(all_settled(harness.engine))

    (span,) = eventually(lambda: attempts(exporter))
    assert span.name == "process mail"
    assert span.context is not None
    assert seen == [span.context.span_id]
    assert caller.context is not None
    assert span.context.trace_id != caller.context.trace_id
    assert span.parent is None
    assert links(span) == [caller.traceparent[3:-3]]
    assert span.status.status_code is StatusCode.UNSET
    assert span.events == ()
    assert attributes(span) == {
        "messaging.system": "brooq",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "mail",
        "messaging.message.id": str(job_id),
        "brooq.attempt": 1,
        "brooq.outcome": "done",
    }


@KINDS
def test_each_attempt_has_a_span_with_its_error(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, caller: Caller, kind: str
) -> None:
    def work(claim: brooq.Claim) -> None:
        if claim.attempt == 1:
            raise LookupError("no such: order")

    harness = make_harness()
    getattr(harness, kind)("t", body(kind, work))
    with Session(harness.engine) as session, session.begin(), caller:
        brooq.enqueue(session, Job("t"))
    harness.start()
    eventually(lambda: len(attempts(exporter)) == 2)

    failed, done = attempts(exporter)
    assert links(failed) == links(done) == [caller.traceparent[3:-3]]
    assert [attributes(span)["brooq.attempt"] for span in (failed, done)] == [1, 2]
    assert attributes(done)["brooq.outcome"] == "done"
    assert attributes(failed)["brooq.outcome"] == "failed"
    assert attributes(failed)["error.type"] == "LookupError"
    assert failed.status.status_code is StatusCode.ERROR
    assert failed.status.description == "LookupError: no such: order"
    (event,) = failed.events
    raised = dict(event.attributes or {})
    assert event.name == "exception"
    assert "in work" in str(raised.pop("exception.stacktrace"))
    assert raised == {"exception.type": "LookupError", "exception.message": "no such: order"}


def test_missing_opentelemetry_error_names_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in sys.modules if name.startswith("opentelemetry")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.delitem(sys.modules, "sqlalchemy_brooq.telemetry.spans", raising=False)
    monkeypatch.setitem(sys.modules, "opentelemetry", None)

    with pytest.raises(ImportError, match="otel extra: pip install 'opentelemetry-api"):
        brooq.tracing.enable()

    assert brooq.tracing.active is None
