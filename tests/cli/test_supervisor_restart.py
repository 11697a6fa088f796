"""SIGHUP to the supervisor: its workers are replaced one after the other."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

from tests.support.processes import is_alive
from tests.support.supervisors import IN_A_TERMINAL, TELLS, WAITS, WORKS, RunningCrew, ended
from tests.support.waiting import eventually


@pytest.mark.slow
def test_sighup_replaces_one_after_the_other_each_by_one_that_is_ready(tmp_path: Path) -> None:
    with RunningCrew(tmp_path, TELLS, 3) as crew:
        old = crew.pids(number=3)
        crew.announcement()
        crew.process.send_signal(signal.SIGHUP)
        new = crew.pids(number=6)[3:]
        eventually(lambda: len(crew.told("stopped")) == 3)

        assert not set(old) & set(new)
        steps = [line.split() for line in (tmp_path / "told").read_text().splitlines()]
        assert [word for word, _ in steps[6:]] == ["started", "ready", "stopping", "stopped"] * 3
        eventually(lambda: ended(*old))
        eventually(lambda: "the rolling restart has reached all processes" in crew.err)
        assert crew.end() == 0
        assert sorted(crew.told("stopped")[3:]) == sorted(map(str, new))


@pytest.mark.slow
def test_a_rolling_restart_whose_new_process_fails_leaves_the_old_ones_at_work(tmp_path: Path) -> None:
    with RunningCrew(tmp_path, WORKS) as crew:
        old = crew.pids()
        crew.announcement()
        crew.change("sys.exit(2)")
        crew.process.send_signal(signal.SIGHUP)

        eventually(lambda: "the rolling restart is given up, and who ran goes on: process 0 (pid " in crew.err)
        assert "ended with exit code 2 before it had started" in crew.err
        assert all(map(is_alive, old))
        assert len(crew.told("started")) == 3
        crew.change(WORKS)
        crew.process.send_signal(signal.SIGHUP)
        crew.pids(number=4)
        eventually(lambda: ended(*old))
        assert crew.end() == 0


@pytest.mark.slow
def test_a_second_sighup_replaces_all_again_also_one_that_hangs(tmp_path: Path) -> None:
    with RunningCrew(tmp_path, WORKS) as crew:
        crew.announcement()
        crew.change("settings()\ntime.sleep(600)")
        crew.process.send_signal(signal.SIGHUP)
        hanging = crew.pids("started", 3)[2]
        crew.change(WORKS)
        crew.process.send_signal(signal.SIGHUP)

        new = crew.pids(number=4)[2:]
        eventually(lambda: "the rolling restart has reached all processes" in crew.err)
        eventually(lambda: ended(hanging, *crew.pids()[:2]))
        assert all(map(is_alive, new))
        assert crew.end() == 0


@pytest.mark.slow
def test_one_that_is_ready_although_it_is_to_stop_takes_over_from_nobody(tmp_path: Path) -> None:
    late = """
    def stop(*_):
        ready()
        time.sleep(0.2)
        os._exit(0)

    signal.signal(signal.SIGTERM, stop)
    settings()
    told("starts", os.getpid())
    time.sleep(600)
    """
    with RunningCrew(tmp_path, WORKS) as crew:
        old = crew.pids()
        crew.announcement()
        crew.change(late)
        crew.process.send_signal(signal.SIGHUP)
        crew.pids("starts", 1)
        crew.change("sys.exit(2)")
        crew.process.send_signal(signal.SIGHUP)

        eventually(lambda: "the rolling restart is given up" in crew.err)
        assert all(map(is_alive, old))
        assert crew.end() == 0


@pytest.mark.slow
def test_many_sighups_at_once_end_in_one_working_crew(tmp_path: Path) -> None:
    with RunningCrew(tmp_path, WORKS, 3) as crew:
        crew.announcement()
        for _ in range(20):
            crew.process.send_signal(signal.SIGHUP)
            time.sleep(0.02)

        eventually(lambda: "has reached all processes" in crew.err)
        eventually(lambda: sum(map(is_alive, crew.pids("started"))) == 3)
        assert crew.end() == 0


@pytest.mark.slow
def test_one_that_dies_while_its_successor_starts_is_succeeded_by_it(tmp_path: Path) -> None:
    with RunningCrew(tmp_path, WORKS) as crew:
        old = crew.pids()
        crew.announcement()
        crew.change(WAITS)
        crew.process.send_signal(signal.SIGHUP)
        crew.pids("started", 3)
        os.kill(old[0], signal.SIGKILL)
        eventually(lambda: "the one that was to replace it does so at once" in crew.err)
        (tmp_path / "open").touch()

        crew.pids(number=4)
        eventually(lambda: ended(*old))
        assert len(crew.told("started")) == 4
        assert crew.end() == 0


def test_a_terminal_that_goes_away_is_the_end_and_no_rolling_restart(tmp_path: Path) -> None:
    with RunningCrew(tmp_path, TELLS, within=IN_A_TERMINAL) as crew:
        pids = crew.pids()
        (supervisor,) = crew.pids("supervisor", 1)
        (tmp_path / "hang up").touch()

        eventually(lambda: ended(supervisor, *pids))
    assert sorted(crew.told("stopped")) == sorted(map(str, pids))
    assert "rolling" not in crew.err
