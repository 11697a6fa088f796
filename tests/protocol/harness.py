"""The model's database, connections and clocks."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, Final
from uuid import UUID

import psycopg
import pytest
from prometheus_client import CollectorRegistry
from psycopg.rows import namedtuple_row
from psycopg.types.composite import CompositeInfo, register_composite
from sqlalchemy import URL, Connection, Engine, create_engine
from sqlalchemy.orm import Session

from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.db.sql import limits as limits_sql
from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.worker import worker
from sqlalchemy_brooq.worker.claiming import keyrotation, limiter, limits, planner, search
from sqlalchemy_brooq.worker.claiming.timing import TimeBudget
from sqlalchemy_brooq.worker.execution import steprecords
from sqlalchemy_brooq.worker.services import dispatcher, leases
from tests.protocol.changes import Change, Row, Snapshot
from tests.protocol.faults import Fault, FaultyConnection, FaultySession
from tests.protocol.workers import ITERATION_SECONDS, RecordingReporter, SteppedExecutor, SteppedWorker

CHANGE_LOG_DDL: Final = """
CREATE TABLE probe (job_id uuid, claimed_at timestamptz);
CREATE TABLE item AS SELECT generate_series(1, 5) AS id;
CREATE TABLE visit (job_id uuid, item int);
CREATE TABLE change (
    n bigint GENERATED ALWAYS AS IDENTITY, at timestamptz DEFAULT now(),
    statement_at timestamptz DEFAULT statement_timestamp(), old job, new job
) WITH (autovacuum_enabled = off);
CREATE FUNCTION log_change() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO change (old, new) VALUES (OLD, NEW);
    RETURN NULL;
END $$;
CREATE TRIGGER log_change AFTER INSERT OR UPDATE OR DELETE ON job FOR EACH ROW
    WHEN (current_setting('brooq_model.observer', true) IS DISTINCT FROM 'on') EXECUTE FUNCTION log_change();
"""
"""Logs all changes except the observer's. Autovacuum is off because it could deadlock with the TRUNCATE."""


@dataclass
class OpenTransaction:
    """An open transaction, and the changes to expect when it commits."""

    connection: Connection
    ends: Callable[[Change], Outcome | None] = lambda _: None
    """Returns the outcome that a change must write, or ``None`` if this transaction may not make that change."""
    claimer: str | None = None
    reaps: frozenset[UUID] = frozenset()
    holder: SteppedWorker | None = None
    """The worker that lost the response to this transaction's statement, if any."""
    on_commit: Callable[[], object] = lambda: None

    def end(self, *, commit: bool) -> None:
        with self.connection:
            transaction = self.connection.get_transaction()
            assert transaction is not None
            if commit:
                transaction.commit()
                self.on_commit()
            else:
                transaction.rollback()


@dataclass
class Harness:
    """State that is shared by all examples. The workers' clocks advance only when a step advances them."""

    url: URL
    engine: Engine = field(init=False)
    connections: list[FaultyConnection] = field(default_factory=list)
    """Idle connections, for the next worker."""
    open: list[OpenTransaction] = field(default_factory=list)
    started: float = field(default_factory=time.monotonic)
    elapsed: float = 0.0
    """Seconds since ``started`` on the dispatcher's clock."""
    heartbeat_elapsed: float = 0.0
    commit_fault: Fault | None = None
    """The fault that hits the commits of handler sessions."""

    def __post_init__(self) -> None:
        # Locks are held across steps, so waiting for one would block forever.
        self.engine = create_engine(self.url, connect_args={"options": "-c lock_timeout=500ms"}, pool_size=20)
        self.metrics = Metrics(CollectorRegistry())
        dsn = self.url.set(drivername="postgresql").render_as_string(hide_password=False)
        self._observer = psycopg.connect(dsn, autocommit=True, options="-c brooq_model.observer=on")
        self._observer.execute(CHANGE_LOG_DDL)
        info = CompositeInfo.fetch(self._observer, "job")
        assert info is not None
        register_composite(info, self._observer)

    def install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Patch workers to use the model's connections, executor, reporter and clocks."""
        monkeypatch.setattr("sqlalchemy_brooq.worker.service.PrivateConnection", self.connection)
        monkeypatch.setattr(worker, "Executor", SteppedExecutor)
        monkeypatch.setattr(worker, "EventReporter", RecordingReporter)
        monkeypatch.setattr(dispatcher, "time", SimpleNamespace(monotonic=self.clock))
        monkeypatch.setattr(planner, "time", SimpleNamespace(monotonic=self.clock))
        monkeypatch.setattr(TimeBudget, "spend", lambda *_: None)  # real durations mean nothing on these clocks
        monkeypatch.setattr(search, "COOLDOWN", 0.0)
        monkeypatch.setattr(search, "MAX_RESULT_AGE", ITERATION_SECONDS / 2)  # a claim always follows a search
        monkeypatch.setattr(dispatcher, "SETTLE_DELAY", 0.0)
        monkeypatch.setattr(keyrotation, "time", SimpleNamespace(monotonic=self.clock))
        monkeypatch.setattr(limits, "time", SimpleNamespace(monotonic=self.clock))
        monkeypatch.setattr(limiter, "time", SimpleNamespace(monotonic=self.clock))
        monkeypatch.setattr(leases, "time", SimpleNamespace(monotonic=lambda: self.started + self.heartbeat_elapsed))
        monkeypatch.setattr(limits_sql, "_IDLE_TIMEOUT", "0")  # on a busy machine, a step would look frozen
        monkeypatch.setattr(limiter, "LOCK_TOPIC", limits_sql.lock_topic())
        # Otherwise a job could become due in the middle of a step.
        monkeypatch.setattr(steprecords, "_OPEN_SENDER_DELAY", timedelta(hours=1))

    def clock(self) -> float:
        return self.started + self.elapsed

    def connection(self, engine: Engine, **_: Any) -> FaultyConnection:
        return self.connections.pop() if self.connections else FaultyConnection(engine, self.connections)

    def session(self) -> Session:
        session = FaultySession(self.engine)
        session.fault = self.commit_fault
        return session

    def clear(self) -> None:
        while self.open:
            self.open.pop().end(commit=False)
        self._observer.execute("TRUNCATE job, change, probe")
        # For small tables, this is faster than TRUNCATE.
        tables = "brooq_pause", "brooq_hold", "brooq_key", "brooq_override", "brooq_message", "brooq_step", "visit"
        self._observer.execute("".join(f"DELETE FROM {table};" for table in tables).encode())
        self.started = time.monotonic()

    def close(self) -> None:
        self.clear()
        for connection in self.connections:
            PrivateConnection.close(connection)
        self.engine.dispose()
        self._observer.close()

    def observe(self) -> tuple[Snapshot, list[Change]]:
        """Return a snapshot, and the changes since the previous call."""
        found = self._observer.execute("DELETE FROM change RETURNING n, at, statement_at, old, new").fetchall()
        changes = [Change(*change) for _, *change in sorted(found, key=lambda row: row[0])]
        # Separate columns load much faster than a composite value.
        with self._observer.cursor(row_factory=namedtuple_row, binary=True) as cursor:
            jobs: list[Row] = cursor.execute("SELECT * FROM job").fetchall()
        rows = {job.id: job for job in jobs}
        free = self._observer.execute("SELECT id FROM job FOR NO KEY UPDATE SKIP LOCKED") if self.open else None
        locked = frozenset(rows) - {id_ for (id_,) in free} if free else frozenset()
        probes = self._observer.execute("SELECT * FROM probe").fetchall()
        ((now,),) = self._observer.execute("SELECT now()")
        return Snapshot(now, rows, locked, probes), changes

    def query(self, statement: str) -> list[Any]:
        return self._observer.execute(statement.encode()).fetchall()

    def edit(self, statement: str, *parameters: Any) -> None:
        """Modify jobs without logging the change, to simulate the passing of time."""
        self._observer.execute(statement.encode(), parameters)
