"""The service surface of the supervisor: its health is that of all workers."""

from __future__ import annotations

import os
import signal
import socket
from pathlib import Path

import pytest

from tests.support.commands import http_get
from tests.support.supervisors import WAITS, WORKS, RunningCrew, ended
from tests.support.waiting import WAIT_TIMEOUT, eventually


def listening(code: str = WORKS) -> str:
    return code.replace("works()", "works(listen=['127.0.0.1', 0])")


def test_health_is_that_of_all(tmp_path: Path) -> None:
    with RunningCrew(tmp_path, listening()) as crew:
        code, body = http_get(crew.url("/healthz"))

        assert code == 200
        assert '"leases": 4,\n  "slots": 2,' in body
        assert all(f'"pid": {pid}' in body for pid in crew.pids())


@pytest.mark.slow
def test_health_is_bad_while_one_is_missing(tmp_path: Path) -> None:
    with RunningCrew(tmp_path, listening()) as crew:
        url = crew.url("/healthz")
        assert http_get(url)[0] == 200
        os.kill(crew.pids()[0], signal.SIGKILL)

        reason = '"reason": "it ended; another one is started in '
        eventually(lambda: (answer := http_get(url))[0] == 503 and reason in answer[1])
        crew.pids(number=3)
        eventually(lambda: http_get(url)[0] == 200)


@pytest.mark.slow
def test_one_that_its_successor_replaced_early_has_ended_by_itself(tmp_path: Path) -> None:
    with RunningCrew(tmp_path, listening()) as crew:
        url, old = crew.url("/healthz"), crew.pids()
        crew.change(WAITS)
        crew.process.send_signal(signal.SIGHUP)
        crew.pids("started", 3)
        os.kill(old[0], signal.SIGKILL)
        eventually(lambda: "the one that was to replace it does so at once" in crew.err)
        (tmp_path / "open").touch()

        eventually(lambda: http_get(url)[0] == 200)
        assert '"restarts": 1' in http_get(url)[1]


def test_health_is_bad_while_one_is_not_well(tmp_path: Path) -> None:
    code = """
    settings(listen=["127.0.0.1", 0])
    ready()
    answers(healthy=len(open("told").readlines()) > 2)
    """
    with RunningCrew(tmp_path, code) as crew:
        status, body = http_get(crew.url("/healthz"))

        assert status == 503
        assert body.count('"healthy": true') == 1


def test_a_worker_that_does_not_answer_is_not_well(tmp_path: Path) -> None:
    code = "settings(listen=['127.0.0.1', 0])\nready()\ntime.sleep(600)"
    with RunningCrew(tmp_path, code, changes="surface.PATIENCE = 0.2") as crew:
        status, body = http_get(crew.url("/healthz"))

        assert status == 503
        assert body.count("it did not answer in time") == 2
        for _ in range(3):
            http_get(crew.url("/healthz"))
        assert crew.end() == 0


def test_the_gauges_of_the_table_come_from_a_worker_that_answers(tmp_path: Path) -> None:
    code = """
    settings(listen=["127.0.0.1", 0])
    ready()
    if len(open("told").readlines()) == 2:
        time.sleep(600)
    for line in lines:
        say("answer", what=json.loads(line)["what"], answer=[["jobs", "", "gauge", [["jobs", {}, 7]]]])
    """
    with RunningCrew(tmp_path, code, changes="surface.PATIENCE = 0.5") as crew:
        assert "\njobs 7.0\n" in http_get(crew.url("/metrics"))[1]
        assert crew.end() == 0


def test_a_worker_that_closes_its_end_is_not_well_and_still_looked_after(tmp_path: Path) -> None:
    code = "settings(listen=['127.0.0.1', 0])\nready()\nlines.close()\nwire.close()\ntime.sleep(600)"
    with RunningCrew(tmp_path, code, changes="surface.PATIENCE = 0.2") as crew:
        assert http_get(crew.url("/healthz"))[0] == 503
        assert crew.end() == 0


def test_the_last_counts_of_a_worker_are_added_however_many_they_are(tmp_path: Path) -> None:
    code = """
    def stop(*_):
        samples = [["done_total", {"topic": "t" * 100 + str(number)}, 1.0] for number in range(1000)]
        say("counted", families=[["done", "Jobs.", "counter", samples]])
        os._exit(0)

    signal.signal(signal.SIGTERM, stop)
    works(listen=["127.0.0.1", 0])
    """
    with RunningCrew(tmp_path, code) as crew:
        url = crew.url("/metrics")
        pid = crew.pids()[0]
        crew.process.send_signal(signal.SIGSTOP)  # it finds the counts and the end together
        os.kill(pid, signal.SIGTERM)
        eventually(lambda: ended(pid))
        crew.process.send_signal(signal.SIGCONT)
        crew.pids(number=3)

        assert http_get(url)[1].count("\ndone_total{") == 1000


def test_a_busy_address_is_one_error_before_any_worker_starts(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        with RunningCrew(tmp_path, f"works(listen=['127.0.0.1', {port}])", 3) as crew:
            assert crew.process.wait(WAIT_TIMEOUT) == 2

    assert crew.err.startswith(f"Error: can't listen on 127.0.0.1:{port}: ")
    assert len(crew.err.splitlines()) == 1
    assert crew.told("ready") == []
    assert ended(*crew.pids("started", 1))
