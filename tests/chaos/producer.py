"""A producer that keeps the workers supplied with jobs, and retries through outages."""

from __future__ import annotations

import threading
from typing import Final

import kombu.exceptions
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.chaos.audit import Auditor
from tests.chaos.celery_tasks import Caller
from tests.chaos.flow_control import add_flow_jobs
from tests.chaos.graphs import add_graph
from tests.chaos.replays import add_order
from tests.chaos.shared_limit import add_member_jobs
from tests.chaos.workflows import add_workflows
from tests.chaos.workload import jobs, troublesome_jobs
from tests.support.host import OUTAGE_ERRORS, managed_session

BATCH_SIZE: Final = 20
MAX_BACKLOG: Final = 600


class Producer:
    """Enqueues *total* jobs from a background thread."""

    def __init__(self, engine: Engine, total: int) -> None:
        self._engine = engine
        self._total = total
        self._auditor = Auditor(engine)
        self._caller = Caller(engine)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="producer")
        #: Jobs whose commit was confirmed.
        self.enqueued = 0
        self.retries = 0

    @property
    def finished(self) -> bool:
        return self.enqueued == self._total

    def start(self) -> None:
        with managed_session(self._engine) as session:
            brooq.enqueue_many(session, troublesome_jobs())
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join()

    def _run(self) -> None:
        while not (self._stopping.is_set() or self.finished):
            try:
                self._run_once()
            except (*OUTAGE_ERRORS, kombu.exceptions.OperationalError):
                self.retries += 1
                self._stopping.wait(0.1)

    def _run_once(self) -> None:
        if self._auditor.unfinished() >= MAX_BACKLOG:
            self._stopping.wait(0.05)
            return
        last = min(self.enqueued + BATCH_SIZE, self._total)
        with managed_session(self._engine) as session:
            session.add_all(jobs(self.enqueued, last))
        add_graph(self._engine)
        round_number = self.enqueued // BATCH_SIZE
        add_workflows(self._engine, round_number)
        add_flow_jobs(self._engine)
        add_member_jobs(self._engine)
        add_order(self._engine, round_number)
        self._caller.call(round_number)
        self.enqueued = last
