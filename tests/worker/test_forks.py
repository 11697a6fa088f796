"""A queue in forked processes: built before the fork and started after it, and never on a connection of the
parent's.
"""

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
from sqlalchemy import URL, Engine, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import claim
from sqlalchemy_brooq.db.connection import PrivateConnection
from sqlalchemy_brooq.telemetry import metrics
from sqlalchemy_brooq.worker import attempt
from tests.support.handlers import sync_and_async
from tests.support.programs import await_line, program
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")  # its children do nothing with threads


@contextmanager
def forked(body: Callable[[], object]) -> Iterator[int]:
    """Run *body* in a forked child, and fail unless it has ended well at the end of the block."""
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
        _, status = eventually(lambda: (found := os.waitpid(pid, os.WNOHANG)) != (0, 0) and found) or (0, -1)
        assert status == 0
    finally:
        with suppress(ProcessLookupError, ChildProcessError):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


def enqueue(engine: Engine, number: int, topic: str = "t") -> None:
    with Session(engine) as session, session.begin():
        brooq.enqueue_many(session, [brooq.Job(topic) for _ in range(number)])


def backends(engine: Engine) -> dict[int, set[int]]:
    """Return which process has run its jobs on which server sessions."""
    found: dict[int, set[int]] = {}
    with engine.connect() as connection:
        for process, backend in connection.execute(text("SELECT result->0, result->1 FROM job WHERE state = 'done'")):
            found.setdefault(process, set()).add(backend)
    return found


def test_a_queue_built_before_a_fork_works_in_the_child(
    make_queue: MakeQueue, engine: Engine, engine_kind: str
) -> None:
    queue = make_queue(engine)
    queue.handler("t", keep_result=True)(lambda _: [os.getpid(), 0])
    enqueue(engine, 20)  # it has a connection in its pool from now on

    def child() -> None:
        own = create_engine(engine.url)
        with queue:
            eventually(all_settled(own))

    with forked(child) as pid:
        pass

    assert backends(engine).keys() == {pid}


@pytest.mark.slow
def test_a_connection_that_was_in_the_pool_at_the_fork_stays_the_parents(make_queue: MakeQueue, engine: Engine) -> None:
    queue = make_queue(engine)

    @queue.handler("t", transactional=True, keep_result=True)
    def told(claim: brooq.Claim, session: Session) -> list[int]:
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

    found = backends(engine)
    assert len(found) == 2
    assert not set.intersection(*found.values())
    assert pooled not in set.union(*found.values())


def test_an_async_engine_with_pooled_connections_is_not_shared_either(
    make_queue: MakeQueue, async_engine_url: URL
) -> None:
    asyncs = create_async_engine(async_engine_url)
    queue = make_queue(asyncs)
    inherited = queue.worker_engine()
    with inherited.connect() as connection:
        pooled = connection.scalar(text("SELECT pg_backend_pid()"))

    def child() -> None:
        with inherited.connect() as connection:
            assert connection.scalar(text("SELECT pg_backend_pid()")) != pooled
        assert asyncs.sync_engine.pool is not pool

    pool = asyncs.sync_engine.pool
    with forked(child):
        pass

    with inherited.connect() as connection:
        assert connection.scalar(text("SELECT pg_backend_pid()")) == pooled
    queue.close()


def test_what_a_child_does_to_a_connection_of_its_parents_stays_in_the_child(engine: Engine) -> None:
    private = PrivateConnection(engine)

    def child() -> None:
        private.cut_off()
        private.drop()

    with private.transaction(limit=10) as connection:
        connection.execute(text("INSERT INTO job (topic) VALUES ('t')"))
        with forked(child):
            pass

    private.close()
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM job")) == 1


FORKING = """
import os, sys
import sqlalchemy as sa, sqlalchemy_brooq as brooq
from tests.support.waiting import eventually

engine = sa.create_engine(sys.argv[1])
queue = brooq.Queue(engine, brooq.Config(poll_interval="20ms", reaper_period="50ms"))
done = []
queue.handler("t")(lambda claim: done.append(claim.id))


def sessions():
    with engine.connect() as connection:
        return set(connection.scalars(sa.text("SELECT pid FROM pg_stat_activity WHERE datname = current_database()")))


with queue:
    eventually(lambda: len(sessions()) >= 5)
    before = sessions()
    if not (pid := os.fork()):
        assert queue.health() is None
        assert queue.stop() is None
        engine.connect().close()
        sys.exit()  # leaves the block, and ends as any program does, with all that is finalized then
    assert os.waitpid(pid, 0)[1] == 0
    with queue.begin() as session:
        session.add(brooq.Job("t"))
    eventually(lambda: done)
    assert before <= sessions()
    print("failures", [loop for loop in queue.health().loops if loop.failures], flush=True)
"""


@pytest.mark.slow
def test_a_fork_of_a_process_with_a_running_queue_does_not_touch_it(database_url: URL) -> None:
    with program(FORKING, database_url) as process:
        await_line(process, "failures []")
        assert process.wait(WAIT_TIMEOUT) == 0


@pytest.mark.parametrize("lock", [claim._lock, attempt._lock, metrics._lock], ids=["claim", "attempt", "metrics"])
def test_a_lock_that_a_thread_holds_at_the_fork_is_free_in_the_child(lock: threading.Lock) -> None:
    held = threading.Event()

    def hold() -> None:
        with lock:
            held.set()
            time.sleep(0.2)  # longer than a fork takes that doesn't wait

    holder = threading.Thread(target=hold)
    holder.start()
    held.wait()

    def child() -> None:
        assert lock.acquire(timeout=WAIT_TIMEOUT)

    with forked(child):
        holder.join()


FORK: multiprocessing.context.ForkContext = multiprocessing.get_context("fork")


def test_a_signal_ends_a_process_that_a_handler_has_forked(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    codes: list[int | None] = []

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
            process = FORK.Process(target=time.sleep, args=[60])
            process.start()
            assert process.pid is not None
            os.kill(process.pid, number)  # at once: it may not have begun yet
            process.join(WAIT_TIMEOUT)
            codes.append(process.exitcode)
            process.kill()

    def end() -> None:
        with suppress(AssertionError):
            eventually(all_settled(engine))
        queue.stop()

    enqueue(engine, 1)
    queue.run(ready=threading.Thread(target=end).start)

    assert codes == [-signal.SIGTERM] * 3 + [-signal.SIGKILL]


def leave(number: int) -> None:
    if number == 1:
        sys.exit(3)
    if number == 2:
        sys.exit("the child says why")
    if number == 3:
        raise ValueError("the child fails")


@sync_and_async
@pytest.mark.parametrize("transactional", [False, True])
def test_a_child_that_leaves_its_handler_ends_there(
    engine: Engine, make_queue: MakeQueue, kind: str, transactional: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    asyncs = create_async_engine(engine.url, poolclass=NullPool)
    queue = make_queue(asyncs if kind == "async" else engine, workers=1, prefetch=10, max_attempts=1)
    parent, codes = os.getpid(), []

    def body(claim: brooq.Claim, *_: object) -> None:
        os.write(2, f"{os.getpid()} runs {claim.payload}\n".encode())
        if os.getpid() != parent:
            return
        if not (pid := os.fork()):
            leave(claim.payload)
            return
        killer = threading.Timer(10, os.kill, [pid, signal.SIGKILL])  # it lives on only if this test fails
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
    said = capfd.readouterr().err
    assert [line for line in said.splitlines() if " runs " in line] == [f"{parent} runs {n}" for n in range(4)]
    assert "the child says why" in said
    assert "ValueError: the child fails" in said
