"""Tables, JSON and progress bars.

Strings from the database are untrusted, so characters that could control a terminal or break a line are escaped. Lines
are truncated only in a terminal, never in a pipe or a file.
"""

from __future__ import annotations

import shutil
import sys
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import click

from sqlalchemy_brooq.admin.redact import RawJson, escape_character, to_json
from sqlalchemy_brooq.util.durations import largest_units

COLUMN_GAP: Final = "  "

_ELLIPSIS: Final = "..."
_MIN_COLUMN_WIDTH: Final = 8


class Table:
    """Prints a table row by row.

    Args:
        columns: The column names. A trailing ``>`` aligns the column to the right.
        sample: The rows that determine the column widths.
        shrink: Name of the column to truncate if the terminal is too narrow.
    """

    def __init__(self, columns: Sequence[str], sample: Iterable[Sequence[str]], *, shrink: str) -> None:
        self.header = [name.removesuffix(">") for name in columns]
        self._columns = columns
        rows = (map(escape, row) for row in sample)
        self._widths = [max(map(display_width, cells)) for cells in zip(self.header, *rows, strict=True)]
        self._max_widths: dict[str, int] = {}
        if (available := terminal_width()) is not None:
            index = columns.index(shrink)
            excess = max(sum(self._widths) + len(COLUMN_GAP) * (len(columns) - 1) - available, 0)
            self._max_widths[shrink] = self._widths[index] = max(self._widths[index] - excess, _MIN_COLUMN_WIDTH)

    def print_row(self, row: Sequence[str]) -> None:
        """Print one row, or the `header`."""
        cells = []
        for column, width, value in zip(self._columns, self._widths, row, strict=True):
            text = truncate(escape(value), self._max_widths.get(column))
            padding = " " * (width - display_width(text))
            cells.append(padding + text if column.endswith(">") else text + padding)
        click.echo(COLUMN_GAP.join(cells).rstrip())


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]], *, shrink: str) -> None:
    """Print a whole `Table`."""
    table = Table(columns, rows, shrink=shrink)
    for row in (table.header, *rows):
        table.print_row(row)


def print_fields(fields: Mapping[str, object]) -> None:
    """Print names and values in two columns, omitting values that are ``None``."""
    values = {name: format_value(value) for name, value in fields.items() if value is not None}
    width = max(map(len, values))
    for name, value in values.items():
        for number, line in enumerate(value.split("\n")):
            label = "" if number else name
            click.echo(f"{label:{width}}{COLUMN_GAP}{escape(line)}".rstrip())


def print_json_array(values: Iterable[Any]) -> None:
    """Stream *values* as a JSON array, one element per line."""
    separator = "["
    for value in values:
        click.echo(f"{separator}{to_json(value)}", nl=False)
        separator = ",\n "
    click.echo("[]" if separator == "[" else "]")


@contextmanager
def progress_bar(label: str, total: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar if stderr is a terminal, and yield a function that sets its position."""
    if not sys.stderr.isatty():
        yield lambda _position: None
        return
    with click.progressbar(length=total, label=label, file=sys.stderr, show_pos=True) as bar:
        yield lambda position: bar.update(position - bar.pos)


def format_value(value: object) -> str:
    """Format a field: timestamps in UTC, and durations like ``3d4h`` or, below a minute, ``12.345s``."""
    match value:
        case datetime():
            return value.astimezone(UTC).isoformat(" ", "milliseconds").replace("+00:00", "Z")
        case timedelta() if value < timedelta(minutes=1):
            return f"{round(value.total_seconds(), 3):g}s"
        case timedelta():
            return "".join(largest_units(value))
        case RawJson():
            return value.text
    return str(value)


def format_age(age: timedelta) -> str:
    """Round *age* down to its largest unit, such as ``3d`` or ``59m``."""
    return (largest_units(age) or ["0s"])[0]


def terminal_width() -> int | None:
    """Return the number of columns, or ``None`` if stdout is not a terminal."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def escape(text: str) -> str:
    """Replace non-printable characters, including newlines, with JSON escape sequences."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else escape_character(char) for char in text)


def truncate(text: str, width: int | None) -> str:
    """Shorten *text* to at most *width* terminal columns. ``None`` means no limit."""
    if width is None or display_width(text) <= width:
        return text
    text = text[:width]
    while text and display_width(text + _ELLIPSIS) > width:
        text = text[:-1]
    return text + _ELLIPSIS


def display_width(text: str) -> int:
    """Return the number of terminal columns that *text* occupies."""
    if text.isascii():
        return len(text)
    spacing = (char for char in text if unicodedata.category(char) not in ("Mn", "Me"))
    return sum(2 if unicodedata.east_asian_width(char) in ("W", "F") else 1 for char in spacing)
