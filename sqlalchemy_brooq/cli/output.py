"""Progress bars on stderr, which are shown only in a terminal."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import threading
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, TextIO

import click
from sqlalchemy import Connection, Engine
from sqlalchemy.exc import SQLAlchemyError

from sqlalchemy_brooq.admin.redact import escape_character, to_json
from sqlalchemy_brooq.db.schema import translated_schema
from sqlalchemy_brooq.db.sql.catalog import index_build_progress
from sqlalchemy_brooq.util.durations import largest_units

# Formats the output of the commands: tables and facts for people, JSON for programs.
#
# Text from the database may contain anything. Characters that could control a terminal or break a line are printed as
# escape sequences. Lines are cut only for a terminal, never for a pipe or a file.


CUT: Final = "..."
"""Marks omitted text."""
GAP: Final = "  "
NARROWEST: Final = 8
"""A cell is never cut to fewer characters than this."""
DASH: Final = "-"

_DELETE: Final = "\x7f"


def speak_any_text() -> None:
    """Let the standard streams accept any text. What their encoding doesn't know is replaced by an escape sequence."""
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:  # closed from the start; click 8.1.3 writes to it nevertheless
            setattr(sys, name, open(os.devnull, "w"))  # noqa: SIM115, PTH123 - until the process ends
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        reconfigure = getattr(stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(errors="backslashreplace")


def is_terminal(stream: TextIO | None) -> bool:
    """Return whether *stream* is a terminal. It is ``None`` if the process was started with that stream closed."""
    return stream is not None and stream.isatty()


def room_on_stdout() -> int | None:
    """Return the width of the terminal in columns, or ``None`` if stdout is not a terminal.

    The variable ``COLUMNS`` overrides the terminal's own width.
    """
    return shutil.get_terminal_size().columns if is_terminal(sys.stdout) else None


def safe(text: str) -> str:
    """Return *text* as one line, with escape sequences instead of control characters."""
    return text if text.isprintable() else "".join(map(_visible, text))


def safe_lines(text: str) -> list[str]:
    """Return the lines of *text*, each converted by `safe`."""
    return [safe(line) for line in text.split("\n")]


def width(text: str) -> int:
    """Return the number of columns that *text* takes in a terminal."""
    return len(text) if text.isascii() else sum(map(_columns, text))


def cut(text: str, room: int) -> str:
    """Return *text*, shortened to *room* columns if it is longer."""
    if width(text) <= room:
        return text
    kept, used = [], len(CUT)
    for character in text:
        used += _columns(character)
        if used > room:
            break
        kept.append(character)
    return "".join(kept) + CUT


class Table:
    """Formats the lines of a table.

    Args:
        header: The names of the columns. Columns whose name ends with ``>`` are aligned to the right.
        rows: The rows that determine the widths of the columns: all, or the first ones.
        flexible: The index of the column that is cut if a line is too long.
        room: The width of the terminal in columns; ``None`` means that nothing is cut.
    """

    def __init__(
        self, header: Sequence[str], rows: Iterable[Sequence[str]], *, flexible: int, room: int | None
    ) -> None:
        self._right = [name.endswith(">") for name in header]
        self._names = [name.removesuffix(">") for name in header]
        columns = zip(self._names, *(map(safe, row) for row in rows), strict=True)
        self._widths = [max(map(width, column)) for column in columns]
        if room is not None:
            excess = sum(self._widths) + len(GAP) * (len(header) - 1) - room
            self._widths[flexible] = max(self._widths[flexible] - max(excess, 0), NARROWEST)
        self._flexible = None if room is None else flexible

    @property
    def header(self) -> str:
        """The line with the names of the columns."""
        return self.line(self._names)

    def line(self, cells: Sequence[str]) -> str:
        """Return the line with *cells*."""
        return GAP.join(self._cell(number, safe(cell)) for number, cell in enumerate(cells)).rstrip()

    def _cell(self, number: int, text: str) -> str:
        room = self._widths[number]
        shown = cut(text, room) if number == self._flexible else text
        padding = " " * (room - width(shown))
        return padding + shown if self._right[number] else shown + padding


def brief(duration: timedelta) -> str:
    """Return *duration* in its largest unit, rounded down, for example ``3d`` or ``59m``. Less than a second is
    ``0s``.
    """
    return (largest_units(duration) or ["0s"])[0]


def exact(duration: timedelta) -> str:
    """Return *duration* in its two largest units, for example ``3d4h``; below a minute, in milliseconds:
    ``12.345s``.
    """
    if duration < timedelta(minutes=1):
        return f"{duration.total_seconds():.3f}".rstrip("0").rstrip(".") + "s"
    return "".join(largest_units(duration))


def moment(at: datetime) -> str:
    """Return *at* in UTC with milliseconds."""
    return at.astimezone(UTC).isoformat(" ", "milliseconds").replace("+00:00", "Z")


def print_json_array(values: Iterable[Any]) -> None:
    """Print *values* as a JSON array, with a line for each value as soon as it arrives."""
    separator = "["
    for value in values:
        click.echo(f"{separator}{to_json(value)}", nl=False)
        separator = ",\n "
    click.echo("[]" if separator == "[" else "]")


def print_facts(facts: Iterable[tuple[str, str | None]]) -> None:
    """Print names and values below each other. ``None`` is omitted, and further lines of a value are indented."""
    known = [(name, safe_lines(text)) for name, text in facts if text is not None]
    room = max((len(name) for name, _ in known), default=0)
    for name, lines in known:
        for label, line in zip([name, *[""] * (len(lines) - 1)], lines, strict=True):
            click.echo(f"{label:{room}}{GAP}{line}".rstrip())


def _visible(character: str) -> str:
    """Return *character*, or its JSON escape sequence if it can't be printed."""
    if character.isprintable():
        return character
    return r"\u007f" if character == _DELETE else escape_character(character)


def _columns(character: str) -> int:
    if unicodedata.category(character) in ("Mn", "Me"):  # set on the one before
        return 0
    return 2 if unicodedata.east_asian_width(character) in ("W", "F") else 1


LOOK: Final = 0.3
"""Seconds between queries of the server's progress."""
_WHOLE: Final = 100


@contextlib.contextmanager
def progress(label: str, total: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar within the ``with`` block, and yield a function that sets it to a number out of *total*."""
    if not is_terminal(sys.stderr):
        yield lambda _done: None
        return
    with click.progressbar(length=total, label=label, file=sys.stderr, show_pos=True) as bar:
        yield lambda done: bar.update(done - bar.pos)


@contextlib.contextmanager
def index_progress(engine: Engine) -> Iterator[None]:
    """Show a progress bar for each index of the table that PostgreSQL builds within the ``with`` block.

    Args:
        engine: For a second connection, which queries the progress.
    """
    if not is_terminal(sys.stderr):
        yield
        return
    ended = threading.Event()
    watcher = threading.Thread(target=_watch, args=(engine, ended), daemon=True)
    watcher.start()
    try:
        yield
    finally:
        ended.set()
        watcher.join()


def _watch(engine: Engine, ended: threading.Event) -> None:
    # The progress bar isn't essential: if the database refuses, the work goes on without it.
    with contextlib.suppress(SQLAlchemyError), engine.connect() as connection:
        connection.execution_options(isolation_level="AUTOCOMMIT")
        while not ended.wait(LOOK):
            _show_build(connection, ended)


def _show_build(connection: Connection, ended: threading.Event) -> None:
    """Show the progress of the index that is being built, if any, until it is finished."""
    statement = index_build_progress(translated_schema(connection))
    row = connection.execute(statement).first()
    if row is None:
        return
    with click.progressbar(length=_WHOLE, label="building an index", file=sys.stderr) as bar:
        while row is not None:
            bar.label = f"building an index ({row.phase})"
            bar.update(_WHOLE * row.done // max(row.total, 1) - bar.pos)
            bar.render_progress()
            if ended.wait(LOOK):
                return
            row = connection.execute(statement).first()
