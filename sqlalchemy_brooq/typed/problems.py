"""The problems of a JSON value: where it doesn't match an annotation, and why.

The texts contain names of fields and types, but never a value: a payload may contain data that must not appear in a log
or in ``last_error``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

HIDDEN: Final = "[…]"
"""Replaces, in a path, the key of a mapping, because that is data."""
KEY: Final = "[key]"
"""Replaces such a key if the key itself is invalid."""
ROOT: Final = "payload"
"""The path of the whole value."""
_MOST: Final = 20
"""The number of problems that are shown. A list with a million items can have a million problems."""
_JSON: Final = {
    dict: "an object",
    list: "an array",
    str: "a string",
    bool: "a boolean",
    int: "a number",
    float: "a number",
    type(None): "null",
}


class Problem(NamedTuple):
    """One problem of a value."""

    path: str
    text: str
    expected: str = ""
    """What was expected, if the text consists only of "expected ..., got ..."."""
    weight: int = 1
    """How much this problem speaks against the type, when a union offers several."""


class Mismatch(Exception):  # noqa: N818 - always caught within this package
    """A value doesn't match an annotation."""

    def __init__(self, problems: Iterable[Problem]) -> None:
        super().__init__()
        self.problems = list(problems)

    def under(self, step: str) -> list[Problem]:
        """Return the problems with *step*, which leads to this value, added to the front of their paths."""
        return [problem._replace(path=joined(step, problem.path)) for problem in self.problems]

    def texts(self) -> list[str]:
        """Return a line for each problem."""
        lines = [f"{problem.path or ROOT}: {problem.text}" for problem in self.problems[:_MOST]]
        more = len(self.problems) - len(lines)
        return [*lines, f"and {more} more"] if more else lines


def joined(step: str, path: str) -> str:
    """Return *path* behind *step*: ``items`` and ``[2].price`` are ``items[2].price``."""
    return f"{step}.{path}" if path and not path.startswith("[") else step + path


def expected(what: str, value: Any, *, in_strings: bool = False, weight: int = 1) -> Mismatch:
    """Return the exception to raise if *value* is not *what* was expected.

    Args:
        what: What the annotation asks for.
        value: The value that was found.
        in_strings: Whether a string may be valid. If so, the message calls an invalid one "another string".
        weight: See `Problem`.
    """
    got = "another string" if in_strings and isinstance(value, str) else given(value)
    return Mismatch([Problem("", f"expected {what}, got {got}", what, weight)])


def given(value: Any) -> str:
    """Return the name of the type of *value* in JSON's terms, without anything of its content."""
    return _JSON.get(type(value), type(value).__name__)
