"""The base class of background services, and adding a service to the worker."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import Engine, text

from sqlalchemy_brooq.worker.service import Service, WorkerConnections
from sqlalchemy_brooq.worker.worker import Worker
from tests.support.queues import MakeQueue, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually


class Scheduler(Service):
    """Enqueues a job every hour, on its own connection."""

    name = "scheduler"
    period = 3_600.0

    def __init__(self, connections: WorkerConnections) -> None:
        super().__init__()
        self._transactions = connections.transactions(self.name, timeout=WAIT_TIMEOUT)

    def run_once(self) -> float:
        with self._transactions() as connection:
            connection.execute(text("INSERT INTO job (topic, payload) VALUES ('tick', to_jsonb(pg_backend_pid()))"))
        return self.period


def test_worker_runs_monitors_and_closes_added_service(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    built_in = Worker._create_services
    monkeypatch.setattr(Worker, "_create_services", lambda self: [*built_in(self), Scheduler(self._connections)])
    queue = make_queue(engine)
    queue.register("tick", lambda claim: None)

    def is_connected() -> bool:
        with engine.connect() as connection:
            return bool(connection.scalar(text("SELECT 1 FROM pg_stat_activity JOIN job ON to_jsonb(pid) = payload")))

    with queue:
        eventually(lambda: count_by_state(engine) == {"done": 1})
        health = queue.health()
        assert health is not None
        assert "scheduler" in {service.name for service in health.loops if service.healthy}
        assert is_connected()

    eventually(lambda: not is_connected())


class Flaky(Service):
    """Raises each of *errors* once, and then succeeds."""

    name = "flaky"
    period = 10.0

    def __init__(self, errors: list[BaseException]) -> None:
        super().__init__()
        self._errors = errors
        self.calls: list[str] = []

    def run_once(self) -> float:
        self.calls.append("run_once")
        if self._errors:
            raise self._errors.pop()
        return self.period

    def recover(self) -> None:
        self.calls.append("recover")


@contextmanager
def running(service: Flaky) -> Iterator[Flaky]:
    service.start()
    try:
        yield service
    finally:
        service.stop()
        service.join(WAIT_TIMEOUT)


def test_failed_iteration_is_retried() -> None:
    with running(Flaky([ValueError()])) as service:
        eventually(lambda: service.calls == ["run_once", "recover", "run_once"] and service.health().healthy)


def test_repeated_failures_make_service_unhealthy() -> None:
    with running(Flaky([ValueError()] * 100)) as service:
        eventually(lambda: not service.health().healthy)
        assert service.health().alive


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_dead_thread_makes_service_unhealthy() -> None:
    with running(Flaky([GeneratorExit()])) as service:
        eventually(lambda: not service.health().alive)
        assert not service.health().healthy
