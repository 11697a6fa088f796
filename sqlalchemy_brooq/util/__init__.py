"""General-purpose helpers. This module has the ones that format values for messages."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable
from typing import Final

_MAX_REPR_LENGTH: Final = 80
_MAX_LISTED_TOPICS: Final = 5


def short_repr(value: object) -> str:
    """Return the ``repr`` of *value*, truncated to fit into an error message."""
    try:
        text = repr(value)
    except ValueError:  # an int above sys.get_int_max_str_digits()
        text = f"{type(value).__name__} too long to show"
    return text if len(text) <= _MAX_REPR_LENGTH else f"{text[: _MAX_REPR_LENGTH - 3]}..."


def pluralize(number: int, noun: str) -> str:
    """Return a number with a noun, such as ``1 job`` or ``2 jobs``."""
    plural = f"{noun}es" if noun.endswith("s") else f"{noun}s"
    return f"{number:,} {noun if number == 1 else plural}"


def describe_topics(topics: Collection[str]) -> str:
    """Return the names of a few *topics*, or else their number."""
    names = ", ".join(sorted(topics)) or "no topic"
    if len(topics) <= _MAX_LISTED_TOPICS and len(names) <= _MAX_REPR_LENGTH:
        return names
    return pluralize(len(topics), "topic")


def suggest(name: str, known: Iterable[str], prefix: str = "") -> str:
    """Return ``", did you mean X?"`` if *name* resembles one of the *known* names, otherwise an empty string."""
    matches = difflib.get_close_matches(name, known, n=1)
    return f", did you mean {prefix}{matches[0]}?" if matches else ""
