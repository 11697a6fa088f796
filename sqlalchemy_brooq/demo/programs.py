"""Starts modules of this package as processes, each connected to its parent by a pipe.

Each process has a session of its own, so Ctrl-C in the terminal doesn't reach it. Its orders are sent through the pipe,
because other users could read arguments. When the pipe is closed, the process ends. So it ends with its parent, even if
that is killed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

_STDIN: Final = 0
_CHUNK: Final = 1 << 16


def start(module: str, orders: Mapping[str, object]) -> subprocess.Popen[bytes]:
    """Start *module* of ``sqlalchemy_brooq.demo``, and send it *orders*.

    Its stdout and stderr are the same pipe.
    """
    process = subprocess.Popen(  # noqa: S603 - our own module
        # Without -P a file of the current folder could stand in for one of the standard library.
        [sys.executable, "-P", "-m", f"sqlalchemy_brooq.demo.{module}"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)},
        start_new_session=True,
    )
    if process.stdin is not None:
        with suppress(BrokenPipeError):  # it has ended already: whoever waits for it will see that
            process.stdin.write(json.dumps(orders).encode() + b"\n")
            process.stdin.flush()
    return process


def let_go(process: subprocess.Popen[bytes]) -> None:
    """Close the pipe to *process*, so that it ends."""
    if process.stdin is not None:
        with suppress(BrokenPipeError):
            process.stdin.close()


def read_orders() -> dict[str, Any]:
    """Return the orders for this process. A process that `start` has started calls this first, and only once."""
    line = bytearray()
    while not line.endswith(b"\n"):
        if not (some := os.read(_STDIN, _CHUNK)):
            sys.exit(1)  # nobody wants it any more
        line += some
    orders: dict[str, Any] = json.loads(line)
    return orders


def await_release() -> None:
    """Wait until the parent has closed the pipe or has ended."""
    while os.read(_STDIN, _CHUNK):
        pass
