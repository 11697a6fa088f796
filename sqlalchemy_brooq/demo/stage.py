"""Helpers for the story: queries, and waiting for results with messages about the progress."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final, TypeVar

from sqlalchemy import Engine, text

from sqlalchemy_brooq.demo.account import Account
from sqlalchemy_brooq.demo.crew import Crew
from sqlalchemy_brooq.demo.interrupts import Interrupts

TIME_LIMIT: Final = 45.0
"""After this number of seconds, nothing is waited for. The summary then shows what is missing."""
PATIENCE: Final = 15.0
"""Seconds to wait for a single result."""

_LOOK: Final = 0.05
_TELL: Final = 1.0

T = TypeVar("T")


class Stage:
    """The report, the database and the workers of a run."""

    def __init__(self, account: Account, engine: Engine, crew: Crew, interrupts: Interrupts) -> None:
        self.account = account
        self.engine = engine
        self.crew = crew
        self.interrupts = interrupts

    def show(self, statement: str) -> None:
        """Print a statement and its result."""
        self.account.ask(self.engine, statement)

    def scalar(self, statement: str, **parameters: object) -> Any:
        """Return the only value in the result of *statement*."""
        with self.engine.connect() as connection:
            return connection.scalar(text(statement), parameters)

    def column(self, statement: str, **parameters: object) -> list[Any]:
        """Return the first column of the result of *statement*."""
        with self.engine.connect() as connection:
            return list(connection.scalars(text(statement), parameters))

    def until(self, ask: Callable[[], T], progress: Callable[[], str] | None = None, patience: float = PATIENCE) -> T:
        """Wait until *ask* returns something true, and return its last value, which is false after a timeout.

        The result of *progress* is printed about every second.

        Raises:
            Stopped: A signal arrived.
            WorkerFailed: A worker ended without being asked to.
        """
        began = told = time.monotonic()
        while not (value := ask()):
            self.interrupts.check()
            self.crew.check()
            now = time.monotonic()
            if now - began > patience or self.account.elapsed > TIME_LIMIT:
                if progress is not None:
                    self.account.say(f"Not waiting any longer: {progress()}")
                return value
            if progress is not None and now - told > _TELL:
                self.account.say(f"... {progress()}")
                told = now
            time.sleep(_LOOK)
        return value

    def until_quiet(self) -> None:
        """Wait until all jobs have ended."""
        self.until(lambda: self.scalar(UNFINISHED) == 0, self._how_far)

    def _how_far(self) -> str:
        total, unfinished = self.scalar("SELECT count(*) FROM job"), self.scalar(UNFINISHED)
        return f"{total - unfinished} of {total} jobs are over"


UNFINISHED: Final = "SELECT count(*) FROM job WHERE state IN ('pending', 'processing', 'failed')"
