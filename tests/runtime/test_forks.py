"""Workers in forked processes, and forks while a worker is running."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import pytest
from sqlalchemy import URL, Engine, NullPool, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import claim
from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.queue import queue_state
from sqlalchemy_brooq.telemetry import metrics
from sqlalchemy_brooq.worker.execution import attempt
from tests.support.programs import await_line, program
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


@contextmanager
def forked(body: Callable[[], object]) -> Iterator[int]:
    """Run *body* in a forked child, and check that it exits successfully after the block."""
    pid = os.fork()
    if not pid:
        try:
            body()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    try:
        yield pid
        _, status = eventually(lambda: (result := os.waitpid(pid, os.WNOHANG)) != (0, 0) and result) or (0, -1)
        assert status == 0
    finally:
        with suppress(ProcessLookupError, ChildProcessError):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


def enqueue(engine: Engine, number: int, topic: str = "t") -> None:
    with Session(engine) as session, session.begin():
        brooq.enqueue_many(session, [brooq.Job(topic) for _ in range(number)])


def backends(engine: Engine) -> dict[int, set[int]]:
    """Return the backend PIDs that each worker process has used."""
    result: dict[int, set[int]] = {}
    with engine.connect() as connection:
        for process, backend in connection.execute(text("SELECT result->0, result->1 FROM job WHERE state = 'done'")):
            result.setdefault(process, set()).add(backend)
    return result


@pytest.mark.extended
def test_child_does_not_use_pooled_connection_of_parent(make_queue: MakeQueue, engine: Engine) -> None:
    queue = make_queue(engine)

    @queue.handler("t", transactional=True, keep_result=True)
    def handle(claim: brooq.Claim, session: Session) -> list[int]:
        return [os.getpid(), session.execute(text("SELECT pg_backend_pid()")).scalar_one()]

    enqueue(engine, 400)
    with engine.connect() as connection:
        pooled = connection.scalar(text("SELECT pg_backend_pid()"))

    def work() -> None:
        with queue:
            eventually(lambda: len(backends(engine)) > 1 and all_settled(engine)())

    def have_both_worked() -> bool:
        enqueue(engine, 10)  # or one could do all before the other begins
        return len(backends(engine)) > 1

    with forked(work), forked(work), engine.connect() as connection:
        assert connection.scalar(text("SELECT pg_backend_pid()")) == pooled
        eventually(have_both_worked)

    result = backends(engine)
    assert len(result) == 2
    assert not set.intersection(*result.values())
    assert pooled not in set.union(*result.values())


FORK_SCRIPT = """
import os, sys, warnings
import sqlalchemy as sa, sqlalchemy_brooq as brooq
from sqlalchemy_brooq.telemetry.metrics import SampleKind
from tests.support.waiting import eventually

engine = sa.create_engine(sys.argv[1])
queue = brooq.Queue(engine, brooq.Config(poll_interval="20ms", reaper_period="50ms"))
done = []
queue.handler("t")(lambda claim: done.append(claim.id))


def sessions():
    with engine.connect() as connection:
        query = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND backend_type ~ 'client'"
        return set(connection.scalars(sa.text(query)))


with queue:
    # Four of the worker's and this one. Maintenance has a further connection until its first round has ended.
    eventually(lambda: queue.metrics.samples.get(SampleKind.SCHEDULE_DELAYS))
    eventually(lambda: not queue._state.worker._connections.get("maintenance")._connection and len(sessions()) == 5)
    before = sessions()
    warnings.filterwarnings("ignore", ".*multi-threaded, use of fork")  # Python 3.15 would raise it as an error
    if not (pid := os.fork()):
        assert queue.health() is None
        assert queue.stop() is None
        engine.connect().close()
        sys.exit()  # a normal exit, which runs all finalizers
    assert os.waitpid(pid, 0)[1] == 0
    with queue.begin() as session:
        session.add(brooq.Job("t"))
    eventually(lambda: done)
    assert before <= sessions()
    print("failures", [loop for loop in queue.health().loops if loop.failures], flush=True)
"""


@pytest.mark.extended
def test_fork_does_not_affect_running_queue(database_url: URL) -> None:
    with program(FORK_SCRIPT, database_url) as process:
        await_line(process, "failures []")
        assert process.wait(WAIT_TIMEOUT) == 0


@pytest.mark.extended
@pytest.mark.parametrize("lock", [claim._lock, attempt._lock, metrics._lock], ids=["claim", "attempt", "metrics"])
def test_lock_held_during_fork_is_free_in_child(lock: threading.Lock) -> None:
    held = threading.Event()

    def hold() -> None:
        with lock:
            held.set()
            time.sleep(0.2)  # longer than an unsynchronized fork would take

    holder = threading.Thread(target=hold)
    holder.start()
    held.wait()

    def child() -> None:
        assert lock.acquire(timeout=WAIT_TIMEOUT)

    with forked(child):
        holder.join()


FORK: multiprocessing.context.ForkContext = multiprocessing.get_context("fork")


@pytest.mark.extended
def test_signal_terminates_process_forked_by_handler(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    codes: list[int | None] = []

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
            process = FORK.Process(target=time.sleep, args=[60])
            process.start()
            assert process.pid is not None
            os.kill(process.pid, number)  # possibly before the process has started running
            process.join(WAIT_TIMEOUT)
            codes.append(process.exitcode)
            process.kill()

    def stop_when_settled() -> None:
        with suppress(AssertionError):
            eventually(all_settled(engine))
        queue.stop()

    enqueue(engine, 1)
    queue.run(ready=threading.Thread(target=stop_when_settled).start)

    assert codes == [-signal.SIGTERM] * 3 + [-signal.SIGKILL]


def exit_child(number: int) -> None:
    if number == 1:
        sys.exit(3)
    if number == 2:
        sys.exit("exit message")
    if number == 3:
        raise ValueError("the child fails")


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "transactional"), [("sync", True), ("async", False)])
def test_forked_child_exits_when_handler_returns(
    engine: Engine, make_queue: MakeQueue, kind: str, transactional: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    async_engine = create_async_engine(engine.url, poolclass=NullPool)
    queue = make_queue(async_engine if kind == "async" else engine, workers=1, prefetch=10, max_attempts=1)
    parent, codes = os.getpid(), []

    def body(claim: brooq.Claim, *_: object) -> None:
        os.write(2, f"{os.getpid()} runs {claim.payload}\n".encode())
        if os.getpid() != parent:
            return
        if not (pid := os.fork()):
            exit_child(claim.payload)
            return
        killer = threading.Timer(10, os.kill, [pid, signal.SIGKILL])  # fires only if the test fails
        killer.start()
        codes.append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        killer.cancel()

    async def coroutine(claim: brooq.Claim, *_: object) -> None:
        body(claim)

    queue.register("t", body if kind == "sync" else coroutine, brooq.HandlerOptions(transactional=transactional))
    add_jobs(engine, *(brooq.Job("t", number) for number in range(4)))
    with queue:
        eventually(all_settled(engine))

    assert codes == [0, 3, 1, 1]
    stderr = capfd.readouterr().err
    assert [line for line in stderr.splitlines() if " runs " in line] == [f"{parent} runs {n}" for n in range(4)]
    assert "exit message" in stderr
    assert "ValueError: the child fails" in stderr


def test_async_engine_pool_is_not_shared(make_queue: MakeQueue, async_engine_url: URL) -> None:
    async_engine = create_async_engine(async_engine_url)
    queue = make_queue(async_engine)
    inherited = queue_state(queue).worker_engine()
    with inherited.connect() as connection:
        pooled = connection.scalar(text("SELECT pg_backend_pid()"))

    def child() -> None:
        with inherited.connect() as connection:
            assert connection.scalar(text("SELECT pg_backend_pid()")) != pooled
        assert async_engine.sync_engine.pool is not pool

    pool = async_engine.sync_engine.pool
    with forked(child):
        pass

    with inherited.connect() as connection:
        assert connection.scalar(text("SELECT pg_backend_pid()")) == pooled
    queue.close()


def test_closing_connection_in_child_does_not_affect_parent(engine: Engine) -> None:
    private = PrivateConnection(engine)

    def child() -> None:
        private.detach_after_fork()
        private.drop()

    with private.transaction(timeout=10) as connection:
        connection.execute(text("INSERT INTO job (topic) VALUES ('t')"))
        with forked(child):
            pass

    private.close()
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM job")) == 1
