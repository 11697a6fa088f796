"""Works with JSON as text, without decoding it, which could change numbers; and hides the values of masked fields."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from secrets import token_hex
from typing import Any, Final

HIDDEN: Final = "•••"
"""Replaces a hidden value."""

_NOT_ASCII: Final = re.compile(r"[^\x00-\x7f]")
_TOKEN: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|[{}\[\],:]|[^\s{}\[\],:"]++')
"""A token of valid JSON. There is only white space between two tokens."""
_PLACE: Final = re.compile(r"\s*[+-]?\d+\s*")
"""Matches all texts that PostgreSQL may take for an index into an array, and some more."""
_SEPARATORS: Final = (",", ":")
_BEGINNINGS: Final = ("{", "[")
_ENDS: Final = ("}", "]")


@dataclass(frozen=True, slots=True)
class RawJson:
    """A JSON value as text."""

    text: str


def to_json(value: Any, *, indent: int | None = None) -> str:
    """Return *value* as JSON in ASCII, which any encoding can represent. `RawJson` objects in it are inserted
    unchanged.
    """
    held: dict[str, str] = {}

    def hold(raw: Any) -> str:
        if not isinstance(raw, RawJson):
            raise TypeError(f"{type(raw).__name__} has no JSON")
        token = token_hex(16)
        held[token] = _NOT_ASCII.sub(lambda found: escape_character(found[0]), raw.text)
        return token

    text = json.dumps(value, default=hold, indent=indent)
    if not held:
        return text
    return re.sub(f'"({"|".join(held)})"', lambda found: held[found[1]], text)


def escape_character(character: str) -> str:
    """Return *character* as a JSON escape sequence in ASCII."""
    return json.dumps(character)[1:-1]


class Redactor:
    """The names of fields whose values are hidden.

    Args:
        names: A name hides the field wherever it occurs, in upper or lower case. A path with dots, such as
            ``card.number``, hides a field only below the fields before it; arrays in between don't matter.
    """

    def __init__(self, names: Iterable[str] = ()) -> None:
        if isinstance(names, str):
            raise TypeError(f"masks are several names, such as [{names!r}], not one text")
        self._paths = frozenset(tuple(name.casefold().split(".")) for name in names)
        self._lengths = sorted({len(path) for path in self._paths})

    def __bool__(self) -> bool:
        return bool(self._paths)

    def covers(self, path: Sequence[str]) -> bool:
        """Return whether the value at *path* may be hidden, or be part of a hidden value.

        A number in the path may be the name of a field or an index into an array. Both are considered.
        """
        names = [(name.casefold(), _PLACE.fullmatch(name) is not None) for name in path]
        return any(_leads_through(names, mask) for mask in self._paths)

    def end(self, path: Sequence[str]) -> bool:
        """Return whether the value at *path* is hidden."""
        names = tuple(name.casefold() for name in path[-self._lengths[-1] :]) if self._lengths else ()
        return any(names[-length:] in self._paths for length in self._lengths)

    def redact(self, document: RawJson) -> RawJson:
        """Return *document* with the hidden values replaced. The rest of the text is not changed."""
        if not self._paths:
            return document
        parts, copied = [], 0
        for begin, end in _values(document.text, self.end):
            parts += [document.text[copied:begin], json.dumps(HIDDEN, ensure_ascii=False)]
            copied = end
        return RawJson("".join([*parts, document.text[copied:]]))


def _leads_through(names: Sequence[tuple[str, bool]], mask: Sequence[str]) -> bool:
    """Return whether the names of *mask* occur in *names* one after the other. Names that may be array indexes can
    be skipped.
    """
    reached: set[int] = set()  # how many names of the mask may have been met so far
    for name, may_be_place in names:
        met = {count + 1 for count in {0, *reached} if mask[count] == name}
        if len(mask) in met:
            return True
        reached = met | reached if may_be_place else met
    return False


class _Reader:
    """Keeps track of the current position in a JSON document.

    It is used in a loop instead of a recursive function, since JSON may be nested deeper than Python allows calls.
    """

    def __init__(self) -> None:
        self._objects: list[bool] = []  # of each object or array that is open, whether it is an object
        self._names: list[str | None] = []  # and what its value is called that is being read
        self.path: list[str] = []
        """The names of the enclosing objects' keys that lead to the current value; arrays add none."""
        self._awaits_name = False

    @property
    def depth(self) -> int:
        """The number of objects and arrays around the current value."""
        return len(self._objects)

    @property
    def is_named(self) -> bool:
        """Whether the next value is the value of a field, and not an item of an array."""
        return bool(self._objects) and self._objects[-1]

    def begins_value(self, part: str) -> bool:
        """Process *part*, a token; return whether it begins a value."""
        if part in _SEPARATORS:
            self._awaits_name = part == "," and self._objects[-1]
        elif self._awaits_name and part not in _ENDS:
            self._forget_name()
            name: str = json.loads(part)
            self._names[-1] = name
            self.path.append(name)
            self._awaits_name = False
        else:
            return part not in _ENDS
        return False

    def open(self, part: str) -> None:
        """Enter the object or array that begins with *part*."""
        self._objects.append(part == "{")
        self._names.append(None)
        self._awaits_name = part == "{"

    def close(self) -> None:
        """Leave the current object or array."""
        self._forget_name()
        self._names.pop()
        self._objects.pop()
        self._awaits_name = False

    def _forget_name(self) -> None:
        if self._names[-1] is not None:
            self.path.pop()


def _values(text: str, is_wanted: Callable[[Sequence[str]], bool]) -> Iterator[tuple[int, int]]:
    """Yield the begin and end of each value in *text* whose path is wanted. Values within these are not searched."""
    reader = _Reader()
    wanted: tuple[int, int] | None = None  # how many are open around the value, and where it begins
    for found in _TOKEN.finditer(text):
        part = found[0]
        if reader.begins_value(part):
            if wanted is None and reader.is_named and is_wanted(reader.path):
                wanted = reader.depth, found.start()
            if part in _BEGINNINGS:
                reader.open(part)
                continue
        elif part in _ENDS:
            reader.close()
        else:
            continue
        if wanted is not None and wanted[0] == reader.depth:
            yield wanted[1], found.end()
            wanted = None
