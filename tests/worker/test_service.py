"""The base class of background services: retries and health."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from sqlalchemy_brooq.worker.service import Service
from tests.support.waiting import WAIT_TIMEOUT, eventually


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
