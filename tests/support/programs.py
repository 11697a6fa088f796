"""Run Python code in a subprocess that never outlives the test."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from sqlalchemy import URL

Program = subprocess.Popen[str]


@contextmanager
def program(code: str, url: URL, *arguments: str, prefix: Sequence[str] = ()) -> Iterator[Program]:
    """Run *code* with the URL and *arguments* in ``sys.argv``, and kill it on exit. *prefix* precedes the command."""
    command = [
        *prefix,
        sys.executable,
        "-c",
        textwrap.dedent(code),
        url.render_as_string(hide_password=False),
        *arguments,
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def await_line(process: Program, fragment: str) -> None:
    """Read the output of *process* up to a line that contains *fragment*."""
    assert process.stdout is not None
    assert any(fragment in line for line in process.stdout), f"{fragment!r} was not printed"
