from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from celery.backends.database import DatabaseBackend, SessionManager
from sqlalchemy import Engine, select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.celery import Celery
from sqlalchemy_brooq.testing import drain, rolled_back
from tests.support.commands import RunningWorker, render_url
from tests.support.processes import ROOT
from tests.support.queues import MakeQueue

MakeApp = Callable[..., Any]
Run = Callable[[], list[str]]

SHOP = "tests.contrib.celery.shop"


@pytest.fixture
def make_app(engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch) -> MakeApp:
    """A factory of applications with a result backend in memory, and the queues ``celery`` and ``mail``."""
    # In Celery 5.3, all database backends share this default argument. It remembers that the tables have been created,
    # and that a worker has asked for pooled connections.
    if DatabaseBackend.ResultSession.__defaults__ != (None,):
        monkeypatch.setattr(DatabaseBackend.ResultSession, "__defaults__", (SessionManager(),))

    def make(queue: brooq.Queue | None = None, queues: Any = ("celery", "mail"), **settings: Any) -> Any:
        app = Celery("shop", queue=queue or make_queue(engine), queues=queues, priorities={0: 0, 9: 2})
        app.conf.update({"result_backend": "cache+memory://", **settings})
        app.task = partial(app.task, shared=False)  # or all later applications would have the task too
        return app

    return make


@pytest.fixture
def app(make_app: MakeApp) -> Any:
    return make_app()


@pytest.fixture
def db(app: Any) -> Iterator[Session]:
    """The session of a test that is rolled back."""
    with rolled_back(app._queue) as session:
        yield session


@pytest.fixture
def run(app: Any, db: Session) -> Run:
    """Runs the ready jobs, and returns their outcomes."""
    return lambda: [record.outcome for record in drain(db, app.register_tasks())]


@pytest.fixture
def connect() -> Iterator[Callable[[Any], list[dict[str, Any]]]]:
    """Connects to a signal for the test, and returns the list of its calls."""
    receivers = []

    def connect_to(signal: Any) -> list[dict[str, Any]]:
        calls: list[dict[str, Any]] = []
        receivers.append((signal, uid := uuid4().hex))
        signal.connect(lambda **arguments: calls.append(arguments), weak=False, dispatch_uid=uid)
        return calls

    yield connect_to
    for signal, uid in receivers:
        signal.disconnect(dispatch_uid=uid)


def committed_jobs(engine: Engine) -> list[brooq.Job]:
    with Session(engine) as session:
        return list(session.scalars(select(brooq.Job).order_by(brooq.Job.id)))


def calls(directory: Path) -> list[str]:
    return sorted((directory / "calls").read_text().split()) if (directory / "calls").exists() else []


def states(engine: Engine) -> list[str]:
    return [job.state for job in committed_jobs(engine)]


@pytest.fixture
def start(engine: Engine, tmp_path: Path) -> Iterator[Callable[..., RunningWorker]]:
    """Starts a worker process for the application in ``shop.py``."""
    with ExitStack() as stack:

        def start_worker(*arguments: str, **options: Any) -> RunningWorker:
            options |= {"DATABASE_URL": render_url(engine.url), "PYTHONPATH": ":".join([str(ROOT), *sys.path])}
            if "command" not in options:
                arguments = (f"{SHOP}:worker_queue", *arguments)
            return stack.enter_context(RunningWorker(*arguments, cwd=tmp_path, **options))

        yield start_worker


def topics(engine: Engine) -> list[str]:
    return [job.topic for job in committed_jobs(engine)]


def add(x: int, y: int) -> int:
    return x + y
