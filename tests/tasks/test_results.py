"""Results are stored in their JSON form, and a reader learns if one could not be stored."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID

import pydantic
import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session
from typing_extensions import TypedDict

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import run_job
from tests.support.queues import MakeQueue, add_jobs
from tests.support.task_values import ID, Address, Canceled, Line, Login, Open, Placed, Square
from tests.support.waiting import WAIT_TIMEOUT, job_row

pytestmark = pytest.mark.extended


def result_of(engine: Engine, session: Session, annotation: Any, value: Any) -> tuple[Any, Any]:
    def function() -> Any:
        return value

    function.__annotations__ = {"return": annotation}
    queue = brooq.Queue(engine)
    job = queue.task(function).job()
    run_job(session, queue, job)
    assert job.state == "done"
    return job.result, job.meta


def test_result_is_encoded_by_its_annotation(engine: Engine, session: Session) -> None:
    for annotation, value, stored in [
        (set[int], {1}, [1]),
        (bytes, b"abc", "YWJj"),
        (dict[Path, timedelta], {Path("a"): timedelta(days=1)}, {"a": "P1D"}),
        (Annotated[int, pydantic.PlainSerializer(hex)], 255, "0xff"),
        (Address, Address(), {"city": None, "street": None}),
        (Square, Square(side=2), {"side": 2, "area": 4}),
        (Any, [Square(side=2), Line(2)], [{"side": 2, "area": 4}, {"quantity": 2, "total": 10}]),
        (Placed, Canceled(order=1), {"order": 1, "reason": "late"}),
        (pydantic.BaseModel, Placed(order=1), {"order": 1}),
        (set[int], {"id": ID}, {"id": str(ID)}),
        (None, 5, 5),
        ("Undefined", ID, str(ID)),
        (Engine, 1e23, 1e23),
    ]:
        assert result_of(engine, session, annotation, value) == (stored, None), annotation


class Summary(TypedDict):
    id: UUID


def test_result_keeps_keys_that_its_annotation_lacks(engine: Engine, session: Session) -> None:
    assert result_of(engine, session, Summary, {"id": ID, "errors": 1})[0] == {"id": str(ID), "errors": 1}


def test_result_that_would_lose_a_part_is_dropped(engine: Engine, session: Session) -> None:
    for annotation, value in [
        (Any, {1}),
        (str, b"abc"),
        (Any, {1: "a", "1": "b"}),
        (dict[int | str, bytes], {1: b"a", "1": b"b"}),
        (Open, Open(data=float("nan"))),
        (Login, Login(password=pydantic.SecretStr("a"))),
    ]:
        assert result_of(engine, session, annotation, value) == (None, {"result_dropped": True}), annotation


@pytest.mark.parametrize(
    ("size", "transactional"),
    [(14_000_000, False), (100, False), (100, True)],
    ids=["too large", "rejected by the server", "rejected in the transaction"],
)
def test_readers_of_a_dropped_result_get_an_error(
    engine: Engine, make_queue: MakeQueue, transactional: bool, size: int
) -> None:
    with engine.begin() as connection:
        connection.execute(text("ALTER TABLE job ADD CHECK (length(result::text) < 100)"))
    queue = make_queue(engine)
    queue.register("large", lambda *_: "x" * size, keep_result=True, keep_payload=False, transactional=transactional)

    @queue.task
    def child() -> str:
        (parent,) = brooq.current_claim().parents()
        with pytest.raises(brooq.BrooqError, match=str(parent.id)):
            _ = parent.result
        return parent.state

    large = brooq.Job("large", headers={"a": "b"})
    large_id, child_id = add_jobs(engine, large, child.using(depends_on=[large]).job())
    queue.start()

    with pytest.raises(brooq.BrooqError, match="is done, but its result was not stored"):
        queue.result(large_id, timedelta(seconds=WAIT_TIMEOUT))
    with pytest.raises(brooq.ResultUnavailable):
        asyncio.run(queue.aresult(large_id))
    assert queue.result(child_id, timedelta(seconds=WAIT_TIMEOUT)) == "done"
    row = job_row(engine, large_id)
    assert (row["attempts"], row["result"]) == (1, None)
    assert row["meta"] == {"headers": {"a": "b"}, "payload_cleared": True, "result_dropped": True}
