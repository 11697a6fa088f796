"""Functions that convert each kind of JSON value, and raise `Mismatch` if the value doesn't fit.

`reading` combines them for an annotation; no function here looks at annotations.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from enum import Enum
from functools import partial
from types import NoneType
from typing import Any, Final, NamedTuple, cast

from sqlalchemy_brooq.typed.problems import HIDDEN, KEY, Mismatch, Problem, expected
from sqlalchemy_brooq.typed.scalars import SCALARS, Scalar

Reader = Callable[[Any], Any]
"""JSON value -> converted value. Raises `Mismatch`."""

_JSON: Final = json.JSONDecoder()
_WRONG_CHOICE: Final = 1_000
"""The weight of a wrong literal: such a field tells the members of a union apart, so it decides."""
_MOST_NAMED: Final = 10


class Field(NamedTuple):
    """A field of a model."""

    name: str
    read: Reader
    required: bool


def read_any(value: Any) -> Any:
    """Accept any value."""
    return value


def _read_null(value: Any) -> None:
    if value is not None:
        raise expected("null", value)


def _read_string(value: Any) -> str:
    if not isinstance(value, str):
        raise expected("a string", value)
    return value


def _read_bool(value: Any) -> bool:
    if not isinstance(value, bool):
        raise expected("a boolean", value)
    return value


def _read_int(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise expected("a whole number", value)
    return value


def _read_float(value: Any) -> float:
    if isinstance(value, int | float | Decimal) and not isinstance(value, bool):
        try:
            return float(value)
        except OverflowError:
            raise expected("a number within a float's range", value) from None
    raise expected("a number", value)


def _read_scalar(scalar: Scalar, value: Any) -> Any:
    if isinstance(value, scalar.type):  # made by the engine's json_deserializer
        return value
    if scalar.type is Decimal and isinstance(value, int | float) and not isinstance(value, bool):
        value = repr(value)
    if isinstance(value, str):
        try:
            return scalar.read(value)
        except ValueError:
            pass
    raise expected(scalar.expected, value, in_strings=True)


#: What is read as it is, by the annotation. Found by identity: not every annotation has a hash.
SIMPLE: Final[Sequence[tuple[Any, Reader]]] = (
    (Any, read_any),
    (object, read_any),
    (None, _read_null),
    (NoneType, _read_null),
    (str, _read_string),
    (bool, _read_bool),
    (int, _read_int),
    (float, _read_float),
    *((scalar.type, partial(_read_scalar, scalar)) for scalar in SCALARS),
)


def read_key(read: Reader, key: str) -> Any:
    """Convert the key of an object, which is always a string: one that *read* doesn't accept may spell another
    value.

    Python writes ``{1: …, None: …}`` as ``{"1": …, "null": …}``.
    """
    try:
        return read(key)
    except Mismatch as mismatch:
        with contextlib.suppress(ValueError, Mismatch):
            return read(_spelt(key))
        what = mismatch.problems[0].expected
        raise (expected(what, key, in_strings=True) if what else mismatch) from None


def _spelt(key: str) -> bool | int | float | None:
    """Return the number, the boolean or the null that *key* is the JSON text of; raise ``ValueError`` if it is none."""
    if key.startswith(("{", "[", '"', "N", "I", "-I")):  # Python would read NaN and Infinity, which JSON doesn't have
        raise ValueError(key)
    value, end = _JSON.raw_decode(key)
    if end < len(key):
        raise ValueError(key)
    return cast("bool | int | float | None", value)


def literal(choices: Sequence[Any]) -> Reader:
    """Return a reader that accepts only *choices*."""
    plain = [(choice.value if isinstance(choice, Enum) else choice, choice) for choice in choices]
    values = [value for value, _ in plain]
    what, in_strings = _one_of(values), any(isinstance(value, str) for value in values)

    def read(value: Any) -> Any:
        for one, choice in plain:
            if one == value and isinstance(one, bool) is isinstance(value, bool):
                return choice
        raise expected(what, value, in_strings=in_strings, weight=_WRONG_CHOICE)

    return read


def enum(kind: type[Enum]) -> Reader:
    """Return a reader that converts a value to the member of *kind*."""
    values = [member.value for member in kind]
    what, in_strings = _one_of(values), any(isinstance(value, str) for value in values)

    def read(value: Any) -> Any:
        with contextlib.suppress(ValueError):
            member = kind(value)
            if isinstance(value, bool) is isinstance(member.value, bool):  # True is 1
                return member
        raise expected(what, value, in_strings=in_strings)

    return read


def _one_of(values: Sequence[Any]) -> str:
    """Return a text with the allowed values. They come from the code, so they may be shown."""
    named = ", ".join(map(repr, values[:_MOST_NAMED]))
    more = "" if len(values) <= _MOST_NAMED else f" and {len(values) - _MOST_NAMED} more"
    return f"one of {named}{more}" if len(values) > 1 else named


def _gathered(parts: Iterable[tuple[str | int, Reader, Any]]) -> list[Any]:
    """Convert the items of a value, and raise one `Mismatch` with the problems of all of them.

    Each part is the step that leads to the item, its reader, and the item.
    """
    found, problems = [], []
    for step, read, value in parts:
        try:
            found.append(read(value))
        except Mismatch as mismatch:
            problems += mismatch.under(f"[{step}]" if isinstance(step, int) else step)
    if problems:
        raise Mismatch(problems)
    return found


def read_list(build: Callable[[list[Any]], Any], item: Reader, value: Any) -> Any:
    """Convert an array of any length, and pass the list to *build*."""
    if not isinstance(value, list):
        raise expected("an array", value)
    return build(_gathered((place, item, one) for place, one in enumerate(value)))


def read_tuple(items: Sequence[Reader], value: Any) -> tuple[Any, ...]:
    """Convert an array that has a reader of its own for each position."""
    if not isinstance(value, list):
        raise expected("an array", value)
    if len(value) != len(items):
        raise Mismatch([Problem("", f"expected an array of {len(items)}, got one of {len(value)}")])
    return tuple(_gathered((place, item, one) for place, (item, one) in enumerate(zip(items, value, strict=True))))


def read_mapping(key: Reader, item: Reader, value: Any) -> dict[Any, Any]:
    """Convert an object with any keys."""
    if not isinstance(value, dict):
        raise expected("an object", value)
    keys = _gathered((KEY, key, name) for name in value)
    return dict(zip(keys, _gathered((HIDDEN, item, one) for one in value.values()), strict=True))


def read_object(name: str, fields: Sequence[Field], build: Callable[[dict[str, Any]], Any], value: Any) -> Any:
    """Convert the *fields* of an object, and pass them to *build*. Unknown keys are ignored."""
    if not isinstance(value, dict):
        raise expected(f"an object ({name})", value)
    found, problems = {}, []
    for field in fields:
        if field.name in value:
            try:
                found[field.name] = field.read(value[field.name])
            except Mismatch as mismatch:
                problems += mismatch.under(field.name)
        elif field.required:
            problems.append(Problem(field.name, "missing"))
    if problems:
        raise Mismatch(problems)
    return build(found)


def built(model: Callable[..., Any], found: dict[str, Any]) -> Any:
    """Create an instance of a dataclass, whose ``__post_init__`` may refuse the values with a ``ValueError``."""
    try:
        return model(**found)
    except ValueError as error:  # what __post_init__ found
        raise Mismatch([Problem("", str(error) or type(error).__name__)]) from error


class Member(NamedTuple):
    """A type in a union."""

    read: Reader
    names: frozenset[str] | None
    """The keys that it knows, if it is a model."""


def read_union(members: Sequence[Member], value: Any) -> Any:
    """Convert a value with the first of *members* that accepts it. Of the models, those that know more of its keys
    come first.
    """
    if isinstance(value, dict):
        models = iter(sorted(filter(_is_model, members), key=lambda model: len(value.keys() - (model.names or ()))))
        members = [next(models) if _is_model(member) else member for member in members]
    failures: list[Mismatch] = []
    for member in members:
        try:
            return member.read(value)
        except Mismatch as mismatch:
            failures.append(mismatch)
    raise _closest(failures, value)


def _is_model(member: Member) -> bool:
    return member.names is not None


def _closest(failures: Sequence[Mismatch], value: Any) -> Mismatch:
    """Return the exception for a value that fits no member of a union: the problems of the member that fits best, if
    any does.
    """
    inside = [one for one in failures if any(problem.path or not problem.expected for problem in one.problems)]
    if inside:
        return min(inside, key=lambda failure: sum(problem.weight for problem in failure.problems))
    whats = dict.fromkeys(problem.expected for failure in failures for problem in failure.problems)
    return expected(" or ".join(filter(None, whats)), value)
