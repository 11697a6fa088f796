"""The main function of a worker process.

Its connections use the process ID as their application name, so the transition log shows who wrote each outcome. The
exit code is 0 after a clean stop, and ``EX_TEMPFAIL`` if the server was down at startup.
"""

from __future__ import annotations

import faulthandler
import logging
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from unittest.mock import patch

from sqlalchemy import make_url
from sqlalchemy.exc import OperationalError

from sqlalchemy_brooq.cli.logs import enable_own_loggers
from sqlalchemy_brooq.db.engines import sync_engine
from sqlalchemy_brooq.db.sql import leases as leases_sql
from sqlalchemy_brooq.errors import LifecycleError
from sqlalchemy_brooq.queue import queue_state
from sqlalchemy_brooq.runtime.group import QueueGroup
from sqlalchemy_brooq.runtime.signals import StopSignals
from sqlalchemy_brooq.worker.claiming.prefetch import MAX_WAIT, Prefetch
from sqlalchemy_brooq.worker.options import RunOptions
from sqlalchemy_brooq.worker.store import Backlog
from tests.chaos.shared_limit import DEFAULT_POOL_MEMBERS
from tests.chaos.workflows import QUICK_TOPIC
from tests.chaos.workload import POOLS, SLOTS, EngineKind, build_queue
from tests.support.host import host_process

RESTART_DELAY: Final = 0.2

log = logging.getLogger("tests.chaos")


class BurstPrefetch(Prefetch):
    """Always prefetches the bursts of quick jobs. In this mixed workload, a worker would rarely earn that by itself."""

    max_wait = MAX_WAIT

    def plan(self, backlogs: Sequence[Backlog], *_: object) -> tuple[Sequence[Backlog], int]:
        return (backlogs[:1], 3 * SLOTS) if backlogs[0].topic == QUICK_TOPIC else (backlogs, 0)


def run_worker(url: str, kind: EngineKind, seconds: float, version: int, identity: Path, log_path: Path) -> None:
    """Run jobs until a signal arrives. Once started, write the worker's name to the file *identity*."""
    exit_with_parent()
    with log_path.open("wb") as file:
        os.dup2(file.fileno(), sys.stderr.fileno())
    faulthandler.enable(sys.stderr.fileno())
    logging.basicConfig(format="%(asctime)s %(levelname)s %(threadName)s %(message)s", level=logging.INFO)
    logging.getLogger("sqlalchemy_brooq.worker").addFilter(lambda record: not record.getMessage().startswith("JobDone"))
    # Revoked leases count as requeues, so an unlucky job would otherwise wait for minutes after its next expired lease.
    leases_sql.MAX_REQUEUE_DELAY = 8  # type: ignore[misc]
    if kind == "sync":
        patch("sqlalchemy_brooq.worker.worker.create_prefetch", return_value=BurstPrefetch()).start()
    queue = build_queue(make_url(url).update_query_dict({"application_name": str(os.getpid())}), kind, seconds, version)

    def write_identity() -> None:
        if (health := queue.health()) is not None:
            identity.write_text(f"{health.worker}\n")

    try:
        with host_process(sync_engine(queue_state(queue).database.engine)):
            enable_own_loggers()  # as `brooq-worker run` does
            # So one worker serves all members of the Limit, and each of the others serves one pool of them.
            excluded = frozenset(DEFAULT_POOL_MEMBERS if kind == "sync" else ())
            options = RunOptions(pools=POOLS.get(kind), excluded_topics=excluded)
            report = QueueGroup({queue_state(queue): ""}).run(options, write_identity, StopSignals())
    except (OperationalError, LifecycleError) as error:
        cause = error.__cause__ if isinstance(error, LifecycleError) else error  # with an AsyncEngine it is wrapped
        if identity.exists() or not isinstance(cause, OperationalError):
            raise
        log.warning("could not connect at startup: %s", error)
        time.sleep(RESTART_DELAY)
        sys.exit(os.EX_TEMPFAIL)
    sys.exit(0 if report.clean else 1)


def exit_with_parent() -> None:

    def wait() -> None:
        if (parent := multiprocessing.parent_process()) is not None:
            parent.join()
            os._exit(1)

    threading.Thread(target=wait, daemon=True).start()
