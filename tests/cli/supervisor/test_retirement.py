"""With default options, a job that hangs or crashes takes neither the worker nor other jobs with it."""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path

import pytest
from sqlalchemy import Engine, NullPool, create_engine

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.worker.execution.retirement import Retirement
from tests.support.commands import invoke_json
from tests.support.handlers import BlockingHandler
from tests.support.local_postgres import LocalPostgres
from tests.support.pool_app import serving_pid, start, start_waiting, states, wait_for
from tests.support.processes import ROOT, is_alive
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import await_statements
from tests.support.run_options import start_with
from tests.support.schedules import run_sql
from tests.support.supervised_app import health, metrics
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.usefixtures("pool_app")


@pytest.mark.extended
def test_stuck_handler_retires_its_process(engine: Engine) -> None:
    with start(engine, "--shutdown-grace=0s", QUEUE_WATCHDOG_GRACE="100ms", QUEUE_ATTEMPT_TIMEOUT="4m") as worker:
        neighbour, pid = start_waiting(engine, "neighbour")
        (stuck,) = add_jobs(engine, Job("overrun"))
        eventually(lambda: "takes no more jobs" in worker.err)

        assert health(worker)[0] == 200
        assert serving_pid(engine) != pid
        assert states(engine, [neighbour, stuck]) == ["processing", "processing"]
        eventually(lambda: [health(worker)[1][key] for key in ("leases", "busy", "hung", "slots")] == [2, 2, 1, 2])
        eventually(lambda: sorted(run_sql(engine, "SELECT slots FROM brooq_worker")) == [0, 2])  # one is stopping
        (retiring,) = eventually(lambda: [each for each in invoke_json(engine.url, "workers") if each["hung"]])
        assert (retiring["is_stopping"], retiring["busy"], *retiring["hung"].values()) == (True, 2, [str(stuck)])

        Path("neighbour").touch()
        assert wait_for(engine, neighbour, "done")["result"] == pid
        retried = wait_for(engine, stuck, "done")
        assert (retried["attempts"], retried["requeues"]) == (2, 0)
        assert "child.wait()" in str(retried["errors"])
        assert "child.wait()" in worker.err.partition("stuck: ")[0]  # in the warning at attempt_timeout
        eventually(lambda: not is_alive(int(Path("child").read_text())))
        assert worker.end() == 0


def test_stuck_job_is_not_retried_beside_its_handler(engine: Engine, make_queue: MakeQueue) -> None:
    recorder, retirement = BlockingHandler(interruptible=False), Retirement(request_replacement=lambda _: None)
    (job_id,) = add_jobs(engine, Job("t"))
    queue = make_queue(engine)
    queue.register("t", recorder.run_sync, attempt_timeout="100ms", max_execution_timeout="100ms")
    start_with(queue, retirement=retirement)

    eventually(lambda: retirement.has_stuck_handler)
    await_statements(engine, "requeue_limit", 2)
    state = job_row(engine, job_id)["state"]
    recorder.release.set()

    assert state == "processing"
    wait_for(engine, job_id, "failed")


@pytest.mark.extended
def test_failure_is_written_when_the_stuck_call_returns(engine: Engine) -> None:
    with start(engine) as worker:
        neighbour, _ = start_waiting(engine, "neighbour")
        (stuck,) = add_jobs(engine, Job("late", {"name": "answer"}))
        eventually(lambda: "takes no more jobs" in worker.err)
        Path("answer").touch()

        assert wait_for(engine, stuck, "done")["attempts"] == 2
        assert states(engine, [neighbour]) == ["processing"]


@pytest.mark.extended
@pytest.mark.parametrize(("blocks", "line"), [(False, "await asyncio.sleep(600)"), (True, "time.sleep(600)")])
def test_stuck_last_attempt_is_dead_at_once_with_its_stack(engine: Engine, blocks: bool, line: str) -> None:
    with start(engine) as worker:
        neighbour, _ = start_waiting(engine, "neighbour")
        (stuck,) = add_jobs(engine, Job("stubborn", {"blocks": blocks}))

        errors = str(wait_for(engine, stuck, "dead")["errors"])
        assert line in errors
        assert "runner.py" not in errors
        assert health(worker)[1]["hung"] == 1  # although watchdog_grace has not passed
        assert states(engine, [neighbour]) == ["processing"]


@pytest.mark.extended
@pytest.mark.parametrize("as_step", [False, True])
def test_async_task_is_stuck_if_its_thread_is(engine: Engine, as_step: bool) -> None:
    with start(engine) as worker:
        pid = serving_pid(engine)
        (stuck,) = add_jobs(engine, Job("delegate", {"as_step": as_step}))

        retried = wait_for(engine, stuck, "done")
        assert retried["result"] != pid
        assert (retried["attempts"], retried["requeues"]) == (2, 0)
        assert "time.sleep(600)" in str(retried["errors"])
        warning = worker.err.partition("stuck: ")[0]
        assert warning.index("in delegate") < warning.index("in block")
        eventually(lambda: not is_alive(pid))


@pytest.mark.extended
def test_sigterm_gives_a_retiring_process_the_grace_period(engine: Engine) -> None:
    with start(engine, "--shutdown-grace=0s") as worker:
        neighbour, _ = start_waiting(engine, "neighbour")
        (stuck,) = add_jobs(engine, Job("overrun"))
        eventually(lambda: "takes no more jobs" in worker.err)

        assert worker.end(timeout=WAIT_TIMEOUT) == 1
    assert states(engine, [neighbour, stuck]) == ["pending", "failed"]


@pytest.mark.extended
def test_job_with_steps_moves_at_its_next_step(engine: Engine) -> None:
    workflow, _ = add_jobs(engine, Job("two_steps"), Job("overrun"))
    with start(engine) as worker:
        eventually(lambda: "takes no more jobs" in worker.err)
        Path("first").touch()

        first_pid, second_pid = wait_for(engine, workflow, "done")["result"]
        assert first_pid != second_pid


@pytest.mark.extended
def test_max_jobs_does_not_wait_for_a_long_job(engine: Engine) -> None:
    with start(engine, "--max-jobs=2") as worker:
        long, pid = start_waiting(engine, "long")

        assert serving_pid(engine) == pid
        assert serving_pid(engine) != pid
        assert states(engine, [long]) == ["processing"]
        assert "it has reached --max-jobs 2" in worker.err


def test_crash_says_where_and_is_counted(engine: Engine) -> None:
    (job_id,) = add_jobs(engine, Job("segfault"))
    with start(engine, "--log-format=json", "--lease=1h") as worker:
        wait_for(engine, job_id, "done")

        assert " in segfault\n" in worker.err
        (record,) = (json.loads(line) for line in worker.err.splitlines() if "ProcessCrashed" in line)
        assert (record["level"].upper(), "SIGSEGV" in record["message"]) == ("ERROR", True)
        assert metrics(worker)["brooq_process_restarts_total"] == 1
        eventually(lambda: "process_start_time_seconds" in metrics(worker))  # without a label
        assert health(worker)[1]["worker"] == job_row(engine, job_id)["locked_by"]


def test_worker_that_follows_a_crash_starts_one_job_at_a_time(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.execution.executor.SLOW_START", 3_600)
    add_jobs(engine, *(Job("t") for _ in range(3)))
    queue, claimed = make_queue(engine), []
    queue.register("t", lambda _: claimed.append(count_by_state(engine)["processing"]))

    start_with(queue, exited_workers=lambda: ["crashed"])

    eventually(all_settled(engine))
    assert claimed == [1, 1, 1]


@pytest.mark.extended
def test_healthy_job_shares_only_the_first_of_many_crashes(engine: Engine) -> None:
    *_, healthy = add_jobs(engine, *(Job("crash") for _ in range(6)), Job("mail.send", {"seconds": 0.3}))
    with start(engine, "--lease=1h"):
        row = eventually(lambda: ((row := job_row(engine, healthy))["state"] == "done" or row["requeues"] > 1) and row)

    assert row["state"] == "done"


@pytest.mark.extended
def test_jobs_are_requeued_between_crashes(engine: Engine) -> None:
    jobs = add_jobs(engine, *(Job("leave", {"code": 1}) for _ in range(4)))
    with start(engine, "--lease=1h", "--workers=1"):
        for crashed, following in pairwise(jobs):
            wait_for(engine, following, "processing")
            assert job_row(engine, crashed)["requeues"]


@pytest.mark.extended
def test_all_slots_are_used_soon_after_a_crash(engine: Engine) -> None:
    add_jobs(engine, Job("segfault"))
    with start(engine, "--shutdown-grace=0s", QUEUE_POLL_INTERVAL="1h") as worker:
        eventually(lambda: "; restarting" in worker.err)
        jobs = add_jobs(engine, Job("wait", {"name": "a"}), Job("wait", {"name": "b"}))

        eventually(lambda: states(engine, jobs) == ["processing", "processing"])


@pytest.mark.extended
def test_workers_load_the_sitecustomize_of_the_command(engine: Engine, tmp_path: Path) -> None:
    hooks = tmp_path / "hooks"
    hooks.mkdir()
    forget_itself = "os.environ['PYTHONPATH'] = os.environ['PYTHONPATH'].partition(':')[2]"
    (hooks / "sitecustomize.py").write_text(f"import os\n{forget_itself}\nos.mkdir(f'loaded in {{os.getpid()}}')")
    with start(engine, PYTHONPATH=f"{hooks}:{ROOT}") as worker:
        pid = serving_pid(engine)

        assert pid != worker.process.pid
        assert Path(f"loaded in {pid}").exists()


@pytest.mark.extended
def test_no_processes_runs_jobs_in_the_command(engine: Engine) -> None:
    with start(engine, "--processes=0") as worker:
        assert serving_pid(engine) == worker.process.pid


@pytest.mark.slow
def test_outage_is_not_silence(postgres_server: LocalPostgres) -> None:
    engine = create_engine(postgres_server.url(), poolclass=NullPool)
    migrate(engine)
    with start(engine, "--processes=1", "--lease=2s", QUEUE_WATCHDOG_GRACE="500ms") as worker:
        _, pid = start_waiting(engine, "outage")
        postgres_server.stop("immediate")
        eventually(lambda: "hung" in worker.err)
        Path("outage").touch()
        postgres_server.start()

        assert serving_pid(engine) == pid
        assert worker.end() == 0
