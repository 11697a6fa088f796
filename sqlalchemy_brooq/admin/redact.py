"""Redaction and serialization of JSON documents, which are kept as text because decoding could change numbers."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, fields, is_dataclass, replace
from datetime import UTC, datetime
from functools import partial
from secrets import token_hex
from typing import Any, Final, TypeVar
from uuid import UUID

from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.models import OPTION_COLUMNS
from sqlalchemy_brooq.models.attribution import Attribution
from sqlalchemy_brooq.states import OPAQUE_KEY

_View = TypeVar("_View", bound=Any)

HIDDEN: Final = "•••"
"""The placeholder for a redacted value."""
OMITTED: Final[Any] = object()
"""The default of a dataclass field that is only loaded on request. `to_json` leaves such a field out."""
NOT_IN_JSON: Final = {"exclude": True}
"""The ``metadata`` of a dataclass field that `to_json` and, through pydantic, the OpenAPI document leave out."""

_NON_ASCII: Final = re.compile(r"[^\x00-\x7f]")
_TOKEN: Final = re.compile(r'(?P<string>"(?:[^"\\]++|\\.)*+")(?P<colon>\s*+:\s*+)?|[{}\[\]]|[^\s{}\[\],:"]++')
"""Matches one token of valid JSON: an object key with its colon, a bracket or a scalar."""
_PUNCTUATION: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|\{\}|\[\]|(?P<open>[{\[])|(?P<close>[}\]])|(?P<comma>, ?)')
"""Matches a bracket or a comma in valid JSON. Strings and empty containers match without a group, to be skipped."""
_MAX_INDENTED_DEPTH: Final = 10
_INDENT: Final = "    "
_UNSUPPORTED_MASK: Final = re.compile(r"[*,]|\[\d*\]|^\$\.|\.\d+(\.|$)|(^|\.)(\s|\.|$)|\s(\.|$)")
"""Matches mask syntax that would hide nothing: wildcards, lists, JSONPath, array indexes, and empty or padded names."""
_TEXT_FIELDS: Final = ("last_error", *OPTION_COLUMNS)
"""The columns other than JSON documents that can hold application data."""
_ERROR_MASKS: Final = frozenset({("last_error",), ("errors", "error"), ("errors", "traceback")})
"""The paths of all fields that contain an exception's message. They are masked together, so that none reveals it."""
_ARRAY_INDEX: Final = re.compile(r"\s*[+-]?\d+\s*")
"""A superset of the path elements that PostgreSQL accepts as an array index."""


@dataclass(frozen=True, slots=True)
class RawJson:
    """A serialized JSON value."""

    text: str


class Redactor:
    """Hides the values of masked fields, and the serialized arguments under `OPAQUE_KEY`.

    Args:
        masks: Field names, matched case-insensitively at any depth. A dotted path such as ``card.number`` only matches
            a field below the given parents; arrays in between are ignored. A path may begin with the name of its
            document, as in ``payload.password``. Masking an error's message hides it wherever it is repeated.
    """

    def __init__(self, masks: Iterable[str] = ()) -> None:
        self._masks = frozenset(tuple(mask.casefold().split(".")) for mask in masks)
        self._applied = self._masks | {(OPAQUE_KEY,)}
        if self.covers(["last_error"]) or self.covers(["errors", "error"]):
            self._applied |= _ERROR_MASKS
        self._lengths = {len(mask) for mask in self._applied}

    def __bool__(self) -> bool:
        return bool(self._masks)

    @property
    def names(self) -> frozenset[str]:
        """The last name of each mask, casefolded. A hidden value is always in a field with one of these names."""
        return frozenset(mask[-1] for mask in self._applied) if self._masks else frozenset()

    def covers(self, path: Sequence[str]) -> bool:
        """Return whether a mask hides the value at *path*, such as ``["payload", "card"]``, or one of its parents.

        A number in *path* may be an object key or an array index, so both readings are tried.
        """
        return any(_passes_through(path, mask) for mask in self._applied)

    def redact(self, document: RawJson, *parents: str) -> RawJson:
        """Return *document* with the masked values replaced and the rest of its text unchanged.

        Masks also match *parents*, the path under which the document is shown.
        """
        if self.covers(parents):
            return RawJson(f'"{HIDDEN}"')
        parts, position = [], 0
        may_match = self._masks or OPAQUE_KEY in document.text
        for start, end in self._masked_spans(document.text, parents) if may_match else ():
            parts += [document.text[position:start], f'"{HIDDEN}"']
            position = end
        return RawJson("".join([*parts, document.text[position:]]))

    def redact_fields(self, view: _View) -> _View:
        """Return a copy of the dataclass *view* with its documents, attributions and `_TEXT_FIELDS` masked."""
        masked: dict[str, object] = {}
        for name, value in ((field.name, getattr(view, field.name)) for field in fields(view)):
            if isinstance(value, RawJson):
                masked[name] = self.redact(value, name)
            elif isinstance(value, Attribution):
                masked[name] = self.redact_attribution(value, name)
            elif name in _TEXT_FIELDS and isinstance(value, str) and self.covers([name]):
                masked[name] = HIDDEN
        return replace(view, **masked)

    def redact_attribution(self, attribution: Attribution, *parents: str) -> Attribution:
        """Return *attribution* with ``by`` and ``reason`` masked. *parents* is as for `redact`."""
        hidden = {name: HIDDEN for name, text in asdict(attribution).items() if text and self.covers([*parents, name])}
        return replace(attribution, **hidden)

    def _masked_spans(self, text: str, parents: Sequence[str]) -> Iterator[tuple[int, int]]:
        # Iterative, because JSON can be nested more deeply than the recursion limit.
        path = [name.casefold() for name in parents]
        stack: list[int] = []  # for each open object or array, the length of the path that leads to it
        tokens = _TOKEN.finditer(text)
        for token in tokens:
            if token["colon"]:
                path[stack[-1] :] = json.loads(token["string"]).casefold().split(".")
                if any(tuple(path[-length:]) in self._applied for length in self._lengths):
                    yield token.end(), _skip_value(tokens)
            elif token[0] in ("{", "["):
                stack.append(len(path))
            elif token[0] in ("}", "]"):
                del path[stack.pop() :]


def validate_masks(masks: Iterable[str]) -> list[str]:
    """Return *masks* as a list. Raise `ConfigError` for unsupported syntax like ``items[*]``, which hides nothing."""
    if isinstance(masks, str):
        raise TypeError(f"masks must be a list of names, such as [{masks!r}], not a string")
    masks = list(masks)
    hint = "use one name or dotted path per mask, without wildcards or array indexes, such as items.price"
    if problems := [f"mask {mask!r} is not supported: {hint}" for mask in masks if _UNSUPPORTED_MASK.search(mask)]:
        raise ConfigError(problems)
    return masks


def indent_json(document: RawJson) -> RawJson:
    """Indent a single-line *document*.

    The deepest levels stay on one line. Otherwise, as with ``jsonb_pretty``, the size of the output would be that of
    the input times its depth.
    """
    depth = 0

    def break_line(token: re.Match[str]) -> str:
        nonlocal depth
        depth += bool(token["open"])
        is_indented = depth <= _MAX_INDENTED_DEPTH
        depth -= bool(token["close"])
        if not (token.lastgroup and is_indented):
            return token[0]
        newline = "\n" + _INDENT * depth
        return newline + token[0] if token["close"] else token[0].rstrip() + newline

    return RawJson(_PUNCTUATION.sub(break_line, document.text))


def from_json(text: str) -> Any:
    """Decode a JSON column for display. A number beyond a float's range, which ``jsonb`` allows, becomes ``None``."""
    return json.loads(text, parse_int=partial(_parse_number, int), parse_float=partial(_parse_number, float))


def to_json(value: Any, *, indent: int | None = None) -> str:
    """Serialize *value* as ASCII-only JSON, embedding `RawJson` objects without decoding them."""
    embedded: dict[str, str] = {}

    def embed(raw: Any) -> Any:
        if not isinstance(raw, RawJson):
            return _to_json_type(raw)
        placeholder = token_hex(16)
        embedded[placeholder] = _NON_ASCII.sub(lambda match: escape_character(match[0]), raw.text)
        return placeholder

    text = json.dumps(value, default=embed, indent=indent)
    return re.sub('"([0-9a-f]{32})"', lambda match: embedded.get(match[1], match[0]), text)


def format_iso(timestamp: datetime | None) -> str | None:
    """Format *timestamp* as ISO 8601 in UTC, such as ``2026-12-01T08:30:00Z``."""
    return None if timestamp is None else timestamp.astimezone(UTC).isoformat().replace("+00:00", "Z")


def escape_character(character: str) -> str:
    """Return the JSON escape sequence for *character*."""
    return json.dumps(character)[1:-1]


def _parse_number(kind: type[int | float], text: str) -> float | None:
    return kind(text) if math.isfinite(float(text)) else None


def _to_json_type(value: object) -> object:
    if is_dataclass(value):
        names = (field.name for field in fields(value) if field.metadata != NOT_IN_JSON)
        return {name: item for name in names if (item := getattr(value, name)) is not OMITTED}
    if isinstance(value, datetime):
        return format_iso(value)
    if isinstance(value, UUID):
        return str(value)
    raise TypeError(f"{type(value).__name__} is not JSON serializable")


def _skip_value(tokens: Iterator[re.Match[str]]) -> int:
    """Consume the tokens of one value and return its end position."""
    depth = 0
    while True:
        token = next(tokens)
        depth += (token[0] in ("{", "[")) - (token[0] in ("}", "]"))
        if depth == 0:
            return token.end()


def _passes_through(path: Sequence[str], mask: Sequence[str]) -> bool:
    """Return whether the names of *mask* occur consecutively in *path*, optionally skipping array indexes."""
    matched: set[int] = set()  # the lengths of the mask prefixes that end here
    for name in path:
        extended = {length + 1 for length in {0, *matched} if mask[length] == name.casefold()}
        if len(mask) in extended:
            return True
        matched = extended | matched if _ARRAY_INDEX.fullmatch(name) else extended
    return False
