"""Starts the workers, restarts those that end, and decides when all of them have to stop.

The main thread does all of this, because Linux sends the signal for a parent's death when the *thread* that started the
child has ended. Other threads only read.
"""

from __future__ import annotations

import logging
import os
import random
import selectors
import signal
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final

from sqlalchemy_brooq.cli.supervisor.channel import COUNTED, VARIABLE, Channel, ParentLink, Record
from sqlalchemy_brooq.cli.supervisor.metrics import Totals

# The supervisor's signals, in a form that a selector can wait for.


HEARD: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD)


class Signals:
    """Receives the signals from its creation on, which has to be in the main thread, and returns them in their
    order.

    SIGHUP asks for a rolling restart, but is also sent when the terminal is closed from which the program was started.
    In that case it is returned as SIGTERM, or ignored if the program runs under ``nohup``.
    """

    def __init__(self) -> None:
        self._hangup_ignored = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
        self._had_terminal = _has_terminal()
        self._socket, writing = socket.socketpair()
        self._writing = writing
        for end in (self._socket, writing):
            end.setblocking(False)
        signal.set_wakeup_fd(writing.fileno(), warn_on_full_buffer=False)
        for number in HEARD:
            signal.signal(number, _nothing)  # the socket receives the numbers

    def fileno(self) -> int:
        """Return the file descriptor, for a selector."""
        return self._socket.fileno()

    def taken(self) -> list[int]:
        """Return the signals that have arrived since the last call."""
        numbers: list[int] = []
        with suppress(BlockingIOError):
            numbers.extend(self._socket.recv(4096))
        return [meant for number in numbers if (meant := self._meant(number)) is not None]

    def _meant(self, number: int) -> int | None:
        if number == signal.SIGHUP and self._had_terminal and not _has_terminal():
            return None if self._hangup_ignored else signal.SIGTERM
        return number


def _nothing(_number: int, _frame: FrameType | None) -> None:
    pass


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


# A worker process as its supervisor sees it: starting, stopping and asking it, and what it has reported.


PATIENCE: Final = 15.0
"""Seconds that a worker gets to end after its grace period. If handlers ignore the end, it needs ten of them."""
#: Signals that this program handles or ignores; in the worker they are to be as in any program.
_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD, signal.SIGPIPE)


class Process:
    """A running worker.

    Args:
        place: The worker's number, from 0.
        command: The command to execute.
        environ: The worker's environment.

    Raises:
        OSError: The process can't be started.
    """

    def __init__(self, place: int, command: Sequence[str], environ: Mapping[str, str]) -> None:
        self.place = place
        self.started_at = time.monotonic()
        self.settings: Record | None = None
        """Its ``settings`` record, sent before it may start."""
        self.readiness: Record | None = None
        """Its ``ready`` record, sent when it runs."""
        self.final = False
        """Whether it reported that the next worker would fail in the same way."""
        self.channel_closed = False
        """Whether it has closed its end of the channel."""
        self.kill_at: float | None = None
        """When to kill it if it is still running."""
        self._questions: dict[str, _Question] = {}
        self._guard = threading.Lock()
        self.channel, self.pid = _spawned(command, environ)

    def __repr__(self) -> str:
        return f"process {self.place} (pid {self.pid})"

    @property
    def name(self) -> str:
        """A name that no other running process has."""
        return str(self.pid)

    @property
    def stopping(self) -> bool:
        """Whether it was asked to stop."""
        return self.kill_at is not None

    def stop(self, now: float) -> None:
        """Ask it to stop. A second call shortens its grace period."""
        if self.kill_at is None:
            grace = 0.0 if self.settings is None else float(self.settings["grace"])
            self.kill_at = now + grace + PATIENCE
            self._send(signal.SIGTERM)
        else:
            # No second signal: it may have got two already, if ours was sent to both of us.
            self.kill_at = min(self.kill_at, now + PATIENCE)
            self.channel.send("hurry")

    def kill(self, again_at: float) -> None:
        """Kill it, and again at the given time if it is still there."""
        self.kill_at = again_at
        self._send(signal.SIGKILL)

    def _send(self, number: int) -> None:
        # It was not reaped yet, so the pid is still its own.
        with suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def ended(self) -> None:
        """Close the channel. Threads that wait for an answer get none."""
        self.channel.close()
        with self._guard:
            questions = list(self._questions.values())
        for question in questions:
            question.answered.set()

    # -- questions, from any thread

    @property
    def is_silent(self) -> bool:
        """Whether it owes an answer."""
        return bool(self._questions)

    def ask(self, what: str) -> _Question:
        """Ask a question without waiting for the answer. If the same question is still open, it isn't sent again."""
        with self._guard:
            question = self._questions.get(what)
            if question is None:
                question = self._questions[what] = _Question()
                self.channel.send("ask", what=what)
            return question

    def answered(self, record: Record) -> None:
        """Store an answer."""
        with self._guard:
            question = self._questions.pop(record["what"], None)
        if question is not None:
            question.answer = record["answer"]
            question.answered.set()


class _Question:
    """A question to a worker."""

    def __init__(self) -> None:
        self.answered = threading.Event()
        self.answer: Any = None

    def wait(self, until: float) -> Any:
        """Wait for the answer until the time *until*, and return it; ``None`` if there is none."""
        self.answered.wait(max(until - time.monotonic(), 0.0))
        return self.answer


def _spawned(command: Sequence[str], environ: Mapping[str, str]) -> tuple[Channel, int]:
    """Start *command*, and return the supervisor's end of the channel and the process ID."""
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.set_inheritable(True)
        link = str(ParentLink(os.getpid(), theirs.fileno()))
        pid = os.posix_spawn(
            sys.executable,
            list(command),
            {**environ, VARIABLE: link},
            setpgroup=0,  # a group of its own: a terminal's Ctrl-C is the supervisor's to pass on
            setsigmask=[],
            setsigdef=_SIGNALS,
        )
    return Channel(ours), pid


log = logging.getLogger("sqlalchemy_brooq.supervisor")

STEADY: Final = 10.0
"""If a worker ran for at least these seconds, the next one is started without a pause."""
FIRST_PAUSE: Final = 1.0
LONGEST_PAUSE: Final = 60.0
"""The longest pause, in seconds, before a worker is started after several that ended at once."""
LOOK: Final = 60.0
"""The longest time to wait for an event, in seconds."""
CLEAN: Final = 0
FAILED: Final = 1
REFUSED: Final = 2


class Refusal(Exception):  # noqa: N818 - it is told to a user, as "Error: ..."
    """The workers can't run. The message says why, and is shown to the user."""


@dataclass
class Place:
    """One of the worker processes to keep running, and the process that presently does."""

    number: int
    process: Process | None = None
    failures: int = 0
    """The number of successive workers that ended soon after their start."""
    restarts: int = 0
    """The number of workers that ended without being asked to."""
    due: float = 0.0
    """When to start the next worker, if there is none."""


class Crew:
    """Keeps *size* workers running.

    Args:
        size: The number of workers.
        command: The command that starts one.
        environ: The environment of the workers.
        totals: Receives the metrics of the workers.
        prepare: Called with the first worker's settings, before any worker claims jobs. If it raises a `Refusal`, all
            workers are stopped.
        announce: Called with the ``ready`` records of all workers when they are all ready for the first time.
    """

    def __init__(
        self,
        size: int,
        command: Sequence[str],
        environ: Mapping[str, str],
        *,
        totals: Totals,
        prepare: Callable[[Record], object],
        announce: Callable[[Sequence[Record]], object],
    ) -> None:
        self._command = command
        self._environ = environ
        self._totals = totals
        self._prepare = prepare
        self._announce = announce
        self.places = tuple(Place(number) for number in range(size))
        """The workers' state; other threads may read it."""
        self._processes: dict[int, Process] = {}
        self._rolling: deque[Place] = deque()
        self._successor: Process | None = None
        self._refusal: Refusal | None = None
        self._prepared = self._begun = self._announced = self._ending = False
        self._signaled = 0
        self._code = CLEAN
        self._signals = Signals()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._signals, selectors.EVENT_READ)

    def run(self) -> int:
        """Run until a signal has stopped the workers, or until one ended with an error that each of them would have.

        Returns:
            The exit code.

        Raises:
            Refusal: *prepare* has raised it. The workers have ended.
        """
        while not (self._ending and not self._processes):
            self._do_what_is_due(time.monotonic())
            for key, _ in self._selector.select(self._pause(time.monotonic())):
                if key.data is not None:
                    self._receive(key.data)
            for number in self._signals.taken():
                self._on_signal(number)
            self._reap()
        if self._refusal is not None:
            raise self._refusal
        return self._code

    def _pause(self, now: float) -> float:
        due = [process.kill_at for process in self._processes.values() if process.kill_at is not None]
        due += [place.due for place in self._open_places()]
        return max(min(due, default=now + LOOK) - now, 0.0)

    def _do_what_is_due(self, now: float) -> None:
        """Kill, start and replace workers whose time has come."""
        for process in self._processes.values():
            if process.kill_at is not None and process.kill_at <= now:
                log.error("%r ignores that it is to stop: it is killed, and its leases run out", process)
                process.kill(now + LOOK)
        for place in self._open_places():
            if place.due <= now:
                place.process = self._start(place)
        leaving = any(process.stopping for process in self._processes.values())
        if self._rolling and self._successor is None and not leaving:
            self._replace(self._rolling.popleft(), now)

    # -- starting

    def _open_places(self) -> Iterator[Place]:
        """Yield the places without a worker. Before the first worker is ready, yield only the first place.

        So if the program, its settings or the database are wrong, only one worker reports it.
        """
        if not self._ending:
            places = self.places if self._begun else self.places[:1]
            yield from (place for place in places if place.process is None)

    def _start(self, place: Place) -> Process | None:
        try:
            process = Process(place.number, self._command, self._environ)
        except OSError as error:
            pause = self._postpone(place)
            log.error("process %d can't be started, next try in %.1f s: %s", place.number, pause, error)  # noqa: TRY400 - one line will do
            return None
        self._processes[process.pid] = process
        self._selector.register(process.channel, selectors.EVENT_READ, process)
        return process

    def _postpone(self, place: Place) -> float:
        """Delay the next start after a failure, longer each time, and return the seconds."""
        place.failures += 1
        pause = backoff(place.failures) * random.uniform(0.75, 1.25)  # noqa: S311 - jitter
        place.due = time.monotonic() + pause
        return pause

    # -- replacing them, one after the other

    def _roll(self) -> None:
        """Start to replace all workers, including those that a running replacement has already replaced."""
        log.info("rolling restart of %d processes", len(self.places))
        self._rolling = deque(self.places)
        if self._successor is not None:
            # It may hang, and has started with the old program.
            self._successor.stop(time.monotonic())

    def _replace(self, place: Place, now: float) -> None:
        """Start a worker in addition to the present one, which is stopped as soon as the new one is ready."""
        place.failures, place.due = 0, 0.0
        if place.process is None:
            return  # it is started anyway
        if place.process.readiness is None:
            place.process.stop(now)  # it does nothing yet
            return
        self._successor = self._start(place)
        if self._successor is None:
            self._give_up_rolling("a process can't be started")

    def _take_over(self, process: Process) -> None:
        """Give *process* its place, and stop the worker that had it."""
        place = self.places[process.place]
        predecessor, place.process = place.process, process
        self._successor = None
        if predecessor is not None:
            log.info("%r has started, %r is to stop", process, predecessor)
            predecessor.stop(time.monotonic())
        if not self._rolling:
            log.info("the rolling restart has reached all processes")

    def _give_up_rolling(self, reason: str) -> None:
        self._rolling.clear()
        log.error("the rolling restart is given up, and who ran goes on: %s", reason)

    # -- what they say

    def _receive(self, process: Process) -> bool:
        """Handle the records that a worker has sent, and return whether there were any."""
        records = process.channel.pending()
        if records is None:
            self._selector.unregister(process.channel)
            process.channel_closed = True
        for record in records or ():
            self._on_record(process, record)
        return bool(records)

    def _on_record(self, process: Process, record: Record) -> None:
        match record["say"]:
            case "settings":
                process.settings = record
                self._on_settings(process, record)
            case "ready":
                process.readiness = record
                self._on_ready(process)
            case "final":
                process.final = True
            case "answer":
                if record["what"] == COUNTED and record["answer"] is not None:
                    self._totals.update(process.name, process.place, record["answer"])
                process.answered(record)
            case "counted":
                self._totals.update(process.name, process.place, record["families"])

    def _on_settings(self, process: Process, settings: Record) -> None:
        if not self._prepared:
            try:
                self._prepare(settings)
            except Refusal as refusal:
                self._refusal = refusal
                self._stop_all()
                return
            self._prepared = True
        process.channel.send("go")

    def _on_ready(self, process: Process) -> None:
        self._begun = True
        if process is self._successor and not process.stopping:
            self._take_over(process)
        answers = [place.process.readiness for place in self.places if place.process is not None]
        ready = [readiness for readiness in answers if readiness is not None]
        if len(ready) == len(self.places) and not self._announced:
            self._announced = True
            self._announce(ready)

    # -- how they end

    def _reap(self) -> None:
        """Handle all ended child processes. As the first process of a container, the supervisor also gets those of
        others.
        """
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if not pid:
                return
            if (process := self._processes.pop(pid, None)) is not None:
                self._close(process)
                self._on_end(process, os.waitstatus_to_exitcode(status))

    def _close(self, process: Process) -> None:
        """Handle the last records of an ended worker, and close its channel."""
        while not process.channel_closed and self._receive(process):
            pass
        if not process.channel_closed:  # a process that the worker has started holds the socket
            self._selector.unregister(process.channel)
        process.ended()
        self._totals.retire(process.name)

    def _on_end(self, process: Process, code: int) -> None:
        place = self.places[process.place]
        if process is self._successor:
            self._successor = None
            if not process.stopping:
                self._give_up_rolling(f"{process!r} {ending(code)} before it had started")
        elif process.stopping:
            self._on_stopped(process, place, code)
        elif self._successor is not None and self._successor.place == process.place:
            place.process, self._successor = self._successor, None
            place.restarts += 1
            log.error("%r %s: the one that was to replace it does so at once", process, ending(code))
        else:
            self._on_lost(process, place, code)

    def _on_stopped(self, process: Process, place: Place, code: int) -> None:
        if place.process is process:
            place.process = None
        # By the signal itself, where it had not started yet.
        if code not in (CLEAN, -signal.SIGTERM):
            log.error("%r %s when it was to stop", process, ending(code))
            self._code = self._code or (FAILED if self._ending else CLEAN)

    def _on_lost(self, process: Process, place: Place, code: int) -> None:
        """Replace a worker that ended without being asked to. Stop all if none works, and the next one would not
        either.

        While others work, even an error that each new worker would have is no reason to stop them: a broken program may
        have been deployed, and they still run the one before it.
        """
        place.process = None
        hopeless = code == REFUSED or process.final or (code == FAILED and not self._begun)
        if hopeless and not self._is_anyone_working():
            if self._begun:  # otherwise the worker itself has said all there is to say
                log.error("%r %s, and so would any other: all are to stop", process, ending(code))
            self._code = code
            self._stop_all()
            return
        place.restarts += 1
        place.due, pause = 0.0, 0.0
        if hopeless or time.monotonic() - process.started_at < STEADY:
            pause = self._postpone(place)
        else:
            place.failures = 0
        log.error("%r %s: another one is started%s", process, ending(code), f" in {pause:.1f} s" if pause else "")

    def _is_anyone_working(self) -> bool:
        present = (place.process for place in self.places if place.process is not None)
        return any(process.readiness is not None and not process.stopping for process in present)

    # -- signals

    def _on_signal(self, number: int) -> None:
        if number in (signal.SIGTERM, signal.SIGINT):
            self._signaled += 1
            force_stop = self._signaled > 1
            log.info("%d processes are to stop%s", len(self._processes), " at once" if force_stop else "")
            self._stop_all(force_stop=force_stop)
        elif number == signal.SIGHUP and not self._ending:
            self._roll()

    def _stop_all(self, *, force_stop: bool = False) -> None:
        self._ending = True
        self._rolling.clear()
        for process in self._processes.values():
            if force_stop or not process.stopping:
                process.stop(time.monotonic())


def backoff(failures: int) -> float:
    """Return the seconds to wait after this number of successive failures."""
    return float(min(FIRST_PAUSE * 2.0 ** min(failures - 1, 62), LONGEST_PAUSE))


def ending(code: int) -> str:
    """Return a text that says how a process ended."""
    if code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:  # one of the nameless real-time signals
        return f"was killed by signal {-code}"
