"""JSON text that ``jsonb`` accepts, and returns with the same values.

A value that PostgreSQL would reject is detected before any SQL is sent, so the application's transaction stays usable.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from typing import Any, Final

from sqlalchemy_brooq.errors import PayloadError
from sqlalchemy_brooq.payload.compare import is_model

MAX_DEPTH: Final = 500
"""The maximum nesting depth. Python's JSON decoder, which workers use, fails just below 1,000 levels."""
MAX_SIZE: Final = 2**28 - 1
"""The maximum size of a ``jsonb`` value, in bytes."""

_NUL_ESCAPE: Final = re.compile(r"(?<!\\)(?:\\\\)*\\u0000")
_SURROGATE_ESCAPE: Final = re.compile(r"(?<!\\)(?:\\\\)*\\u[dD][89a-fA-F]")
_STRING_OR_BRACKET: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|([\[\]{}])')
_STRING_OR_EXPONENT: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|(?<![\d.])([\d.]++[eE]\+?\d++)')

Serializer = Callable[[Any], str | bytes]

_to_json: Final = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode


def to_jsonb(payload: Any, serializer: Serializer | None, what: str) -> str:
    """Return *payload* as JSON text that ``jsonb`` accepts. *what* names the value in error messages.

    A type that the serializer does not support raises ``TypeError``, and any other problem `PayloadError`.
    """
    try:
        text = _check_serializer_output(serializer(payload)) if serializer else _to_json(payload)
    except TypeError:
        raise
    except RecursionError as error:
        raise too_deep_error(what) from error
    except Exception as error:
        raise PayloadError(f"{what} is not JSON: {error}") from error
    if serializer or "e+" in text:
        text = _STRING_OR_EXPONENT.sub(_expand_exponent, text)
    return _check_jsonb(text, what)


def _expand_exponent(match: re.Match[str]) -> str:
    """Write a large float with a decimal point. ``jsonb`` would return ``1e+23`` as an integer of another value."""
    if match[1] is None:
        return match[0]
    digits = f"{Decimal(match[1]):f}"
    return digits if "." in digits else f"{digits}.0"


def check_keys(text: str, what: str) -> None:
    """Raise `PayloadError` if an object in the JSON *text* has a key twice, because ``jsonb`` keeps only one."""

    def check(pairs: list[tuple[str, Any]]) -> None:
        if len(dict(pairs)) < len(pairs):
            raise duplicate_keys_error(what)

    if "{" in text:
        json.loads(text, object_pairs_hook=check, parse_int=str)


def duplicate_keys_error(what: str) -> PayloadError:
    """Return the error for keys that differ in Python, but not in JSON."""
    return PayloadError(f"{what} has keys that are the same in JSON, such as 1 and '1': use keys of one type")


def _check_serializer_output(output: object) -> str:
    text = output.decode() if isinstance(output, bytes) else output
    if not isinstance(text, str):
        raise ValueError(f"json_serializer must return str or bytes, got {type(text).__name__}")  # noqa: TRY004
    json.loads(text, parse_constant=_check_finite, parse_float=_check_finite)
    return text


def _check_finite(number: str) -> None:
    if not math.isfinite(float(number)):
        raise ValueError("json_serializer returned a number that is not a finite double")


def _check_jsonb(text: str, what: str) -> str:
    if len(text) > MAX_DEPTH and text.count("[") + text.count("{") > MAX_DEPTH:
        depth = 0
        for bracket in filter(None, _STRING_OR_BRACKET.findall(text)):
            depth += 1 if bracket in "[{" else -1
            if depth > MAX_DEPTH:
                raise too_deep_error(what)
    if "\\u" in text:
        if _NUL_ESCAPE.search(text):
            raise PayloadError(rf"{what} contains a NUL character (\u0000), which jsonb cannot store")
        if _SURROGATE_ESCAPE.search(text):
            text = _to_json(json.loads(text))  # joins the valid pairs, so that only lone surrogates fail below
    try:
        size = len(text) if text.isascii() else len(text.encode())
    except UnicodeEncodeError as error:
        surrogate = text[error.start]
        raise PayloadError(f"{what} contains a lone surrogate ({surrogate!a}), which jsonb cannot store") from None
    if size > MAX_SIZE:
        raise PayloadError(f"{what} must be at most {MAX_SIZE} bytes, got {size}")
    return text


def too_deep_error(what: str) -> PayloadError:
    """Return the error for a value that exceeds `MAX_DEPTH`."""
    return PayloadError(f"{what} is nested too deeply or contains itself: the limit is {MAX_DEPTH} levels")


def get_items(value: Any) -> Iterable[tuple[Any, Any]]:
    """Return the items of a dict, list or tuple with their keys or indexes. Other values have none."""
    if isinstance(value, dict):
        return value.items()
    return enumerate(value if isinstance(value, list | tuple) else ())


def iter_leaves(payload: Any, what: str) -> Iterator[Any]:
    """Yield the keys of *payload*, and the values that are not containers."""
    stack = [(payload, 0)]
    while stack:
        value, depth = stack.pop()
        if depth > MAX_DEPTH:
            raise too_deep_error(what)
        if not isinstance(value, dict | list | tuple):
            yield value
        for key, item in get_items(value):
            stack.append((item, depth + 1))
            if isinstance(value, dict) and not is_model(type(key)):  # a model is not converted as a key
                yield key


def find_unserializable(value: Any, serializer: Serializer | None) -> list[str]:
    """Return the path to the first item that *serializer* rejects."""
    for key, item in get_items(value):
        try:
            (serializer or _to_json)(item)
        except Exception:  # noqa: BLE001 - the serializer is application code
            return [str(key), *find_unserializable(item, serializer)]
    return []


def _sort_like_jsonb(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    return dict(sorted(pairs, key=lambda pair: (len(pair[0].encode()), pair[0])))


decode_like_jsonb: Final = json.JSONDecoder(object_pairs_hook=_sort_like_jsonb).decode
"""Parses JSON text, and orders the keys of its objects as ``jsonb`` does."""
