"""The demo: takes the shop through a commit, a rollback, a retry and a crash, then verifies the database."""

from __future__ import annotations

import os
import random
import secrets
import signal
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

import click
from sqlalchemy import URL, Engine, NullPool, Select, any_, column, create_engine, func, make_url, select, table
from sqlalchemy.orm import sessionmaker
from sqlalchemy.schema import CreateSchema, DropSchema

from sqlalchemy_brooq import BrooqError, Job
from sqlalchemy_brooq.db.connecting import CONNECT_TIMEOUT
from sqlalchemy_brooq.db.embedded import EmbeddedPostgres
from sqlalchemy_brooq.demo import shop
from sqlalchemy_brooq.demo.worker import LEASE_SECONDS, WorkerProcess
from sqlalchemy_brooq.migrations import migrate

WAIT_TIMEOUT: Final = 45.0
POLL_INTERVAL: Final = 0.05
EXTRA_ORDERS: Final = 47
#: After this many signals, stop waiting for an unresponsive server.
MAX_DEFERRED_SIGNALS: Final = 2

_JOB_COUNT: Final = select(func.count()).select_from(Job)
_ORDER_ID: Final = Job.payload["order_id"].as_integer()


def run_demo(database_url: str | None, *, seed: int) -> int:
    """Run the demo and remove everything that it created. Must be called in the main thread.

    Args:
        database_url: The psycopg URL of a database in which to create a temporary schema. With ``None``, an embedded
            server is started.
        seed: Seed for the random orders.

    Returns:
        The exit code: 0 if all checks passed, 1 if not, or 128 plus the number of the signal that stopped the demo.

    Raises:
        BrooqError: PostgreSQL failed to start, a worker exited unexpectedly or a step timed out.
    """
    database = _embedded_server() if database_url is None else _temporary_schema(make_url(database_url))
    passed = False
    with _defer_signals() as signals, database as url, ExitStack() as cleanup, suppress(InterruptedError):
        engine = create_engine(url)
        cleanup.callback(engine.dispose)
        migrate(engine)
        shop.create_tables(engine)
        workers = []
        for name in ("worker A", "worker B"):
            workers.append(WorkerProcess(name, url))
            cleanup.callback(workers[-1].kill)
        click.echo(f"Started {' and '.join(f'{worker.name} (pid {worker.pid})' for worker in workers)}.")
        passed = _Demo(engine, workers, signals, seed).run()
    if signals:
        click.echo(f"Stopped by {signal.Signals(signals[0]).name}.")
        return 128 + signals[0]
    return 0 if passed else 1


class _Demo:
    """The steps of the demo. Every result that they print is read from the database."""

    def __init__(self, engine: Engine, workers: list[WorkerProcess], signals: list[int], seed: int) -> None:
        self._sessions = sessionmaker(engine, expire_on_commit=False)
        self._workers = {worker.pid: worker for worker in workers}
        self._signals = signals
        self._rng = random.Random(seed)  # noqa: S311
        self._order_ids: list[int] = []

    def run(self) -> bool:
        """Run all steps and return whether the final checks passed."""
        self._show_commit()
        self._show_rollback()
        self._show_retry()
        self._show_crash()
        return self._verify()

    def _show_commit(self) -> None:
        _print_heading("1. Commit: an order and its jobs are saved in one transaction")
        _print("session.add(order)", fg="cyan")
        _print('session.add(brooq.Job("sale.record", {"order_id": order.id}))', fg="cyan")
        _print('session.add(brooq.Job("receipt.send", {"order_id": order.id, ...}))', fg="cyan")
        order = self._place_order()
        _print(f"Committed order {order.id}: {order.product_name} for {order.email}, ${order.total}.")
        self._show_job(order, "sale.record", "done")
        self._show_job(order, "receipt.send", "done")

    def _show_rollback(self) -> None:
        _print_heading("2. Rollback: no order, no jobs")
        new_jobs = _JOB_COUNT.where(_ORDER_ID.not_in(self._order_ids))
        with self._sessions() as session:
            try:
                shop.place_random_order(session, self._rng, card=shop.DECLINED_CARD)
            except shop.PaymentDeclinedError as error:
                _print(f"The next order inserted {session.scalar(new_jobs)} jobs, but {error}.")
                session.rollback()
            _print(f"After the rollback, {session.scalar(new_jobs)} of those jobs exist.")

    def _show_retry(self) -> None:
        _print_heading("3. Retry: a job that fails runs again, with backoff")
        order = self._place_order(domain=shop.FLAKY_DOMAIN)
        _print(f"Committed order {order.id}. Sending email to {order.email} will fail twice.")
        job = self._show_job(order, "receipt.send", "done")
        _print(f"Last error: {job.last_error}")
        self._wait_until_idle()

    def _show_crash(self) -> None:
        _print_heading("4. Crash: a worker is killed in the middle of a job")
        with self._sessions() as session:
            # Locking the products stops the handler between its two writes, so it is killed mid-transaction.
            session.execute(select(shop.Product).with_for_update(key_share=True))
            backend = session.scalar(select(func.pg_backend_pid()))
            order = self._place_order()
            locks = table("pg_locks", column("pid"), column("granted"))
            blocked = select(locks.c.pid).where(~locks.c.granted, any_(func.pg_blocking_pids(locks.c.pid)) == backend)
            self._wait_for(blocked, "the handler to start")
            worker = self._worker_of(self._show_job(order, "sale.record", "processing"))
            worker.kill()
        _print(f"kill -9 {worker.pid}  # {worker.name} has written a ledger entry, but not committed", fg="red")
        _print(f"Its {LEASE_SECONDS}-second lease expires while {EXTRA_ORDERS} more orders come in...")
        for _ in range(EXTRA_ORDERS):
            self._place_order()
        self._show_job(order, "sale.record", "done")
        self._wait_until_idle()

    def _verify(self) -> bool:
        _print_heading(f"{'5. Check the database':<45}{'expected':>8}{'found':>8}")
        orders = len(self._order_ids)
        with self._sessions() as session:
            jobs = session.scalars(select(Job).where(_ORDER_ID.is_not(None))).all()
            entries = Counter(session.scalars(select(shop.LedgerEntry.order_id)))
        checks = [
            ("Jobs done (two per order)", 2 * orders, sum(job.state == "done" for job in jobs)),
            ("Jobs of rolled-back orders", 0, sum(job.payload["order_id"] not in self._order_ids for job in jobs)),
            ("Receipts sent", orders, sum(job.result is not None for job in jobs)),
            ("Orders with exactly one ledger entry", orders, sum(count == 1 for count in entries.values())),
        ]
        for label, expected, found in checks:
            status = click.style("ok", fg="green") if found == expected else click.style("FAILED", fg="red")
            _print(f"{label:<42}{expected:>8}{found:>8}  {status}")
        if failures := sum(found != expected for _, expected, found in checks):
            _print_heading(f"{failures} of {len(checks)} checks FAILED.")
        else:
            _print_heading("All checks passed: no job was lost, and no sale was recorded twice.")
        return not failures

    def _place_order(self, **options: str) -> shop.Order:
        with self._sessions.begin() as session:
            order = shop.place_random_order(session, self._rng, **options)
        self._order_ids.append(order.id)
        return order

    def _show_job(self, order: shop.Order, topic: str, state: str) -> Job:
        """Wait until a job of *order* reaches *state*, and print it."""
        query = select(Job).filter_by(topic=topic, state=state).where(order.id == _ORDER_ID)
        job: Job = self._wait_for(query, f"{topic} to be {state}")
        row = f"order {order.id}  {topic:<12}  {state:<10}  attempt {job.attempts}  {self._worker_of(job).name}"
        _print(f"-> {row}", fg="green" if state == "done" else "yellow")
        return job

    def _worker_of(self, job: Job) -> WorkerProcess:
        _host, pid, _token = str(job.locked_by).rsplit(":", 2)
        return self._workers[int(pid)]

    def _wait_until_idle(self) -> None:
        unfinished = select(Job.id).where(Job.state.in_(["pending", "processing", "failed"]))
        self._wait_for(select(~unfinished.exists()), "all jobs to finish")

    def _wait_for(self, query: Select[Any], description: str) -> Any:
        """Poll *query* until it returns a true value, and return that value."""
        deadline = time.monotonic() + WAIT_TIMEOUT
        while time.monotonic() < deadline:
            if self._signals:
                raise InterruptedError
            for worker in self._workers.values():
                worker.check()
            with self._sessions() as session:
                if value := session.scalar(query):
                    return value
            time.sleep(POLL_INTERVAL)
        raise BrooqError(f"Timed out after {WAIT_TIMEOUT:.0f} s waiting for {description}.")


@contextmanager
def _embedded_server() -> Iterator[URL]:
    # Variables such as PGHOSTADDR would redirect connections to another server.
    libpq_variables = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("PG")}
    try:
        with EmbeddedPostgres(settings={"fsync": "off"}) as server:
            click.echo("Started a temporary PostgreSQL server for a small shop.")
            yield server.url()
    finally:
        os.environ.update(libpq_variables)
    click.echo("Removed the temporary server.")


@contextmanager
def _temporary_schema(url: URL) -> Iterator[URL]:
    schema = f"brooq_demo_{secrets.token_hex(4)}"
    url = url.set(query={"connect_timeout": str(CONNECT_TIMEOUT), **url.query})
    engine = create_engine(url, poolclass=NullPool)
    with engine.begin() as connection:
        connection.execute(CreateSchema(schema))
    try:
        click.echo(f"Created the temporary schema {schema} for a small shop.")
        options = [*url.normalized_query.get("options", ()), f"-c search_path={schema}"]
        yield url.update_query_dict({"options": " ".join(options)})
    finally:
        with engine.begin() as connection:
            connection.execute(DropSchema(schema, cascade=True))
    click.echo("Dropped the temporary schema.")


@contextmanager
def _defer_signals() -> Iterator[list[int]]:
    """Collect termination signals in a list, so that they cannot interrupt setup or cleanup halfway."""
    received: list[int] = []

    def record(signum: int, _frame: object) -> None:
        received.append(signum)
        if len(received) > MAX_DEFERRED_SIGNALS:
            raise KeyboardInterrupt

    with ExitStack() as restore:
        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            restore.callback(signal.signal, signum, signal.signal(signum, record))
        yield received


def _print_heading(text: str) -> None:
    click.secho(f"\n{text}", bold=True)


def _print(text: str, fg: str | None = None) -> None:
    click.secho(f"   {text}", fg=fg)
