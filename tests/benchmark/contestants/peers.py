"""Other Python queues, such as ``peers:pgqueuer-asyncpg``, each in its own virtual environment.

Idle workers use default settings, and drains use the best settings that the queue's documentation suggests. All queues
log only warnings and use only their default plugins. The code that calls them is in `tests.benchmark.peers`.
"""

from __future__ import annotations

import gc
import os
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING, Final, cast

from tests.benchmark.contestants import Contestant, Kind, Parent, Rates
from tests.benchmark.environments import Environment
from tests.benchmark.tasks import CreateTables, EnqueueBulk, EnqueueSingle, Progress, RunWorker

if TYPE_CHECKING:
    from tests.benchmark.peers import Adapter

PGQUEUER_BATCHES: Final[Mapping[str, int]] = {"asyncpg": 500, "psycopg": 200}
PROCRASTINATE_CONCURRENCY: Final = 20
CHANCY_CONCURRENCY: Final = 2_000
BEANQUEUE_BATCH: Final = 100
OBAN_LIMIT: Final = 100
OBAN_CONNECTIONS: Final = 10

PSYCOPG: Final = "psycopg[binary,pool]==3.3.9"


@dataclass(frozen=True)
class PeerSpec:
    """How to install and run a peer."""

    label: str
    module: tuple[str, str]
    """The adapter module in `tests.benchmark.peers`, and its variant."""
    environment: Environment
    packages: tuple[str, ...]
    """The packages whose versions are reported, starting with the queue itself."""
    unsettled_sql: str
    settings: str
    """A description of the drain settings, for the documentation."""
    rates: Rates
    kind: Kind = "peer"


_PGQUEUER: Final = Environment("pgqueuer", ("pgqueuer[asyncpg,psycopg]==1.6.0", "asyncpg==0.32.0", PSYCOPG))

PEERS: Final[Mapping[str, PeerSpec]] = {
    "pgqueuer-asyncpg": PeerSpec(
        "PgQueuer, asyncpg",
        ("pgqueuer", "asyncpg"),
        _PGQUEUER,
        ("pgqueuer", "asyncpg", "uvloop"),
        "SELECT 1 FROM pgqueuer LIMIT 1",
        "`batch_size=500` (larger batches are no faster), `uvloop` (as in its CLI), unlimited concurrency (default)",
        Rates(90_000, 3_600, 27_000),
    ),
    "pgqueuer-psycopg": PeerSpec(
        "PgQueuer, psycopg",
        ("pgqueuer", "psycopg"),
        _PGQUEUER,
        ("pgqueuer", "psycopg", "uvloop"),
        "SELECT 1 FROM pgqueuer LIMIT 1",
        "`batch_size=200` (larger batches are slower with psycopg), otherwise as above",
        Rates(65_000, 3_000, 17_000),
    ),
    "procrastinate": PeerSpec(
        "Procrastinate",
        ("procrastinate", ""),
        Environment("procrastinate", ("procrastinate==3.10.0", PSYCOPG)),
        ("procrastinate", "psycopg"),
        "SELECT 1 FROM procrastinate_jobs WHERE status IN ('todo', 'doing') LIMIT 1",
        "`concurrency=20` (higher values cause lock contention), 24 connections",
        Rates(24_000, 1_700, 1_000),
    ),
    "chancy": PeerSpec(
        "Chancy",
        ("chancy", ""),
        Environment("chancy", ("chancy==0.26.0", PSYCOPG)),
        ("chancy", "psycopg"),
        "SELECT 1 FROM chancy_jobs WHERE state IN ('pending', 'retrying', 'running') LIMIT 1",
        "async executor (its fastest), `eager_polling`, `concurrency=2000`",
        Rates(7_700, 1_800, 6_000),
    ),
    "beanqueue": PeerSpec(
        "BeanQueue",
        ("beanqueue", ""),
        Environment("beanqueue", ("beanqueue==1.2.0", "psycopg2-binary==2.9.13", "SQLAlchemy==2.1.9")),
        ("beanqueue", "psycopg2-binary", "SQLAlchemy"),
        "SELECT 1 FROM bq_tasks WHERE state IN ('PENDING', 'PROCESSING') LIMIT 1",
        "`BATCH_SIZE=100` (one transaction per batch), one thread (default; with more, jobs are settled one by one)",
        Rates(6_600, 1_300, 1_300),
    ),
    "oban": PeerSpec(
        "Oban",
        ("oban", ""),
        Environment("oban", ("oban==0.7.0", PSYCOPG), min_python=(3, 12)),
        ("oban", "psycopg", "uvloop"),
        "SELECT 1 FROM oban_jobs WHERE state IN ('available', 'executing', 'scheduled', 'retryable') LIMIT 1",
        "queue limit of 100 (higher values cause contention), 10 connections, `uvloop` (as in its CLI)",
        Rates(7_500, 1_900, 2_000),
    ),
    "awa": PeerSpec(
        "Awa",
        ("awa", ""),
        Environment("awa", ("awa-pg==0.6.9",)),
        ("awa-pg",),
        "",
        "`enqueue_many_copy`, 5,000 jobs per call (its documented bulk API)",
        Rates(100_000, 0, 0),
        "producer",
    ),
}


class Peer:
    """A contestant that runs an adapter in the peer's environment."""

    spec = ""

    def __init__(self, variant: str) -> None:
        peer = PEERS[variant]
        self.name = peer.label
        self.kind: Kind = peer.kind
        self.tables = f"peer {peer.module[0]}"
        self.rates = peer.rates
        self.unsettled_sql = peer.unsettled_sql
        self.peer = peer

    @property
    def python(self) -> str:
        return self.peer.environment.python()

    def versions(self) -> Mapping[str, str]:
        self.peer.environment.python()
        found = self.peer.environment.versions()
        package, *dependencies = [f"{name} {found.get(name.lower(), '?')}" for name in (*self.peer.packages, "Python")]
        name, _, version = package.rpartition(" ")
        return {name: version, f"used by {self.name}": ", ".join(dependencies)}

    def set_up(self, url: str) -> None:
        from tests.benchmark.child import run_task

        run_task(cast(Contestant, self), CreateTables(url))

    def fill(self, url: str, count: int) -> None:
        from tests.benchmark.child import run_task

        run_task(cast(Contestant, self), EnqueueBulk(url, count))

    def insert_sql(self, count: int) -> str:
        raise NotImplementedError(f"{self.name} cannot be filled with SQL")

    def create_tables(self, url: str) -> None:
        self._load_adapter().create_tables(url)

    def run_worker(self, task: RunWorker, progress: Progress, parent: Parent) -> None:
        self._load_adapter().run_worker(
            task, progress.stamp if task.timed else progress.mark, _ExitWhenFinished(parent)
        )

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        return self._load_adapter().enqueue_single(task, progress, parent)

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]:
        return self._load_adapter().enqueue_bulk(task, parent)

    def _load_adapter(self) -> Adapter:
        module, variant = self.peer.module
        adapter = cast("Adapter", import_module(f"tests.benchmark.peers.{module}").create(variant))
        gc.collect()  # after all imports, as for this library
        gc.freeze()
        return adapter


class _ExitWhenFinished:
    """Wraps `Parent` to exit as soon as the measurement is finished, skipping the peer's shutdown."""

    def __init__(self, parent: Parent) -> None:
        self.finished = parent.finished
        self._parent = parent

    def wait_for_start(self) -> None:
        self._parent.wait_for_start()
        threading.Thread(target=self._exit, daemon=True).start()

    def _exit(self) -> None:
        self.finished.wait()
        os._exit(0)


def create(variant: str) -> Contestant:
    if variant not in PEERS:
        raise ValueError(f"variant must be one of {', '.join(PEERS)}, got {variant!r}")
    return cast(Contestant, Peer(variant))
