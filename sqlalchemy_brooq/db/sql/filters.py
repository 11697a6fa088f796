"""Conditions that find jobs by one piece of text: an ID, a key, a value in the payload or a part of the error.

Only the search by full ID uses an index. More indexes would slow down every job, for the sake of an occasional search.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import Final
from uuid import UUID

from sqlalchemy import cast, func, literal, select, union_all
from sqlalchemy.dialects.postgresql import JSONB, JSONPATH
from sqlalchemy.sql.expression import ColumnElement
from sqlalchemy.types import Text

from sqlalchemy_brooq.db.sql.common import in_array
from sqlalchemy_brooq.db.sql.jobs import Conditions
from sqlalchemy_brooq.models import JOB, KEY_COLUMNS

SHORT_ID_LENGTH: Final = 8
"""A short ID is the random end of an ID. The start is a timestamp, which many jobs share."""
MAX_DEPTH: Final = 64
"""How deeply a payload is searched. Without a limit, one payload could exhaust the server's stack in every search."""
TEXT_COLUMNS: Final = (*KEY_COLUMNS, "last_error")

_SHORT_ID: Final = re.compile(f"[0-9a-fA-F]{{{SHORT_ID_LENGTH}}}")
_NUMBER_OR_BOOLEAN: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?|true|false")
_EQUALS: Final = "@ == $string || @ == $value"
_CASED_CODE_POINTS: Final = range(0x80, 0x20000)


def match_id(text: str) -> ColumnElement[bool] | None:
    """Match jobs whose full or short ID is *text*. Return ``None`` if it is neither."""
    if _SHORT_ID.fullmatch(text):
        suffix = bytes.fromhex(text)
        return func.substr(func.uuid_send(JOB.c.id), 17 - len(suffix)) == suffix
    try:
        return JOB.c.id == UUID(text)
    except ValueError:
        return None


def match_column(name: str, text: str) -> ColumnElement[bool]:
    """Match the jobs whose column *name* has *text*: a key must equal it, and ``last_error`` contain it in any case."""
    return JOB.c[name] == text if name in KEY_COLUMNS else JOB.c[name].icontains(text, autoescape=True)


def match_value(text: str, skipped: Collection[str] = ()) -> ColumnElement[bool]:
    """Match jobs whose payload contains *text* as a string, number or boolean.

    Fields with one of the casefolded names in *skipped* are never compared, so not even the time that the search takes
    depends on their values.
    """
    path = _path_around(frozenset(skipped)) if skipped else f"strict $.**{{0 to {MAX_DEPTH}}} ? ({_EQUALS})"
    string = json.dumps(text, ensure_ascii=False)
    value = text if _NUMBER_OR_BOOLEAN.fullmatch(text) else string
    variables = literal(f'{{"string": {string}, "value": {value}}}', Text)
    return func.jsonb_path_exists(JOB.c.payload, cast(literal(path, Text), JSONPATH), cast(variables, JSONB))


def match_any(alternatives: Iterable[Conditions]) -> ColumnElement[bool]:
    """Match jobs that meet all conditions of one of the *alternatives*.

    Unlike with OR, each gets its own plan, and an outer LIMIT cannot tempt the planner to walk the whole primary key.
    """
    selects = (select(JOB.c.id).where(*conditions).correlate(None) for conditions in alternatives)
    return in_array(JOB.c.id, select(union_all(*selects).subquery().c.id))


@lru_cache(maxsize=8)
def _path_around(skipped: frozenset[str]) -> str:
    """Return a JSON path that searches a payload for a value at any depth, except in the fields named in *skipped*.

    It descends level by level, because the wildcard ``.**`` cannot leave out a field.
    """
    pattern = json.dumps("|".join(map(_key_pattern, sorted(skipped))), ensure_ascii=False)
    fields = f'@ ? (@.type() == "object").keyvalue() ? (!(@.key like_regex {pattern})).value'
    # In lax mode, each step also looks into an array.
    predicate = _EQUALS
    for _ in range(MAX_DEPTH):
        predicate = f"{_EQUALS} || exists({fields}[*][*] ? ({predicate}))"
    return f"lax $[*][*] ? ({predicate})"


def _key_pattern(name: str) -> str:
    """Return a regular expression for the JSON keys that the mask *name* hides, ignoring case in any server locale.

    It may match more keys than the mask does, but never fewer.
    """
    letters = (f"[{char}{char.upper()}]" if char.isascii() and char.isalpha() else re.escape(char) for char in name)
    # Also match every key that has a non-ASCII character, such as Ä or ß, whose casefolded form occurs in the name.
    variants = (char for char in map(chr, _CASED_CODE_POINTS) if char != char.casefold() and char.casefold() in name)
    return "|".join([rf"(^|\.){''.join(letters)}$", *(rf"\U{ord(char):08x}" for char in variants)])
