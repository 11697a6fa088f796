"""An application's own JSON serializer."""

from __future__ import annotations

import json
from collections.abc import Iterator
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

import pytest
from kombu import serialization

from tests.contrib.celery.conftest import Run


@pytest.fixture(params=["plain", pytest.param("wrapped", marks=pytest.mark.extended)])
def serializer(request: pytest.FixtureRequest) -> Iterator[str]:
    """The name of a serializer that knows UUIDs, but not the other types of kombu's own."""
    is_wrapped = request.param == "wrapped"

    def dumps(value: Any) -> str:
        return json.dumps({"body": value} if is_wrapped else value, default=lambda uuid: {"$uuid": uuid.hex})

    def loads(text: bytes) -> Any:
        value = json.loads(text, object_hook=lambda each: UUID(each["$uuid"]) if "$uuid" in each else each)
        return value["body"] if is_wrapped else value

    serialization.register("own", dumps, loads, "application/json")
    yield "own"
    serialization.unregister("own")
    serialization.register_json()


def test_serializer_is_used_for_arguments_retries_and_chains(app: Any, run: Run, serializer: str) -> None:
    app.conf.update(task_serializer=serializer, result_serializer=serializer)
    first, second, seen = uuid4(), uuid4(), []

    @app.task(bind=True)
    def task(self: Any, value: UUID) -> None:
        seen.append((value, self.request.get("price")))
        if len(seen) == 1:
            raise self.retry(countdown=0, queue="mail", headers={"price": Decimal(1)})

    (task.si(first) | task.si(value=second)).delay()
    run()

    assert seen == [(first, None), (first, Decimal(1)), (second, None)]
