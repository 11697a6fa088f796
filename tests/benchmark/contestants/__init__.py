"""The queues that are compared.

A contestant is specified as ``module:variant``, where the module is in this package or is a dotted path. Child
processes import it too, possibly in another virtual environment.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Mapping
from importlib import import_module
from typing import Literal, NamedTuple, Protocol, cast

from tests.benchmark.tasks import EnqueueBulk, EnqueueSingle, Progress, RunWorker

Kind = Literal["async", "threads", "loop", "command", "peer", "producer", "application"]
"""This library (``async``, ``threads``, ``command``), bare SQL (``loop``), a ``peer``, an enqueue-only peer, or any
queue that runs the ``application``."""


class Rates(NamedTuple):
    """Approximate jobs per second, used to size measurements so that they take similar time for every queue."""

    bulk: int
    single: int
    drain: int


class Parent(Protocol):
    """The parent process, as seen by a child."""

    finished: threading.Event
    """Set when the measurement is finished."""

    def wait_for_start(self) -> None:
        """Report that the child is ready, and wait for the start signal."""


class Contestant(Protocol):
    """A queue under test. `create_tables`, `run_worker` and the enqueue methods run in a child process."""

    name: str
    """The label in the tables."""
    spec: str
    kind: Kind
    tables: str
    """Identifies the schema. Contestants with the same schema share template databases."""
    rates: Rates

    @property
    def python(self) -> str:
        """The interpreter for its child processes."""

    unsettled_sql: str
    """A cheap query that returns a row while a started job is not yet settled."""

    def versions(self) -> Mapping[str, str]:
        """Return the versions of its packages."""

    def set_up(self, url: str) -> None:
        """Call `create_tables` in a suitable process."""

    def fill(self, url: str, count: int) -> None:
        """Insert *count* jobs."""

    def insert_sql(self, count: int) -> str:
        """Return a statement that inserts *count* jobs, if the queue supports that."""

    def create_tables(self, url: str) -> None:
        """Create the tables in an empty database."""

    def run_worker(self, task: RunWorker, progress: Progress, parent: Parent) -> None:
        """Run jobs until the measurement is finished. Each handler marks the ``n`` of its payload in *progress*."""

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        """Enqueue jobs one by one, numbered from 0, and return the elapsed ``seconds``."""

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]:
        """Enqueue jobs and return the elapsed ``seconds`` and, optionally, the time spent ``building`` objects."""


JobKind = Literal["ready"]


def load_contestant(spec: str) -> Contestant:
    module, _, variant = spec.partition(":")
    path = module if "." in module else f"{__name__}.{module}"
    contestant = cast(Contestant, import_module(path).create(variant))
    contestant.spec = spec
    return contestant


class JobTableContestant:
    """Base class for contestants that use the ``job`` table."""

    spec = ""
    tables = "ours"
    python = sys.executable
    unsettled_sql = "SELECT 1 FROM job WHERE state = 'processing' AND locked_until IS NOT NULL LIMIT 1"

    def set_up(self, url: str) -> None:
        self.create_tables(url)

    def create_tables(self, url: str) -> None:
        raise NotImplementedError

    def fill(self, url: str, count: int) -> None:
        import psycopg

        with psycopg.connect(url.replace("+psycopg", "", 1), autocommit=True) as connection:
            connection.execute(self.insert_sql(count).encode())

    def insert_sql(self, count: int) -> str:
        return f"""
            INSERT INTO job (topic, payload)
            SELECT 'bench', jsonb_build_object('n', n) FROM generate_series(0, {count} - 1) n"""
