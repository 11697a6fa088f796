"""Habits from other queues get an error or a warning that shows what to write instead."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum, IntEnum
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.commands import invoke
from tests.support.testing_app import Order

pytestmark = pytest.mark.extended


@dataclass
class Point:
    x: int


class Color(Enum):
    RED = "red"


class Size(IntEnum):
    SMALL = 1


def untyped(value=None, **others):  # type: ignore[no-untyped-def]
    pass


@pytest.mark.parametrize(
    "value", [UUID(int=1), date(2030, 1, 1), Decimal(1), Color.RED, Point(1), b"", {1}, deque([1]), {1: 1}], ids=repr
)
def test_unannotated_argument_must_arrive_equal(value: Any) -> None:
    task = brooq.Queue().task(untyped)

    for arguments in ({"value": value}, {"value": {"items": [value]}}, {"other": value}):
        with pytest.raises(brooq.PayloadError, match="annotate"):
            task.job(**arguments)


def test_unannotated_json_and_explicit_any_are_accepted() -> None:
    queue = brooq.Queue()

    @queue.task
    def anything(value: Any) -> None: ...

    assert queue.task(untyped).job({"a": (1.5, None, Size.SMALL)}).payload == {"value": {"a": [1.5, None, 1]}}
    assert anything.job(date(2030, 1, 1)).payload == {"value": "2030-01-01"}


@pytest.mark.parametrize("name", ["delay", "defer"])
def test_method_of_another_queue(name: str) -> None:
    task = brooq.Queue().task(untyped)

    for factory in (task, task.using(priority=1)):
        with pytest.raises(AttributeError, match=r"session\.add\(task\.job\(\.\.\.\)\)"):
            getattr(factory, name)
    assert not hasattr(task, "other")


def test_task_instead_of_its_job(engine: Engine) -> None:
    queue = brooq.Queue(engine)
    task: Any = queue.task(untyped)

    for mistake in (task, task()):
        with pytest.raises(TypeError, match=r"task\.job"):
            queue.enqueue(mistake)


def test_orm_instance_in_a_payload(engine: Engine) -> None:
    with pytest.raises(brooq.PayloadError, match="primary key"):
        brooq.Queue(engine).enqueue(brooq.Job("t", {"order": Order(id=1)}))


def test_scheme_that_sqlalchemy_lacks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)  # restores the path, which the command changes
    (tmp_path / "heroku_shop.py").write_text("import sqlalchemy\nsqlalchemy.create_engine('postgres://')")

    assert "postgresql+psycopg://" in invoke("config", "heroku_shop:queue", "--app-dir", str(tmp_path)).err


@pytest.mark.usefixtures("clean_environment")
def test_unread_variable_is_reported(
    engine: Engine, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUEUE_WORKERS", "8")
    monkeypatch.setenv("QUEUE_LEASE", "120s")  # the default

    for config in (None, brooq.Config.from_env(), brooq.Config(workers=3)):
        with brooq.Queue(engine, config):
            pass

    (message,) = (message for message in caplog.messages if "Config.from_env()" in message)
    assert "QUEUE_WORKERS is set, but this queue runs with workers=2" in message
