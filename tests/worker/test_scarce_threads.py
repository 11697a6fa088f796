"""A system that has no more threads for handlers: jobs wait, or are given back, and none is stuck."""

from __future__ import annotations

import threading

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.executor import DaemonThreadPool
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.threads import brooq_threads, fail_thread_start
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


def test_work_that_gets_no_thread_waits_for_one_that_there_is(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    threads = DaemonThreadPool("test")
    leave, ran = threading.Event(), threading.Semaphore(0)

    def work() -> None:
        leave.wait(WAIT_TIMEOUT)
        ran.release()

    threads.submit(work)
    fail_thread_start(monkeypatch, "brooq-test-1")

    threads.submit(ran.release)
    threads.submit(ran.release)
    assert not ran.acquire(blocking=False)
    leave.set()

    for _ in range(3):
        assert ran.acquire(timeout=WAIT_TIMEOUT)
    assert caplog.text.count("threads are limited to 1") == 1
    threads.close(10)
    assert "brooq-test-0" not in brooq_threads()


def test_threads_are_tried_for_again(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = DaemonThreadPool("test")
    with monkeypatch.context() as patch:
        fail_thread_start(patch, "brooq-test-0")
        with pytest.raises(RuntimeError, match="new thread"):
            threads.submit(lambda: None)
    both = threading.Barrier(3)

    for _ in range(2):
        threads.submit(lambda: both.wait(WAIT_TIMEOUT))

    both.wait(WAIT_TIMEOUT)
    threads.close(10)
    assert "brooq-test-0" not in brooq_threads()


def test_jobs_for_which_there_is_no_thread_are_given_back_and_run_later(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    plain = add_jobs(engine, *(brooq.Job("plain") for _ in range(6)))
    other = add_jobs(engine, brooq.Job("async"))
    queue = make_queue(engine, workers=2, prefetch=3)
    queue.register("plain", lambda claim: None)

    @queue.handler("async")
    async def handle(claim: brooq.Claim) -> None:
        pass

    with pytest.MonkeyPatch.context() as patch:
        fail_thread_start(patch, "brooq-handler-0")
        queue.start()
        eventually(lambda: caplog.text.count("can't start new thread") >= 2)
        eventually(lambda: job_row(engine, other[0])["state"] == "done")
        assert job_row(engine, plain[0])["state"] != "done"

    eventually(all_settled(engine))
    assert count_by_state(engine) == {"done": 7}
    assert {job_row(engine, job_id)["attempts"] for job_id in plain} == {1}
    eventually(lambda: (found := queue.health()) is not None and found.healthy and not found.leases)
    assert queue.stop() is not None


@pytest.mark.slow
def test_a_worker_that_gets_no_thread_for_its_listener_runs_no_job(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_jobs(engine, *(brooq.Job("t") for _ in range(4)))
    ran: list[brooq.Claim] = []
    queue = make_queue(engine)
    queue.register("t", ran.append)
    fail_thread_start(monkeypatch, "brooq-listener")

    for _ in range(5):
        with pytest.raises(RuntimeError, match="new thread"):
            queue.start()

    assert ran == []
    assert count_by_state(engine) == {"pending": 4}
